"""The checks of a release that its own pytest files do not make. They run in the tree that `python -m tests.previous` assembles."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.releases import ROOT
from tests.harness.typescript import SDK, need_node, run
from tests.previous.plugin import CORRECTED, PLAN

# These share a worker with the other tests that build the TypeScript SDK.
pytestmark = pytest.mark.xdist_group("test_typescript")


def describe(tree, folder):
    (folder / "wheelsched").symlink_to(tree / "wheelsched")
    (folder / "tests").symlink_to((ROOT / "wheelsched").resolve().with_name("tests"))
    found = json.loads(run(sys.executable, "-m", "tests.previous.defaults", cwd=folder))
    assert Path(found["package"]).samefile(tree / "wheelsched/__init__.py")
    return found


@pytest.fixture(scope="module")
def then_and_now(tmp_path_factory):
    return [describe(tree, tmp_path_factory.mktemp("described")) for tree in (Path(PLAN["source"]), ROOT)]


def test_no_public_default_has_changed(then_and_now):
    """`tests/public/` finds what was removed."""
    then, now = (each["defaults"] for each in then_and_now)
    assert len(then.keys() & now.keys()) > 900
    assert [f"{name}: {value!r} became {now[name]!r}" for name, value in then.items() if now.get(name, value) != value] == []


def test_every_log_event_that_an_alert_could_match_is_still_logged(then_and_now):
    then, now = (set(each["events"]) for each in then_and_now)
    assert then and then - now == set()


def test_the_billing_example_runs():
    if not (ROOT / "examples/billing").exists():
        pytest.skip("this release has no example")
    assert "invoice" in run(sys.executable, "-m", "examples.billing", cwd=ROOT)


def test_the_typescript_tests_compile_and_pass():
    need_node()
    run("npm", "run", "build:test", cwd=SDK)
    files = sorted(SDK.glob("build/*.test.js"))
    command = ["node", "--test", "--test-reporter=tap", *files]
    done = subprocess.run(command, cwd=SDK, capture_output=True, text=True, timeout=600, check=False)
    assert re.search(r"^# pass [1-9]", done.stdout, re.MULTILINE), done.stdout + done.stderr
    failures = re.findall(r"^ *not ok \d+ - ([^\n]*)\n(.*?)^ *\.\.\.$", done.stdout, re.MULTILINE | re.DOTALL)
    assert failures or done.returncode == 0, done.stdout + done.stderr
    unexpected = [f"{title}\n{details}" for title, details in failures if title not in CORRECTED and "subtestsFailed" not in details]
    assert not unexpected, "\n".join(unexpected)
