"""Each key's jobs run in the order of the calls, and the simulation finds planted bugs that reorder them."""

import pytest

from tests.harness.logs import quiet_logs
from tests.harness.typescript import need_node
from tests.sim.call_order.callers import open_callers
from tests.sim.call_order.story import FEATURES, run_seed


@pytest.fixture
def callers():
    need_node()
    quiet_logs()
    with open_callers() as opened:
        yield opened


def broken_promises(callers, seeds, features):
    """Yield each seed that fails, with its first broken promise."""
    return ((seed, broken[0]) for seed in seeds if (broken := run_seed(seed, callers, features)[0]))


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 200), marks=pytest.mark.soak)], ids=["few", "many"])
def test_jobs_run_in_the_order_of_the_calls(callers, seeds):
    assert dict(broken_promises(callers, seeds, FEATURES)) == {}, "replay with python -m tests.sim.call_order --seed SEED"


PLACED_AS_IN_ANY_QUEUE = ("wheelsched.engine.key_order.place_new", lambda _context, _command, job, **_: job)
REDRIVEN_IN_ANY_ORDER = ("wheelsched.api.codec.selection.bulk_order._ticks", lambda jobs, _: {0: list(reversed(jobs))})


@pytest.mark.parametrize(
    ("bug", "features", "finding"),
    [
        pytest.param(PLACED_AS_IN_ANY_QUEUE, "python.many spread", "overtook", id="spread"),
        pytest.param(PLACED_AS_IN_ANY_QUEUE, "python.outbox deadlines", "overtook", id="deadlines", marks=pytest.mark.soak),
        pytest.param(PLACED_AS_IN_ANY_QUEUE, "python.single skew transfers", "overtook", id="skew", marks=pytest.mark.soak),
        pytest.param(REDRIVEN_IN_ANY_ORDER, "python.many redrives", "after a redrive", id="redrives", marks=pytest.mark.soak),
    ],
)
def test_the_simulation_finds_a_planted_bug(callers, monkeypatch, bug, features, finding):
    monkeypatch.setattr(*bug)
    assert any(finding in promise for _, promise in broken_promises(callers, range(30), features.split()))
