"""The rule for shared loops and processes: one bad value or one failing dependency affects only its own job.

The executor serves all tenants, and a node stops when one of its background tasks raises. So every unit of work in them (one callback,
one batch of a sink, one sweep of object storage) runs inside `LogAndSuppressErrors`. An unexpected exception then fails that unit alone,
and the code after the block records the failure or schedules a retry. Expected failures are still handled where they occur; this is the
last resort.

Values that arrive together are also decoded and encoded one by one if they fail together, so that a bad one does not fail its neighbours.
"""

from __future__ import annotations

from types import TracebackType

import structlog

from wheelsched.core.invariants import InvariantBroken

log = structlog.get_logger()


class LogAndSuppressErrors:
    """A context manager that logs and suppresses an unexpected exception, so that one failed unit of work does not stop the others.

    Cancellation and `InvariantBroken` are not suppressed. `work` is the name under which the failure is logged, and `fields` are extra log
    fields that say which unit failed.
    """

    __slots__ = ("_fields", "_work")

    def __init__(self, work: str, **fields: object) -> None:
        self._work = work
        self._fields = fields

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: TracebackType | None) -> bool:
        if not isinstance(error, Exception) or isinstance(error, InvariantBroken):
            return False
        if isinstance(error, ExceptionGroup) and error.subgroup(InvariantBroken) is not None:
            return False
        log.error("work_failed", work=self._work, **self._fields, exc_info=error)
        return True
