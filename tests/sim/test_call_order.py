"""Each key's jobs run in the order of the calls, and the simulation finds the faults of release 0.5.0."""

import re
import subprocess
import sys

import pytest

from tests.harness.logs import quiet_logs
from tests.harness.releases import ROOT, release_tree
from tests.harness.typescript import need_node
from tests.sim.call_order.callers import open_callers
from tests.sim.call_order.story import FEATURES, run_seed

RELEASE = "0e3c9c55"
# That release's SDKs pass a part of a list in these cases, which no server can prevent.
CLIENT_FAULTS = {"typescript.many", "few_retries"}


def broken_promises(tree, seeds, features):
    need_node()
    quiet_logs()
    with open_callers(tree) as callers:
        return {seed: broken[0] for seed in seeds for broken in [run_seed(seed, callers, features)[0]] if broken}


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 200), marks=pytest.mark.soak)], ids=["few", "many"])
def test_jobs_run_in_the_order_of_the_calls(seeds):
    assert broken_promises(ROOT, seeds, FEATURES) == {}, "replay with python -m tests.sim.call_order --seed SEED"


def test_the_server_keeps_the_order_for_the_released_sdks():
    assert broken_promises(release_tree(RELEASE), range(10), set(FEATURES) - CLIENT_FAULTS) == {}


@pytest.mark.soak
@pytest.mark.parametrize(
    ("features", "finding"),
    [
        ("python.outbox deadlines", "overtook"),
        ("python.single skew transfers", "overtook"),
        ("python.many spread", "overtook"),
        ("python.many redrives", "overtook .* after a redrive"),
        ("typescript.many blobs", "overtook"),
    ],
)
def test_each_fault_of_the_release_is_found(features, finding):
    need_node()
    command = f"-m tests.sim.call_order --server {RELEASE} --sdk {RELEASE} --seed 0 --seeds 30 --only {features}"
    done = subprocess.run([sys.executable, *command.split()], cwd=ROOT, capture_output=True, text=True, check=False)
    assert re.search(finding, done.stdout), done.stdout + done.stderr
