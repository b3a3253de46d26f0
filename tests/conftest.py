"""Set-up for all tests: network isolation, Hypothesis profiles, compiled and plain modules as parameters, and common fixtures."""

from __future__ import annotations

import asyncio
import functools
import gc
import importlib
import os
import platform
import re
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import structlog
from hypothesis import HealthCheck, settings

from tests.harness.isolation import isolate_network
from tests.harness.skips import compiled_or_skip
from tests.harness.virtual_loop import VirtualLoop
from wheelsched.runtime.clock import VirtualClock
from wheelsched.runtime.system_calls import allow_open_files
from wheelsched.store.disk_space import BALLAST_NAME

pytest_plugins = ["tests.harness.allocator", "tests.harness.file_times", "tests.harness.skips", "tests.support.fixtures"]

# No deadline: two shared cores make one example in a thousand slow, which says nothing about the code. `print_blob` gives the
# line that replays a failure; a failing example of CI can so be run anywhere. CI draws the same examples each time, so that what it
# judges is the change; fresh ones are drawn by every other run. The simulators do the same (`harness/seeds.py`).
settings.register_profile("dev", deadline=None, print_blob=True, max_examples=50)
settings.register_profile(
    "ci", deadline=None, print_blob=True, derandomize=True, max_examples=50, suppress_health_check=[HealthCheck.too_slow], database=None
)
settings.register_profile("thorough", deadline=None, print_blob=True, max_examples=5_000, suppress_health_check=list(HealthCheck))
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE") or ("ci" if os.environ.get("CI") else "dev"))

# A Saturday, 2026-01-03T04:05:06.007Z: every field of a date differs.
START_MS = 1_767_413_106_007

SLOW_FILE_MARK = re.compile(r"^pytestmark = [^#\n]*pytest\.mark\.slow\b", re.MULTILINE)
# What a file uses if `WHEELSCHED_TEST_ALL` gives its tests more seeds, examples or time zones than they have in CI.
SAMPLING = re.compile(r"\b(share|fresh_seeds?)\(|WHEELSCHED_TEST_(ALL|ZONES)")

# name -> (native module, plain-Python module); a test that asks for `<name>_twin` runs once with each.
TWINS = {
    "wheel": ("wheelsched._native.wheel", "wheelsched.scheduler.structures.timing_wheel"),
    "ready": ("wheelsched._native.ready", "wheelsched.scheduler.structures.ready_queue"),
}


def pytest_configure(config: pytest.Config) -> None:
    isolate_network(fresh=True)  # each xdist worker too, so that workers do not compete for ports
    config.addinivalue_line(
        "markers", "virtual_time: on a loop that jumps to the next timer instead of waiting for it; (False): not this test of the file"
    )
    config.addinivalue_line("markers", "blocking_allowed: this test may block the event loop")
    config.addinivalue_line("markers", "linux: needs /proc, /dev/full or loopback addresses beside 127.0.0.1; skipped elsewhere")
    config.addinivalue_line("markers", "sampled: its file runs only some of its cases in CI; this mark is added by itself")
    config.addinivalue_line("markers", "load_benchmark: belongs to the part `load-benchmarks` of `make release-check`")
    config.addinivalue_line("markers", "instruction_benchmark: belongs to the part `instructions` of `make release-check`")
    allow_open_files()
    gc.set_threshold(20_000)
    if platform.system() == "Darwin":  # whose own temporary folder has so long a name that no socket fits below it
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", "/tmp")
    # Also where pytest runs without the project's own configuration.
    if getattr(config.option, "asyncio_mode", None) is None:
        config.option.asyncio_mode = "auto"


@functools.cache
def _is_slow_by_default(file: Path) -> bool:
    return file.parent.parent == Path(__file__).parent and file.parent.name in ("e2e", "sim")


