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

# Each action, and the violation that it provokes in release 0.3.0.
FAULTS_OF_0_3 = {
    "raise_in_fan_out": "Rule 6: a correct handler's job died in months",
    "run_two_versions": "Rule 6: a correct handler's job died in reminders",
    "return_too_much": "Rule 4: a step that cannot be saved ran again",
    "deliver_a_checkpoint_late": "Rule 4: a saved step ran again",
    "crash_during_notices": "Rule 4: fencing token repeated",
    "fail_notices": "Rule 5: more runs than attempts, after a fault (500)",
    "freeze_nodes_under_celery": "Rule 6: a correct handler's job died in celery",
    "raise_once": "Rule 7: card number in a job log",
}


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


@pytest.mark.soak
def test_the_drill_finds_the_faults_of_release_0_3(tmp_path):
    # A freeze provokes Celery's fault only if it meets an acknowledgement, so that action needs several rounds.
    code, output = drill(tmp_path, "--seed", "1", "--minutes", "3", "--release", "7bbb9fb4", "--only", *FAULTS_OF_0_3)
    assert code == 1
    assert [violation for violation in FAULTS_OF_0_3.values() if violation not in output] == []
