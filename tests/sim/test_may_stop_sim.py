"""Runs one seed of `may_stop_sim.py` for each kind of fault, and checks that the last release's rule fails it."""

import shutil
import subprocess
import sys

import pytest

from tests.harness.releases import ROOT, release_tree
from tests.sim.may_stop_sim import FAULTS, run_stop


@pytest.mark.virtual_time
@pytest.mark.parametrize("fault", FAULTS)
async def test_an_approved_stop_does_not_end_writes(fault):
    assert fault in dict(await run_stop(FAULTS.index(fault)))


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_release_0_6_approves_stops_that_end_writes(tmp_path):
    shutil.copytree(ROOT / "tests", tmp_path / "tests")
    (tmp_path / "wheelsched").symlink_to(release_tree("66ac82d8") / "wheelsched")
    output = subprocess.run(
        [sys.executable, "-m", "tests.sim.may_stop_sim", "--seed=0", "--seeds=28"], cwd=tmp_path, capture_output=True, text=True
    ).stdout
    print(output)
    assert any("writes_continue" in line and "cut_link" in line for line in output.splitlines())
