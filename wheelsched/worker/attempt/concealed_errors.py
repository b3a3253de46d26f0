"""What a worker with a codec reports of an error: its type and frames. A node stores errors as plain text, and messages quote data."""

from __future__ import annotations

import traceback
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from wheelsched.client import Completion
from wheelsched.client.lost_results import RESULT_REFUSED
from wheelsched.leasing.error_text import fit_error
from wheelsched.worker import outcomes
from wheelsched.worker.outcomes import Fatal, NotHandled, Retry, WorkerProcessDied

WITHHELD: Final = "the message is only in the worker's log, because the application has a codec"
# The types that the worker itself gives to errors. Any other `type` in a handler's `Fatal` or `Retry` may be data.
_OWN_TYPES: Final = ("CheckpointNotSaved", "InvalidPayload", "TimedOut", "worker_lost", RESULT_REFUSED)
# Their messages have nothing but names and exit codes.
_WITHOUT_DATA: Final = (NotHandled, WorkerProcessDied)
_CHAINED_MAX: Final = 10
# The stand-in for an exception of a pool process has no frames, and brings its description in this attribute.
DESCRIPTION_ATTRIBUTE: Final = "_wheelsched_without_data"


def concealed(end: Completion, error: BaseException | None) -> Completion:
    """Return `end` with an error that has none of the job's data. `error` is what the handler raised, if anything."""
    if end.error is None or end.error == {"type": "Snooze"}:
        return end
    described = {"type": "Error", "message": WITHHELD} if error is None else describe_without_data(error)
    if isinstance(end.error, Mapping) and end.error.get("type") in _OWN_TYPES:
        described = {**described, "type": end.error["type"]}
    return replace(end, error=described)


def describe_without_data(error: BaseException) -> dict[str, str]:
    """Return the fields of `outcomes.describe`, without the text of any exception."""
    if (known := vars(error).get(DESCRIPTION_ATTRIBUTE)) is not None:
        return dict(known)
    error = outcomes.deciding_error(error)
    if isinstance(error, Fatal | Retry) and error.__cause__ is not None:
        error = error.__cause__
    message = str(error) if isinstance(error, _WITHOUT_DATA) else WITHHELD
    return fit_error(outcomes.type_name(error), message, "".join(_format_frames(error)))


def _format_frames(error: BaseException) -> list[str]:
    """Return a traceback of `error` and of the errors in it or behind it, in which each has only its type."""
    chain = [error]
    for each in chain:
        behind = each.__cause__ or (None if each.__suppress_context__ else each.__context__)
        for other in (*(each.exceptions if isinstance(each, BaseExceptionGroup) else ()), behind):
            if other is not None and len(chain) < _CHAINED_MAX and not any(other is seen for seen in chain):
                chain.append(other)
    lines = []
    for each in reversed(chain):
        stack = outcomes.own_frames(traceback.extract_tb(each.__traceback__, limit=-outcomes.TRACEBACK_FRAMES_MAX - 1))
        lines += ["Traceback (most recent call last):\n", *stack.format(), f"{outcomes.type_name(each)}\n"]
    return lines
