"""A pytest plugin that leaves out a release's tests of corrected results, and those that today's suite runs too."""

import json
from pathlib import Path

import pytest

from tests.previous.corrections import CORRECTIONS, RACES

PLAN = json.loads(Path("previous.json").read_text())
CORRECTED = [test for tests in CORRECTIONS.get(PLAN["release"], {}).values() for test in tests]


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    unchanged, kept, left_out = set(PLAN["unchanged"]), [], []
    for item in items:
        names = item.name, item.originalname
        is_repeat = item.parent.nodeid in unchanged or any(f"{item.parent.nodeid}::{name}" in unchanged for name in names)
        is_corrected = any(f"{item.path.name}::{name}" in CORRECTED + RACES for name in names)
        (left_out if is_repeat or is_corrected else kept).append(item)
    config.hook.pytest_deselected(items=left_out)
    items[:] = kept
