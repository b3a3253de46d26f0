"""Summarises a job's error in one line, and groups errors that differ only in numbers and ids."""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache
from typing import Final

from wheelsched.core.error_line import error_line

_SUMMARY_LENGTH_MAX: Final = 200
_HEXADECIMAL: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}", re.IGNORECASE)
_NUMBER: Final = re.compile(r"[0-9]+(?:\.[0-9]+)?")


def error_summary(error: bytes) -> str:
    """Return the first line of a JSON-encoded error, truncated. An error object is rendered as `type: message`."""
    return error_line(error)[:_SUMMARY_LENGTH_MAX]


def error_pattern(error: bytes) -> str:
    """Return the first line of an error with numbers and ids replaced by `#`, so that similar errors compare equal.

    The line is cut to its final length after the replacement. Numbers vary in length, so cutting first would end similar errors at
    different words.
    """
    line = _HEXADECIMAL.sub(lambda run: run[0] if run[0].isalpha() else "#", error_line(error)[: 2 * _SUMMARY_LENGTH_MAX])
    return _NUMBER.sub("#", line)[:_SUMMARY_LENGTH_MAX]


@lru_cache(maxsize=1_024)
def error_group(queue: str, task: str, pattern: str) -> str:
    """Return the id of a group of dead letters. Jobs without a task have the same id in every release."""
    source = f"{queue} {task!a}" if task else queue
    return hashlib.blake2b(f"{source}\0{pattern}".encode(), digest_size=8).hexdigest()
