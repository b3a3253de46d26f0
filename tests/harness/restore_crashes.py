"""Runs `wheelsched restore` in a process that kills itself at a chosen step."""

from __future__ import annotations

import os
import signal
import sys
import tempfile
from itertools import count

from wheelsched.cli import main
from wheelsched.services.backup import restore_data_dirs


def restore_until(arguments: list[str], step: int, temporary: str) -> None:
    """Die by SIGKILL before the step with this number. A step fills or finishes a group, or moves or deletes a directory."""
    steps = count()
    tempfile.tempdir = temporary

    def take_step() -> None:
        if next(steps) == step:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_event(event: str, details: tuple[object, ...]) -> None:
        if event in ("os.rename", "shutil.rmtree") and "wheelsched-backup-" not in str(details[0]) and os.path.isdir(str(details[0])):
            take_step()

    def as_step(function):
        return lambda *args, **options: take_step() or function(*args, **options)

    restore_data_dirs.fill_group = as_step(restore_data_dirs.fill_group)
    restore_data_dirs.finish_replayed_group = as_step(restore_data_dirs.finish_replayed_group)
    sys.addaudithook(on_event)
    main(arguments)
