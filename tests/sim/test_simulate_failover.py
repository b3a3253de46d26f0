"""The real SDK against broken links and silent nodes. More seeds: `python -m tests.sim.simulate_failover --seeds 100`."""

from __future__ import annotations

import pytest

from tests.harness.logs import quiet_logs
from tests.sim.simulate import SeedFailed
from tests.sim.simulate_failover import FAULTS, run_seed
from wheelsched.client.async_transport import PooledTransport
from wheelsched.cluster.routing.reachability import LeaderReachabilityTracker


@pytest.fixture(autouse=True)
def _quiet() -> None:
    quiet_logs()


@pytest.mark.parametrize(("fault", "node_count"), [*((fault, 3) for fault in FAULTS), ("link", 5)])
def test_callers_move_on(fault: str, node_count: int) -> None:
    assert fault in run_seed(1, [fault], node_count).slowest_s


def test_the_simulation_catches_a_node_that_hides_a_broken_link(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaderReachabilityTracker, "_set_connectivity", lambda *_: None)
    with pytest.raises(SeedFailed, match="due_jobs_start"):
        run_seed(1, ["link"], 3)


def test_the_simulation_catches_a_client_that_waits_for_a_silent_node(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(*_: object) -> bool:
        return False

    monkeypatch.setattr(PooledTransport, "_is_silent", never)
    with pytest.raises(SeedFailed, match="creates_move_on"):
        run_seed(1, ["frozen"], 3)
