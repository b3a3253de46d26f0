"""A pytest plugin that makes a skipped test fail in CI, so that a missing tool or module cannot pass for success.

A test that is too long for CI is marked `soak` instead of being skipped. PYTEST_DONT_REWRITE lets other modules import this first.
"""

import os

import pytest

PLAIN_PYTHON = "WHEELSCHED_PURE=1 turns the compiled modules off"
# Each reason that CI accepts, and whether it applies to this run. Another run in CI covers each of these tests.
ALLOWED = {PLAIN_PYTHON: os.environ.get("WHEELSCHED_PURE") == "1"}


def compiled_or_skip(name):
    """Return a compiled module, or skip the test or file that needs it."""
    if ALLOWED[PLAIN_PYTHON]:
        pytest.skip(PLAIN_PYTHON, allow_module_level=True)
    return pytest.importorskip(f"wheelsched._native.{name}", exc_type=ImportError)


def _fail_if_skipped(report):
    if os.environ.get("CI") and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not ALLOWED.get(reason):
            report.outcome = "failed"
            report.longrepr = f"CI may not skip this test: {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return _fail_if_skipped((yield))


def pytest_configure(config):
    config.addinivalue_line("markers", "soak: too long for CI; runs only with WHEELSCHED_TEST_ALL=1, as in `make release-check`")


def pytest_collection_modifyitems(config, items):
    if os.environ.get("WHEELSCHED_TEST_ALL") != "1":
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("soak")])
        items[:] = [item for item in items if not item.get_closest_marker("soak")]
