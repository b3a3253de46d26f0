"""A fan-out from Python, with nodes and workers killed throughout. `test_typescript.py` has the same test for TypeScript.

At full size: `E2E_CHILDREN=100000 E2E_CHILDREN_KILLS=10 pytest tests/e2e/test_fan_out_kills.py -s`.
"""

from __future__ import annotations

import sys

import pytest

from tests.harness.fan_out_kills import TIMEOUT_S, check_fan_out_with_kills
from tests.harness.pages import ROOT


@pytest.mark.timeout(2 * TIMEOUT_S)
def test_the_parent_is_triggered_once_and_its_counts_match_the_listing(tmp_path):
    check_fan_out_with_kills([sys.executable, "-m", "tests.support.fan_out_program"], ROOT, tmp_path)
