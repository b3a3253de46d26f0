"""Faults that wait for a handler. The drill arms a *point* with a file, and the first handler to pass that point takes the fault.

A point is `QUEUE.start`, `QUEUE.end`, `months.fan-out`, or `invoices.STEP.` with `before`, `unsaved`, `result`, `rejected` or `after`.
Those of the TypeScript worker begin with `ts-`, and that worker has its own copy of `take`.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Final

from tests.drill.record import Record

RAISE: Final = "raise"
HANG: Final = "hang"  # until the handler is told to stop
WAIT_AND_RAISE: Final = "wait and raise"  # waits until the drill calls `let_go`
TOO_LARGE: Final = "too large"
NOT_JSON: Final = "not JSON"
BUG: Final = "bug"  # not armed, but part of a version of the application


def arm(record: Record, point: str, fault: str) -> None:
    draft = _file(record, f"{point}.draft")
    draft.write_text(fault)
    draft.rename(_file(record, point))


def disarm(record: Record, point: str) -> None:
    _file(record, point).unlink(missing_ok=True)


def take(record: Record, point: str, run: dict[str, Any]) -> str | None:
    """Return the fault that this run must suffer at `point`, if there is one. Only one process can delete the file."""
    try:
        fault = _file(record, point).read_text()
        _file(record, point).unlink()
    except FileNotFoundError:
        return None
    record.add("fault", **run, point=point, fault=fault, pid=os.getpgid(0))
    return fault


def let_go(record: Record, job: str) -> None:
    _file(record, job).touch()


def is_let_go(record: Record, job: str) -> bool:
    return _file(record, job).exists()


def _file(record: Record, name: str) -> Path:
    return record.folder / "faults" / name
