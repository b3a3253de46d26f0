"""Quick guards for Windows that run on any system. `.ci/windows-test` runs the real thing."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.platforms.laptop import PROGRAMS, ROOT
from wheelsched.core import platforms

POSIX_ONLY = ("commands", "cli.programs", "worker.host.init_process")
# The first is imported by `system.py` on Windows, and the second needs a running demo.
NOT_IMPORTED_DIRECTLY = ("worker.host.windows", "cli.demo.tasks")


@pytest.mark.slow
def test_the_supported_modules_import_without_posix():
    files = [file for file in (ROOT / "wheelsched").rglob("*.py") if file.stem != "__main__"]
    names = sorted(".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__") for file in files)
    supported = [name for name in names if not name.removeprefix("wheelsched.").startswith(POSIX_ONLY + NOT_IMPORTED_DIRECTLY)]
    control = "wheelsched.commands.guard"  # It must fail, or the program would be hiding nothing.
    done = subprocess.run([sys.executable, PROGRAMS / "import_without_posix.py", *supported, control], capture_output=True, text=True)
    assert re.findall(r"^[\w.]+", done.stdout, re.MULTILINE) == [control], done.stdout + done.stderr


@pytest.mark.parametrize(("is_windows", "path"), [(True, "C:/my büro"), (False, "/C:/my büro")])
def test_a_file_url_has_a_drive_only_on_windows(monkeypatch, is_windows, path):
    monkeypatch.setattr(platforms, "IS_WINDOWS", is_windows)
    assert platforms.path_of_file_url("file:///C:/my%20b%C3%BCro") == Path(path)
