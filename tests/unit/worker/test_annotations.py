"""Handlers and hooks behave the same with and without `from __future__ import annotations`."""

import subprocess
import sys

import pytest

from tests.harness.releases import ROOT

pytestmark = pytest.mark.slow

FUTURE = "from __future__ import annotations\n"


@pytest.mark.parametrize("first_line", [FUTURE, "\n"], ids=["strings", "deferred"])
def test_annotations_may_name_what_is_defined_later_or_only_for_type_checkers(first_line, tmp_path):
    (tmp_path / "shop.py").write_text(first_line + (ROOT / "tests/support/annotated_handlers.txt").read_text())
    printed = subprocess.check_output([sys.executable, tmp_path / "shop.py"], text=True)
    assert printed.splitlines()[-1] == "around around_async on_enqueue"