@functools.cache
def _is_sampled(file: Path) -> bool:
    return SAMPLING.search(file.read_text(encoding="utf-8")) is not None


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare `make test` the imports of the files that have only slow tests, which include browsers, frameworks and database drivers."""
    if config.option.markexpr != "not slow" or not collection_path.match("test_*.py"):
        return None
    source = collection_path.read_text(encoding="utf-8")
    if SLOW_FILE_MARK.search(source) or (_is_slow_by_default(collection_path) and "pytest.mark.quick" not in source):
        return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests for `make test-slow` and the release check, and keep each file of end-to-end tests on one xdist worker."""
    seen: set[str] = set()
    for item in items:
        function = item.nodeid.partition("[")[0]
        is_slow = function in seen if item.get_closest_marker("quick") else _is_slow_by_default(item.path)
        seen.add(function)
        if is_slow:
            item.add_marker(pytest.mark.slow)
        if _is_sampled(item.path):
            item.add_marker(pytest.mark.sampled)
        if item.path.parent.name == "e2e" and not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Turn the garbage collector off while pytest imports modules and creates tests, because almost none of those objects is garbage."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish() -> None:
    """Modules and thousands of tests stay to the end: the collector would look through them again and again."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Escape half surrogate pairs in captured logs. xdist cannot send them, and would abort the whole run."""
    report = yield
    report.sections = [(name, text.encode(errors="backslashreplace").decode()) for name, text in report.sections]
    return report


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("linux") and platform.system() != "Linux":
        pytest.skip("needs Linux")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, None, None]:
    """Delete the ballast of a test's nodes. pytest keeps its temporary directories, and those of the slow tests would take 26 GB."""
    directory = (getattr(item, "funcargs", None) or {}).get("tmp_path")
    try:
        return (yield)
    finally:
        for folder, _, names in os.walk(directory) if directory else ():
            if BALLAST_NAME in names:
                with suppress(OSError):
                    os.unlink(os.path.join(folder, BALLAST_NAME))


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    mark = item.get_closest_marker("virtual_time")
    return {"virtual": VirtualLoop} if mark is not None and mark.args != (False,) else {"real": asyncio.new_event_loop}


def pytest_report_header() -> str:
    pure = " WHEELSCHED_PURE=1" if os.environ.get("WHEELSCHED_PURE") == "1" else ""
    return f"hypothesis profile: {settings.get_current_profile_name()}{pure}"


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    for name, modules in TWINS.items():
        if f"{name}_twin" in metafunc.fixturenames:
            metafunc.parametrize(f"{name}_twin", modules, ids=("native", "python"), indirect=True)


def _twin(module: str) -> Any:
    """The module of a twin; the native one is skipped where it is not built or not wanted."""
    package, _, name = module.rpartition(".")
    return compiled_or_skip(name) if package == "wheelsched._native" else importlib.import_module(module)


@pytest.fixture
def wheel_twin(request: pytest.FixtureRequest) -> Any:
    return _twin(request.param)


@pytest.fixture
def ready_twin(request: pytest.FixtureRequest) -> Any:
    return _twin(request.param)


@pytest.fixture
def clock() -> VirtualClock:
    """Stands still at `START_MS`."""
    return VirtualClock(START_MS)


@pytest.fixture(autouse=True)
def logs_as_they_were() -> Iterator[None]:
    """Commands and simulators set up logs; the next test that looks at some would see none, or wait for one that never comes."""
    yield
    structlog.reset_defaults()


@pytest.fixture(autouse=True)
def jobs_in_all_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """A test's few jobs would share one group, and what brings several together would go untried. Real processes keep their ways."""
    monkeypatch.setattr("wheelsched.core.ids.StickyJobIdGenerator.MOST", 1)
    monkeypatch.setattr("wheelsched.cluster.routing.places.NewJobPartitionPicker.JOBS_PER_PLACE", 1)


@pytest.fixture(autouse=True)
def no_blocking_on_the_loop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A sleep or an fsync on an event loop's thread fails the test: what waits must be awaited or run on a thread."""
    if request.node.get_closest_marker("blocking_allowed"):
        yield
        return
    for module, name in ((time, "sleep"), (os, "fsync"), (os, "fdatasync")):
        if hasattr(module, name):
            monkeypatch.setattr(module, name, _guarded(getattr(module, name), f"{module.__name__}.{name}"))
    yield


def _guarded(call: Any, name: str) -> Any:
    def guarded(*args: Any, **kwargs: Any) -> Any:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return call(*args, **kwargs)
        raise AssertionError(f"{name} blocks the event loop; await, or use a thread (mark the test blocking_allowed if it must)")

    return guarded
