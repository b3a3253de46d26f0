"""The light SDK in `sdk/python` is complete in itself, and the full package's pytest plugin does not load the server."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SOURCES = runpy.run_path(str(ROOT / "sdk/python/sources.py"))
REQUIREMENTS = tomllib.loads((ROOT / "sdk/python/pyproject.toml").read_text())["project"]["dependencies"]
WITH_OTLP_EXPORTER = {"requests", "urllib3"}
# Each of these is imported only for an application that uses it itself.
OPTIONAL = {
    "amqp",
    "asgiref",
    "billiard",
    "celery",
    "django",
    "django_tasks",
    "kombu",
    "opentelemetry",
    "psycopg",
    "pydantic",
    "sqlalchemy",
}


@pytest.fixture(scope="module")
def files() -> list[Path]:
    """The SDK's source files. Finding them parses each one, which is too slow to repeat in every worker that collects these tests."""
    return [file for file in SOURCES["sdk_files"](ROOT) if file.suffix == ".py"]


@pytest.mark.slow
def test_the_sdk_imports_nothing_outside_itself_and_its_dependencies(files: list[Path]) -> None:
    required = {line.partition(">=")[0] for line in REQUIREMENTS}
    allowed = {"wheelsched", *sys.stdlib_module_names, *required, *WITH_OTLP_EXPORTER, *OPTIONAL}
    outside = [
        f"{file.relative_to(ROOT)} imports {name}"
        for file in files
        if file != ROOT / "wheelsched/testing/__init__.py"  # it names the test node only for type checkers
        for name in SOURCES["imports_of"](file)
        if name.partition(".")[0] not in allowed or SOURCES["file_of"](ROOT, name) not in (None, *files)
    ]
    assert not outside


def test_the_sdk_has_its_packages_and_only_the_shared_files_that_they_need(files: list[Path]) -> None:
    names = {file.relative_to(ROOT / "wheelsched").as_posix() for file in files}
    assert {
        "client/aio.py",
        "worker/__main__.py",
        "outbox/__init__.py",
        "django/apps.py",
        "webhooks.py",
        "core/__init__.py",
        "core/errors.py",
    } <= names
    assert not {"core/settings.py", "cli/worker.py"} & names


def test_the_sdks_dependencies_have_lower_bounds_and_no_caps() -> None:
    assert all(re.fullmatch(r"[\w-]+>=[\d.]+(; sys_platform == 'win32')?", line) for line in REQUIREMENTS)


def modules_after(code: str) -> set[str]:
    command = [sys.executable, "-c", f"import sys; {code}; print(*sys.modules)"]
    return set(subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.split())


@pytest.mark.slow
@pytest.mark.blocking_allowed
def test_the_worker_command_imports_no_optional_library() -> None:
    assert not modules_after("import wheelsched.worker.command, wheelsched.webhooks") & OPTIONAL


@pytest.mark.slow
@pytest.mark.blocking_allowed
def test_the_pytest_plugin_imports_no_server() -> None:
    loaded = {name for name in modules_after("import wheelsched.testing.plugin") if name.startswith("wheelsched")}
    assert loaded == {"wheelsched", "wheelsched.testing", "wheelsched.testing.plugin"}


@pytest.mark.slow
@pytest.mark.blocking_allowed
def test_perform_is_the_function_even_after_its_module_was_imported() -> None:
    assert "wheelsched.node" in modules_after("import wheelsched.testing.node; from wheelsched.testing import *; assert callable(perform)")


TEST_PROGRAM = """
import asyncio, pathlib, sys
sys.meta_path[:] = [finder for finder in sys.meta_path if "editable" not in repr(finder).lower()]
import wheelsched.testing
from wheelsched.worker import App

assert pathlib.Path(wheelsched.__file__).is_relative_to(pathlib.Path.cwd())
app = App(eager=True)
add = app.function(name="add")(lambda x, y: x + y)
print(add.delay(1, 2).result, asyncio.run(wheelsched.testing.perform(add, {"args": [3, 4]})).result)
from wheelsched.testing import SyncTestNode
"""


@pytest.mark.slow
@pytest.mark.blocking_allowed
def test_tasks_can_be_tested_with_the_sdks_files_alone(files: list[Path], tmp_path: Path) -> None:
    for file in files:
        (copy := tmp_path / file.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
    done = subprocess.run([sys.executable, "-c", TEST_PROGRAM], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout == "3 7\n", done.stderr
    assert "ImportError: SyncTestNode needs the full package" in done.stderr

    done = subprocess.run([sys.executable, "-S", "-m", "wheelsched", "dev"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "`python -m wheelsched.worker MODULE:APP`, or install the full package on Python 3.14" in done.stderr

    # This keeps an editable installation from supplying the node's modules.
    environment = os.environ | {"PYTHONPATH": sysconfig.get_path("purelib")}
    (tmp_path / "tasks.py").write_text("from wheelsched.worker import App\napp = App()\n@app.function\ndef work(): pass\n")
    command = [sys.executable, "-S", "-m", "wheelsched.worker", "tasks:app", "--data-dir", "jobs"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 2
    assert "run `wheelsched dev` separately, or use the full package in an environment with Python 3.14" in done.stderr
