"""`make setup` keeps a working virtual environment, and replaces one whose Python has been removed."""

import os
import subprocess
import sys

import pytest

from tests.harness.releases import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.linux]


def make_setup(venv):
    """Run `make setup` with the packages of this process instead of installing them."""
    environment = {**os.environ, "MAKEFLAGS": "", "PYTHONPATH": os.pathsep.join(sys.path)}
    command = ["make", "setup", f"VENV={venv}", f"PYTHON3={sys.executable}", "PIP_INSTALL=true"]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_an_environment_whose_python_was_removed_is_created_again_once(tmp_path):
    venv = tmp_path / "venv"
    (venv / "bin").mkdir(parents=True)
    (venv / "bin/python").symlink_to(tmp_path / "removed/python3")
    (venv / ".setup-done").touch()

    assert "installing into" in make_setup(venv)
    assert subprocess.check_output([venv / "bin/python", "-c", "import sys; print(sys.prefix)"], text=True).strip() == str(venv)
    assert "installing into" not in make_setup(venv)
