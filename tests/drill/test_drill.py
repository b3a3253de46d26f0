"""Runs the drill as `make drill` does."""

import subprocess
import sys

import pytest

from tests.drill.disasters import DISASTERS
from tests.drill.run import ACTION_NAMES
from tests.harness.releases import ROOT
from tests.harness.typescript import need_node

# A drill keeps two cores busy, so only one runs at a time.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600), pytest.mark.xdist_group("drill")]


def drill(tmp_path, *arguments):
    """Run the drill, and return its exit code and output."""
    need_node()
    command = [sys.executable, "-m", "tests.drill", "--folder", tmp_path / "drill", *arguments]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            output, _ = process.communicate()
        finally:
            process.terminate()  # unlike a kill, this lets it stop its own processes
    print(output)
    return process.returncode, output


def test_the_books_balance_through_every_action_and_incident_two_restores_and_a_forced_promotion(tmp_path):
    code, output = drill(tmp_path, "--seed", "1", "--minutes", "0", "--only", *ACTION_NAMES, *DISASTERS)
    assert code == 0 and "restore or forced promotion" in output


@pytest.mark.soak
def test_the_books_balance_with_a_new_seed(tmp_path):
    code, _ = drill(tmp_path, "--minutes", "5")
    assert code == 0
