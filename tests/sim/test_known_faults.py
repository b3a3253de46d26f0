"""Today's simulations of a cluster's members find the faults that earlier releases are known to have."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.harness.releases import ROOT, release_tree

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1_200)]

# The last release whose harness can drive the older servers.
HARNESS_RELEASE = "eba6943a"
FORMER_MODULES = {
    "wheelsched.cli.processes.serve": "wheelsched.cli.serve",
    "wheelsched.cli.cluster.stop_blockers": "wheelsched.cli.stop_blockers",
}


def runner_on(release, folder):
    """Return a function that runs a module of today's tests on a release's server, and returns its output."""
    harness = release_tree(HARNESS_RELEASE)
    shutil.copytree(ROOT / "tests", folder / "tests")
    for name in ("tests/harness", "tests/support"):
        shutil.copytree(harness / name, folder / name, dirs_exist_ok=True)
    shutil.copy(harness / "tests/conftest.py", folder / "tests")
    shutil.copy(ROOT / "pyproject.toml", folder)
    (folder / "wheelsched").symlink_to(release_tree(release) / "wheelsched")
    for file in folder.glob("tests/sim/*.py"):
        text = file.read_text()
        for module, former in FORMER_MODULES.items():
            text = text.replace(f"from {module} import", f"from {former} import")
        file.write_text(text)

    def run(*arguments):
        done = subprocess.run([sys.executable, "-m", *arguments], cwd=folder, capture_output=True, text=True)
        print(done.stdout, done.stderr)
        return done.stdout

    return run


def test_release_0_5_lets_a_returning_node_ignore_changes(tmp_path):
    run = runner_on("0e3c9c55", tmp_path)
    stories = run("pytest", "--tb=short", "--show-capture=no", "-m", "not soak", "-k", "a_node_obeys", "tests/sim/test_returning_nodes.py")
    assert len(re.findall(r"^E .*changes_are_obeyed", stories, re.MULTILINE)) == 4
    assert "changes_are_obeyed" in run("tests.sim.membership_sim", "--seed=10000", "--seeds=10")


def test_release_0_6_approves_stops_that_end_writes(tmp_path):
    output = runner_on("66ac82d8", tmp_path)("tests.sim.may_stop_sim", "--seed=0", "--seeds=28")
    assert any("writes_continue" in line and "cut_link" in line for line in output.splitlines())
