"""The rules for reporting an outcome: when it is done, and when it is sent again, alone or without its details. They are pure.

An outcome is sent even if its lease seems to have expired. A restarted node extends every lease, and so accepts it. If another worker
has the job by then, the token is rejected and nothing changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final

import msgspec
from msgspec.structs import replace

from wheelsched.client import CodecError, Completion
from wheelsched.client.lost_results import RESULT_REFUSED
from wheelsched.core.errors import CredentialInPayload, InvalidRequest, MethodNotAllowed, PayloadTooLarge, WheelschedError
from wheelsched.leasing.error_text import shortened
from wheelsched.leasing.lease import is_lost

# The request itself is at fault. A proxy's own 400, 404 or 405 is none of these.
_FINAL_ERRORS: Final = (InvalidRequest, PayloadTooLarge, CredentialInPayload, MethodNotAllowed, CodecError)


class Resend(Enum):
    """When to send a report again."""

    LATER = auto()  # The report itself is fine, as during an election or the rotation of a token.
    NOW = auto()  # The report has been changed.


class OutcomeReport(msgspec.Struct, gc=False):
    """An outcome on its way to the server. `failures` counts the tries that have failed."""

    completion: Completion
    submitted_s: float = 0.0
    failures: int = 0
    is_alone: bool = False
    is_reduced: bool = False


def is_temporary(response: object) -> bool:
    """Return whether a request for an attempt has failed, but may succeed if it is sent again unchanged."""
    return isinstance(response, WheelschedError) and not (is_lost(response) or isinstance(response, _FINAL_ERRORS))


def judge_report(report: OutcomeReport, response: object, batch: Sequence[object] = ()) -> Resend | None:
    """Prepare a report for its next try, or return None if `response` is final. `batch` has all the responses to the same request."""
    if not isinstance(response, WheelschedError) or is_lost(response):
        return None
    report.failures += 1
    if is_temporary(response):
        return Resend.LATER
    if len(batch) > 1 and all(other is response for other in batch):
        report.is_alone = True  # The whole request was rejected, and only separate ones can show which report was the cause.
    elif report.completion.log:
        report.completion = replace(report.completion, log=())  # A proxy may limit a request's size.
    elif not report.is_reduced:
        report.completion = _without_details(report.completion, f"the server rejected the outcome: {response.detail}")
        report.is_alone = report.is_reduced = True
    else:
        return None
    return Resend.NOW


def take_batch(reports: deque[OutcomeReport], count_max: int) -> list[OutcomeReport]:
    """Remove and return the first reports that may share a request."""
    batch = [reports.popleft()] if reports else []
    while reports and not batch[0].is_alone and len(batch) < count_max and not reports[0].is_alone:
        batch.append(reports.popleft())
    return batch


def without_result(token: str, reason: str) -> Completion:
    """Return a success whose result cannot be stored. A failure would invite a redrive, which would repeat the finished work."""
    return Completion(token, "succeeded", error={"type": RESULT_REFUSED, "message": shortened(reason)})


def _without_details(completion: Completion, reason: str) -> Completion:
    if completion.outcome == "succeeded":
        return without_result(completion.token, reason)
    return replace(completion, error={"type": "ErrorRefused", "message": shortened(reason)}, retry_after_s=None)
