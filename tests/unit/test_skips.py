"""In CI, a skipped test fails and names its reason."""

import os
import subprocess
import sys

import pytest

from tests.harness.releases import ROOT

pytestmark = pytest.mark.slow

FILES = {
    "test_marked.py": "@pytest.mark.skipif(True, reason='no helm')\ndef test(): pass",
    "test_in_fixture.py": "@pytest.fixture\ndef git(): pytest.skip('no history')\ndef test(git): pass",
    "test_in_call.py": "def test(): pytest.skip(skips.PLAIN_PYTHON)",
    "test_whole_file.py": "skips.compiled_or_skip('absent')\ndef test(): pass",
    "test_long.py": "@pytest.mark.soak\ndef test(): pass",
}


def run_pytest(folder, *options, **variables):
    for name, code in FILES.items():
        (folder / name).write_text(f"import pytest\nfrom tests.harness import skips\n{code}\n")
    command = [sys.executable, "-m", "pytest", "-p", "tests.harness.skips", "--continue-on-collection-errors", *options]
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def test_every_kind_of_skip_fails_in_ci(tmp_path):
    done = run_pytest(tmp_path, CI="true")
    assert done.returncode == 1 and "1 failed, 1 deselected, 3 errors" in done.stdout, done.stdout
    for reason in ("no helm", "no history", "WHEELSCHED_PURE=1", "could not import 'wheelsched._native.absent'"):
        assert f"CI may not skip this test: {reason}" in done.stdout


def test_a_listed_reason_is_accepted_in_the_run_that_it_applies_to(tmp_path):
    assert "2 skipped, 1 deselected, 2 errors" in run_pytest(tmp_path, CI="true", WHEELSCHED_PURE="1").stdout


def test_skips_are_allowed_outside_ci_and_a_soak_runs_the_long_tests(tmp_path):
    done = run_pytest(tmp_path, WHEELSCHED_TEST_ALL="1")
    assert done.returncode == 0 and "1 passed, 4 skipped" in done.stdout, done.stdout


@pytest.mark.parametrize(("name", "exit_code"), [("test", 0), ("test_renamed", 1)])
def test_deselecting_a_missing_test_fails(tmp_path, name, exit_code):
    done = run_pytest(tmp_path, "-p", "tests.harness.strict_deselect", f"--deselect=test_long.py::{name}")
    assert done.returncode == exit_code, done.stdout
    assert ("matches no test" in done.stdout) == bool(exit_code)
