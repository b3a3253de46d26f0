"""Summarises a job's error in one line, and groups errors that differ only in numbers and ids."""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache
from typing import Final

import msgspec

_SUMMARY_LENGTH_MAX: Final = 200
_LINE: Final = re.compile(r"[^\r\n]*")
_HEXADECIMAL: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}", re.IGNORECASE)
_NUMBER: Final = re.compile(r"[0-9]+(?:\.[0-9]+)?")


def error_summary(error: bytes) -> str:
    """Return the first line of a JSON-encoded error, truncated. An error object is rendered as `type: message`."""
    return _first_line(error)[:_SUMMARY_LENGTH_MAX]


def error_pattern(error: bytes) -> str:
    """Return the first line of an error with numbers and ids replaced by `#`, so that similar errors compare equal.

    The line is cut to its final length after the replacement. Numbers vary in length, so cutting first would end similar errors at
    different words.
    """
    line = _HEXADECIMAL.sub(lambda run: run[0] if run[0].isalpha() else "#", _first_line(error)[: 2 * _SUMMARY_LENGTH_MAX])
    return _NUMBER.sub("#", line)[:_SUMMARY_LENGTH_MAX]


@lru_cache(maxsize=1_024)
def error_group(queue: str, pattern: str) -> str:
    return hashlib.blake2b(f"{queue}\0{pattern}".encode(), digest_size=8).hexdigest()


def _first_line(error: bytes) -> str:
    try:
        value = msgspec.json.decode(error)
    except (msgspec.DecodeError, UnicodeError):  # no error, a lone surrogate, or a number too large for a float
        value = None
    if isinstance(value, dict):
        value = ": ".join(str(value[name]) for name in ("type", "message") if value.get(name)) or None
    text = value if isinstance(value, str) else error.decode(errors="replace")
    return next(_LINE.finditer(text.lstrip()))[0].rstrip()
