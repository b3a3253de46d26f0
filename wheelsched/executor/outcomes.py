"""Map an HTTP response, or the lack of one, to the attempt's outcome and to its effect on the target's circuit breaker. No I/O."""

from __future__ import annotations

import codecs
import math
from collections.abc import Collection, Sequence
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Any, Final, Literal, TypeAlias

import msgspec
from msgspec.structs import asdict

from wheelsched.client import Completion
from wheelsched.core.limits import BACKOFF_S_MAX, CALLBACK_BODY_KEPT_BYTES_MAX, ERROR_BYTES_MAX
from wheelsched.core.schemas.executor import Endpoint

# A response is read to its end, because closing the connection would stop the handler. A longer one than this fails the attempt.
BODY_BYTES_MAX: Final = 64 * 1024 * 1024
KEPT_BYTES_MAX: Final = CALLBACK_BODY_KEPT_BYTES_MAX

Trouble: TypeAlias = Literal[
    "timeout",
    "connection",
    "tls",
    "dns",
    "invalid-answer",
    "address-refused",
    "secret-missing",
    "blob-unavailable",
    "internal",
    "aborted",
    "token",
]

_BUSY: Final = frozenset({408, 425, 429})
# A proxy returns these if it has no server to forward the request to.
_UNAVAILABLE: Final = (502, 503)
# A proxy also returns 502 if the handler crashes. One that takes longer than this is taken to mean that the handler ran.
QUICK_502_S: Final = 1.0
# These say nothing about the receiver, so its breaker does not count them.
_NOT_THE_RECEIVER: Final = ("address-refused", "secret-missing", "blob-unavailable", "internal", "aborted")


class CallbackHttpResponse(msgspec.Struct, frozen=True):
    """A receiver's response. `body` is only its start if it exceeds `KEPT_BYTES_MAX`, and `retry_after` has every Retry-After header.

    `hint` is a likely cause of a rejection, for the job's error. `is_retryable` means that this cause lies with the node and may pass.
    """

    status: int
    body: bytes = b""
    content_type: str | None = None
    location: str | None = None
    retry_after: Sequence[str] = ()
    hint: str = ""
    is_retryable: bool = False


class CallbackTransportFailure(msgspec.Struct, frozen=True):
    """The reason why a request got no complete response. `status` is set if the status line arrived but the rest did not.

    `is_unsent` means that the request cannot have reached the handler.
    """

    trouble: Trouble
    message: str
    status: int | None = None
    is_unsent: bool = False

    @property
    def text(self) -> str:
        """The message as valid Unicode. It may quote bytes from a receiver or proxy that are not UTF-8."""
        return self.message.encode(errors="replace").decode()


INTERNAL_ERROR: Final = CallbackTransportFailure("internal", "the executor failed unexpectedly; see the node's log for the reason")


class CallbackOutcomeReport(Completion, frozen=True):
    """The outcome of a callback attempt, as the executor reports it to the node.

    `endpoint` says what the attempt showed about the target's health, for its circuit breaker. If it is None, the breaker ignores the
    attempt.
    """

    http_status: int | None = None
    endpoint: Endpoint | None = None
    has_timed_out: bool = False
    sent_at_s: float | None = None

    def body(self) -> dict[str, Any]:
        """Return the report's fields as a dict of plain values, to be encoded as JSON for the node.

        This overrides the base class, which encodes each value separately. That would take a tenth of a callback's CPU time.
        """
        fields = {name: value for name, value in asdict(self).items() if value is not None}
        fields.pop("log", None)  # a callback has no log
        if fields.pop("has_timed_out"):
            fields["outcome"] = "timed_out"  # only the executor may report this outcome
        return fields


def end_of(
    token: str,
    response: CallbackHttpResponse | CallbackTransportFailure,
    *,
    retry_on: Collection[int],
    now_s: float,
    jitter: float,
    took_s: float = 0.0,
    count_every_response: bool = False,
) -> CallbackOutcomeReport:
    """Decide from the HTTP response, or the lack of one, whether a callback succeeded, may be retried or failed for good.

    `token` is the attempt's lease token, which goes into the returned report.
    `retry_on` lists additional 4xx statuses to retry.
    `now_s` is the Unix time, needed if Retry-After holds a date.
    `jitter` is a random number from 0 to 1, which lengthens a Retry-After delay by up to 10%.
    `took_s` is the time from sending the request to the response, and `count_every_response` is the queue's setting.
    """
    if isinstance(response, CallbackTransportFailure):
        return _no_response_report(token, response)
    status = response.status
    if 200 <= status < 300:
        result = {"http_status": status, "content_type": response.content_type, "body": _text(response.body)}
        return CallbackOutcomeReport(token, "succeeded", result=result, http_status=status, endpoint="success")
    if 300 <= status < 400:
        leads = f" (redirect to {response.location})" if response.location else ""
        error = _error(
            "redirect", f"the server returned {status}{leads}; redirects are not followed, so use the final URL as the target", response
        )
        return CallbackOutcomeReport(token, "fatal_failure", error=error, http_status=status, endpoint="alive")
    error = _error("http-status", f"the server returned {status}{response.hint and '; '}{response.hint}", response)
    if status in _BUSY or status >= 500 or response.retry_after:
        asked_s = requested_wait_s(response, now_s=now_s)
        # Never retry earlier than requested. Jitter keeps jobs that were throttled together from returning together.
        retry_after_s = None if asked_s is None else min(asked_s * (1 + jitter / 10), BACKOFF_S_MAX)
        return CallbackOutcomeReport(
            token,
            "retryable_failure",
            error=error,
            retry_after_s=retry_after_s,
            http_status=status,
            endpoint=_kind_of_failure(response, took_s, count_every_response),
        )
    outcome: Final = "retryable_failure" if status in retry_on or response.is_retryable else "fatal_failure"
    return CallbackOutcomeReport(token, outcome, error=error, http_status=status, endpoint="alive")


