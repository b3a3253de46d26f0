"""Summarises a job's error in one line, and groups errors that differ only in numbers and ids."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Final

from wheelsched.core.celery_jobs import retry_reason
from wheelsched.core.error_line import error_line

_SUMMARY_LENGTH_MAX: Final = 200
_HEXADECIMAL: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}", re.IGNORECASE)
_NUMBER: Final = re.compile(r"[0-9]+(?:\.[0-9]+)?")
# An HTTP status, an exit status or a signal, in the words of callbacks, commands and the common HTTP clients.
_NAMED_CODE: Final = r"(?:(?:server|proxy) returned|HTTP(?: Error)?|status(?:[ _]code)?|(?:exit|error) code|signal)[\":= ]{1,3}[0-9]{1,3}"
# An HTTP error in a program's own words, such as "answered 401" or "503 Service Unavailable". In "returned 404 rows" it is a count.
_RESPONSE_CODE: Final = (
    r"(?:answered|responded|replied)(?: with)?(?: an?)? [45][0-9]{2}|returned [45][0-9]{2}(?! (?-i:[a-z])+s\b|[.,][0-9])"
)
_PHRASES: Final = "|".join(re.escape(status.phrase) for status in HTTPStatus if status >= HTTPStatus.BAD_REQUEST)
_CODE_WITH_PHRASE: Final = rf"[45][0-9]{{2}} (?-i:Client Error|Server Error|{_PHRASES})"
_CODE: Final = re.compile(rf"(\b(?:{_NAMED_CODE}|{_RESPONSE_CODE}|{_CODE_WITH_PHRASE})\b)", re.IGNORECASE)
_TYPE: Final = re.compile(r"[\w.#<>-]+:(?= )")


def error_summary(error: bytes) -> str:
    """Return the first line of a JSON-encoded error, truncated. An error object is rendered as `type: message`."""
    return error_line(error)[:_SUMMARY_LENGTH_MAX]


def retry_summary(result: bytes) -> str | None:
    """Return the first line of the reason why Celery retries the task of a job with this result, or None if it does not."""
    reason = retry_reason(result)
    return reason and reason.splitlines()[0][:_SUMMARY_LENGTH_MAX]


def cause_pattern(error: bytes) -> str:
    """Return the first line of an error with numbers and ids replaced by `#`, so that similar errors compare equal.

    The first code that names the cause, such as an HTTP status, is kept. The line is cut to its final length after the replacement.
    Numbers vary in length, so cutting first would end similar errors at different words.
    """
    parts = _CODE.split(error_line(error)[: 2 * _SUMMARY_LENGTH_MAX], maxsplit=1)
    parts[::2] = map(mask_ids, parts[::2])
    return "".join(parts)[:_SUMMARY_LENGTH_MAX]


def type_pattern(pattern: str) -> str:
    """Return the pattern that stands for every message with the same type and code as this `cause_pattern`."""
    kept = [found[0] for found in (_TYPE.match(pattern), _CODE.search(pattern)) if found]
    return " ".join([*kept, "…"])


def mask_ids(text: str) -> str:
    """Replace the numbers and hexadecimal ids in a text with `#`."""
    return _NUMBER.sub("#", _HEXADECIMAL.sub(lambda run: run[0] if run[0].isalpha() else "#", text))
