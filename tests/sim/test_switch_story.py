"""The rules of format 8 hold on a cluster that switches to it with jobs in every state. `switch_story.py` has the checks."""

import os
import subprocess
import sys

import pytest

from tests.harness.calling import on_virtual_loop
from tests.harness.releases import ROOT
from tests.sim.switch_story import play

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("node_count", [1, 3])
def test_the_rules_hold_across_the_switch(node_count):
    on_virtual_loop(play(node_count))


def test_the_rules_hold_without_the_compiled_code():
    command = [sys.executable, "-m", "tests.sim.switch_story"]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | {"WHEELSCHED_PURE": "1"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
