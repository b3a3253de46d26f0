"""Mistakes that a shell's completion of file names invites get one sentence."""

import sys

import pytest

from wheelsched.worker import command
from wheelsched.worker.options import UsageError


@pytest.mark.parametrize("name", [r".\tasks.py:app", "./tasks.py:app", r"C:\shop\tasks.py:app"])
def test_a_path_in_place_of_a_module_is_a_usage_error(name, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    with pytest.raises(UsageError, match="is not MODULE:APP"):
        command.run_worker(name, command.WorkerOptions())
    with pytest.raises(UsageError, match="is not MODULE:OUTBOX"):
        command.load_outboxes(name)