def _kind_of_failure(response: CallbackHttpResponse, took_s: float, count_every_response: bool) -> Endpoint:
    """Classify a response that is retried. Only "unavailable" spares a probe its attempt."""
    if response.status == 502 and took_s > QUICK_502_S and not response.retry_after:
        return "failure"
    if response.status in _UNAVAILABLE:
        return "busy" if response.retry_after or count_every_response else "unavailable"
    return "busy" if response.status < 500 else "failure"


def _no_response_report(token: str, response: CallbackTransportFailure) -> CallbackOutcomeReport:
    error = _error(response.trouble, response.text, response)
    endpoint: Endpoint | None = None if response.trouble in _NOT_THE_RECEIVER else "unavailable" if response.is_unsent else "failure"
    # A missing secret may be added later, but a forbidden address will stay forbidden.
    outcome: Final = "fatal_failure" if response.trouble == "address-refused" else "retryable_failure"
    has_timed_out = response.trouble == "timeout"
    return CallbackOutcomeReport(token, outcome, error=error, http_status=response.status, endpoint=endpoint, has_timed_out=has_timed_out)


def requested_wait_s(response: CallbackHttpResponse, *, now_s: float) -> int | None:
    """Return the seconds that an error response asks the sender to wait, if any."""
    return retry_after(response.retry_after, now_s=now_s) if response.status >= 400 else None


def retry_after(values: Sequence[str], *, now_s: float) -> int | None:
    """Return the delay in seconds from a single Retry-After header (RFC 9110, section 10.2.3).

    Return None unless there is exactly one header, and it holds a positive integer or a date in the future.
    """
    if len(values) != 1:
        return None
    text = values[0].strip()
    if text.isascii() and text.isdigit():
        # Truncate, because `int` rejects strings with thousands of digits.
        return min(int(text[:20]), BACKOFF_S_MAX) or None
    if not text[:1].isalpha():
        return None
    try:
        at = parsedate_to_datetime(text)
    except (ValueError, TypeError, IndexError, OverflowError):
        return None
    wait_s = math.ceil((at if at.tzinfo else at.replace(tzinfo=UTC)).timestamp() - now_s)
    return wait_s if wait_s > 0 else None


def _text(body: bytes) -> str:
    """Decode the first `KEPT_BYTES_MAX` bytes as UTF-8. Invalid bytes become U+FFFD, and a character split by the limit is dropped."""
    is_cut = len(body) > KEPT_BYTES_MAX
    return codecs.getincrementaldecoder("utf-8")("replace").decode(body[:KEPT_BYTES_MAX], final=not is_cut)


def _error(kind: str, message: str, response: CallbackHttpResponse | CallbackTransportFailure) -> dict[str, Any]:
    """Build a job's error with `type`, `message`, `http_status` if known, and as much of the response `body` as fits."""
    error: dict[str, Any] = {"type": kind, "message": message[:1_000]}
    if response.status is not None:
        error["http_status"] = response.status
    if isinstance(response, CallbackHttpResponse) and response.body:
        _add_body(error, _text(response.body))
    return error


def _add_body(error: dict[str, Any], text: str) -> None:
    capacity = ERROR_BYTES_MAX - len(msgspec.json.encode(error | {"body": ""}))
    while text and (over := len(msgspec.json.encode(text)) - 2 - capacity) > 0:
        # A character takes at most six bytes in JSON, so about this many certainly have to go.
        text = text[: -(over // 6 + 1)]
    error["body"] = text


def record_rewrite(report: CallbackOutcomeReport, origin: str) -> None:
    """Add to a report's result or error the origin to which the queue's rules sent the request."""
    details = report.error or report.result
    assert isinstance(details, dict)
    details["rewritten_to"] = origin
    if report.error and "body" in details:
        _add_body(details, details["body"])
