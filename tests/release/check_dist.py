"""`make dist`: what lies in `dist/`, installed into an empty environment. Not a part of `make test`: it asks the package index."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.harness.pages import ROOT
from wheelsched import __version__

(WHEEL,), (SDIST,) = (ROOT / "dist").glob("*.whl"), (ROOT / "dist").glob("*.tar.gz")


def run(*command: str | Path, **variables: str) -> str:
    done = subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_an_index_would_take_them() -> None:
    run(sys.executable, "-m", "twine", "check", "--strict", WHEEL, SDIST)


@pytest.mark.linux
def test_the_wheel_needs_nothing_of_this_machine() -> None:
    assert re.search(r'platform\s+tag:\s+"manylinux', run(sys.executable, "-m", "auditwheel", "show", WHEEL))


def test_the_wheel_has_every_file_and_every_compiled_module() -> None:
    """It is built from the sdist, so that has them too."""
    names = set(zipfile.ZipFile(WHEEL).namelist())
    assert set(run("git", "ls-files", "wheelsched").split()) <= names
    assert {Path(name).name.split(".")[0] for name in names if name.endswith(".so")} == {path.stem for path in ROOT.glob("native/*.pyx")}


def test_a_tag_is_the_version_and_has_its_date_in_the_changelog() -> None:
    for tag in run("git", "tag", "--points-at", "HEAD", "v*").split():
        assert tag == f"v{__version__}"
        assert re.search(rf"^## {re.escape(__version__)}, \d{{4}}-\d\d-\d\d$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)


@pytest.fixture(scope="module")
def venv(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An environment that starts empty. The wheel is built from the sdist, so they have the same dependencies and can share them."""
    folder = tmp_path_factory.mktemp("venv")
    run(sys.executable, "-m", "venv", "--without-pip", folder)
    return folder


@pytest.mark.parametrize(("package", "said"), [(WHEEL, "native wheel"), (SDIST, "pure Python")], ids=["wheel", "sdist"])
def test_the_readme_works_after_an_install_without_a_compiler(package: Path, said: str, venv: Path, tmp_path: Path) -> None:
    pip = (sys.executable, "-m", "pip", "--python", venv)
    if (venv / "bin/wheelsched").exists():
        run(*pip, "uninstall", "--yes", "wheelsched")
    run(*pip, "install", "--no-cache-dir", "--no-compile", package, CC="no-compiler")
    assert said in run(venv / "bin/wheelsched", "version")
    # pytest empties its folder, and one inherited by PYTEST_ADDOPTS would hold this installation.
    run(sys.executable, "-m", "pytest", "tests/e2e/test_pages.py", "-k", "readme", f"--basetemp={tmp_path}/tour", PAGES_VENV=str(venv))
