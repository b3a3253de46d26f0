"""The rules for reporting an outcome."""

from __future__ import annotations

from collections import deque

import pytest

from wheelsched.client import Completed, Completion, LogLine
from wheelsched.core import errors
from wheelsched.leasing.report import OutcomeReport, Resend, judge_report, take_batch

RECORDED = Completed(job_id="j", status="SUCCEEDED")
SUCCESS = Completion("t", "succeeded", result=1)


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (RECORDED, None),
        (errors.StaleLease("x"), None),
        (errors.NotFound("x"), None),
        (errors.WheelschedError("a proxy's 500"), Resend.LATER),
        (errors.Unauthenticated("x"), Resend.LATER),
        (errors.Forbidden("x"), Resend.LATER),
        (errors.Unavailable("x"), Resend.LATER),
        (errors.OutcomeUnknown("x"), Resend.LATER),
    ],
)
@pytest.mark.parametrize("batch_size", [1, 2])
def test_a_valid_report_is_resent_unchanged_until_its_response_is_final(response: object, expected: Resend | None, batch_size: int) -> None:
    report = OutcomeReport(SUCCESS)
    assert [judge_report(report, response, [response] * batch_size) for _ in range(5)] == [expected] * 5
    assert (report.completion, report.is_alone) == (SUCCESS, False)


@pytest.mark.parametrize("error", [errors.InvalidRequest("why"), errors.PayloadTooLarge("why")])
@pytest.mark.parametrize(
    ("outcome", "details", "kind"),
    [("succeeded", {"result": 1}, "ResultRefused"), ("retryable_failure", {"error": "e", "retry_after_s": 1}, "ErrorRefused")],
)
def test_a_rejected_report_goes_alone_then_without_its_log_then_without_details(error, outcome, details, kind) -> None:
    whole = Completion("t", outcome, log=[LogLine(message="line")], **details)
    bare = Completion("t", outcome, error={"type": kind, "message": "the server rejected the outcome: why"})
    report = OutcomeReport(whole)
    steps = [(judge_report(report, error, [error] * size), report.completion) for size in (2, 1, 1, 1)]
    assert steps == [(Resend.NOW, whole), (Resend.NOW, Completion("t", outcome, **details)), (Resend.NOW, bare), (None, bare)]
    assert report.is_alone


def test_a_report_that_was_rejected_as_an_item_loses_its_details_at_once() -> None:
    report, error = OutcomeReport(SUCCESS), errors.PayloadTooLarge("x")
    assert (judge_report(report, error, [RECORDED, error]), report.completion.result) == (Resend.NOW, None)


@pytest.mark.parametrize("expected", ["abc de", "A bc", "ab C D e"])
def test_batches_keep_their_order_and_size_and_leave_rejected_reports_alone(expected: str) -> None:
    reports = deque(OutcomeReport(Completion(token, "succeeded"), is_alone=token.isupper()) for token in expected.replace(" ", ""))
    batches = iter(lambda: take_batch(reports, 3), [])
    assert ["".join(report.completion.token for report in batch) for batch in batches] == expected.split()
