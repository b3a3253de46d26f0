"""A pytest plugin that fails a run if a `--deselect` matches no test, as pytest itself does for a selected node id."""

import pytest


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    for prefix in config.getoption("deselect") or ():
        if not any(item.nodeid.startswith(prefix) for item in items):
            # Unlike an exception, a report also reaches the user from an xdist worker.
            report = pytest.CollectReport(prefix, "failed", f"--deselect={prefix} matches no test; update or remove it", [])
            config.hook.pytest_collectreport(report=report)
