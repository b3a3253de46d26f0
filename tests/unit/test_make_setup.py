"""`make setup` keeps a working virtual environment, and replaces one whose Python has been removed or has another version."""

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


@pytest.fixture
def another_python(tmp_path):
    """An interpreter that reports version 3.15."""
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.version_info = (3, 15, 1)")
    python = tmp_path / "python3"
    python.write_text(f'#!/bin/sh\n[ "$1" != --version ] || exec echo Python 3.15.1\nPYTHONPATH={tmp_path} exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    return python


def test_another_version_of_python_is_rejected_before_anything_is_installed(tmp_path, another_python):
    command = ["make", "setup", f"VENV={tmp_path}/venv", f"PYTHON3={another_python}", "PIP_INSTALL=true"]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | {"MAKEFLAGS": ""}, capture_output=True, text=True, check=False)
    assert done.returncode == 2 and not (tmp_path / "venv").exists()
    assert f"needs Python 3.14, and {another_python} is Python 3.15.1. Install it" in done.stderr


@pytest.mark.parametrize("was_removed", [True, False])
def test_an_environment_whose_python_is_unusable_is_created_again_once(tmp_path, another_python, was_removed):
    venv = tmp_path / "venv"
    (venv / "bin").mkdir(parents=True)
    (venv / "bin/python").symlink_to(tmp_path / "removed/python3" if was_removed else another_python)
    (venv / ".setup-done").touch()

    assert "installing into" in make_setup(venv)
    assert subprocess.check_output([venv / "bin/python", "-c", "import sys; print(sys.prefix)"], text=True).strip() == str(venv)
    assert "installing into" not in make_setup(venv)
