"""Render errors as problem details (RFC 9457). Every error response is built here, and `from_problem` parses one back."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import msgspec
from msgspec import UNSET, UnsetType

from wheelsched.core.errors import BY_CODE, PROBLEM_EXTENSIONS, InvalidRequest, MethodNotAllowed, QuotaExceeded, WheelschedError
from wheelsched.core.errors import from_problem as from_problem

Fault = dict[str, str]

TYPE_PREFIX = "urn:wheelsched:problem:"
RETRY_AFTER_S_DEFAULT = 1


class FaultInfo(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, gc=False):
    pointer: str
    detail: str


class Problem(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, gc=False):
    """Problem details, RFC 9457."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    errors: list[FaultInfo] | UnsetType = UNSET
    quota: str | UnsetType = UNSET
    required_format: int | UnsetType = UNSET
    requires_tls: bool | UnsetType = UNSET
    job_id: str | UnsetType = UNSET
    same_queue: bool | UnsetType = UNSET
    same_task: bool | UnsetType = UNSET
    expired: bool | UnsetType = UNSET
    request_id: str


def problem_of(error: WheelschedError, request_id: str) -> Problem:
    """Return the response body for an error.

    Its `errors` field is set only if specific request fields are invalid. Its `quota` field is set only if a quota was exceeded.
    """
    faults = [FaultInfo(pointer=_printable(fault["pointer"]), detail=_printable(fault["detail"])) for fault in error.errors]
    return Problem(
        type=TYPE_PREFIX + error.code,
        title=error.title,
        status=error.status,
        detail=_printable(error.detail),
        code=error.code,
        errors=faults or UNSET,
        quota=error.quota if isinstance(error, QuotaExceeded) and error.quota else UNSET,
        request_id=request_id,
        **{name: value for name in PROBLEM_EXTENSIONS if (value := getattr(error, name, None)) is not None},
    )


def _printable(text: str) -> str:
    """Escape lone surrogates. A message may quote the client's input, and failing to encode it would turn a 400 into a 500."""
    return text if text.isascii() else text.encode("utf-8", "backslashreplace").decode()


def headers(error: WheelschedError) -> tuple[bytes, ...]:
    """Return the header lines for an error: Retry-After if waiting helps, WWW-Authenticate for a 401, and Allow for a 405."""
    lines = []
    if error.retry_after_s is not None or error.status == 503:
        wait_s = RETRY_AFTER_S_DEFAULT if error.retry_after_s is None else max(1, math.ceil(error.retry_after_s))
        lines.append(b"Retry-After: %d\r\n" % wait_s)
    if error.status == 401:
        lines.append(b"WWW-Authenticate: Bearer\r\n")
    if isinstance(error, MethodNotAllowed):
        lines.append(b"Allow: %b\r\n" % ", ".join(error.allowed).encode())
    return tuple(lines)


def invalid(pointer: str, detail: str) -> InvalidRequest:
    """Return an `InvalidRequest` for one field. `pointer` is a JSON pointer into the body, or `?name` for a query parameter."""
    return InvalidRequest(detail, errors=({"pointer": pointer, "detail": detail},))


@contextmanager
def inside(pointer: str, words: str = "") -> Iterator[None]:
    """Make API errors raised in the `with` block refer to a nested part of the request, such as one item of a batch.

    `pointer` is the JSON pointer of that part, and is put before each of the error's field pointers. `words` is put before its message.
    """
    try:
        yield
    except WheelschedError as error:
        error.errors = tuple({**fault, "pointer": pointer + fault["pointer"]} for fault in error.errors)
        error.detail = words + error.detail
        raise


def refuse(faults: Sequence[Fault]) -> InvalidRequest:
    """Combine all validation errors of a request into one `InvalidRequest`."""
    assert faults
    more = len(faults) - 1
    tail = f" (and {more} more)" if more else ""
    return InvalidRequest(faults[0]["detail"] + tail, errors=faults)


class RejectableReply(Protocol):
    """A reply to a command that may have been rejected. If it was, `refusal` holds the error code and `detail` the message."""

    @property
    def refusal(self) -> str: ...

    @property
    def detail(self) -> str: ...


def refusal(reply: RejectableReply) -> WheelschedError:
    """Return the API error to raise for a command that was rejected, based on the error code and message in its `reply`."""
    if pointer := getattr(reply, "pointer", ""):
        return invalid(pointer, reply.detail)
    return BY_CODE.get(reply.refusal, WheelschedError)(reply.detail or reply.refusal)
