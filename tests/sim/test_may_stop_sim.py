"""Runs one seed of `may_stop_sim.py` for each kind of fault."""

import pytest

from tests.sim.may_stop_sim import FAULTS, run_stop


@pytest.mark.virtual_time
@pytest.mark.parametrize("fault", FAULTS)
async def test_an_approved_stop_does_not_end_writes(fault):
    assert fault in dict(await run_stop(FAULTS.index(fault)))


@pytest.mark.virtual_time
async def test_the_simulation_finds_an_approval_that_ignores_broken_links(monkeypatch):
    monkeypatch.setattr("wheelsched.cli.cluster.stop_blockers._majority_faults", lambda *_: ())
    with pytest.raises(AssertionError, match="writes_continue"):
        for seed in range(FAULTS.index("cut_link"), 10 * len(FAULTS), len(FAULTS)):
            await run_stop(seed)
