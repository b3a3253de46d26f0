"""Runs one seed of `may_stop_sim.py` for each kind of fault."""

import pytest

from tests.sim.may_stop_sim import FAULTS, run_stop


@pytest.mark.virtual_time
@pytest.mark.parametrize("fault", FAULTS)
async def test_an_approved_stop_does_not_end_writes(fault):
    assert fault in dict(await run_stop(FAULTS.index(fault)))
