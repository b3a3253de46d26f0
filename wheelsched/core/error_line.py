"""Shows a job's error in one line, in the same way for the server, the SDK and the command line."""

from __future__ import annotations

import re
from typing import Final

import msgspec

_LINE: Final = re.compile(r"[^\r\n]*")


def error_line(error: bytes) -> str:
    """Return the first line of a JSON-encoded error. An error object is rendered as `type: message`."""
    try:
        value = msgspec.json.decode(error)
    except (msgspec.DecodeError, UnicodeError):  # no error, a lone surrogate, or a number too large for a float
        value = None
    if isinstance(value, dict):
        value = ": ".join(str(value[name]) for name in ("type", "message") if value.get(name)) or None
    text = value if isinstance(value, str) else error.decode(errors="replace")
    return next(_LINE.finditer(text.lstrip()))[0].rstrip()


def whole_error_text(error: bytes) -> str:
    """Return the string that `error_contains` searches: the error itself if it is a string, or else its JSON."""
    try:
        value = msgspec.json.decode(error)
    except msgspec.DecodeError:
        value = None
    if value is None:
        return error.decode()
    # Encode an object again, so that escapes in the stored JSON cannot hide a match.
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()
