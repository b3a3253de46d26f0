"""Decode JSON that contains lone surrogates ("halves" of a pair), such as the `"\\ud83d"` of `JSON.stringify("😀".slice(0, 1))`.

RFC 8259 (section 8.2) allows them, but msgspec rejects them even inside a value that it only skips, so one such payload would fail its
whole batch or page. To keep the value byte for byte, the backslash of each lone surrogate is hidden during decoding and then restored in
the `Raw` values. None of this runs until msgspec has rejected a body.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final, TypeVar

from msgspec import Raw, Struct
from msgspec.structs import force_setattr

T = TypeVar("T")

# This byte never occurs in UTF-8. msgspec validates only the strings that it decodes, not those that it skips, so a lone surrogate outside
# a `Raw` is still rejected.
_HIDDEN: Final = b"\xff"
_PAIR_OF_BACKSLASHES: Final = b"\xfe\xfe"
_HIGH: Final = rb"\\u[dD][89abAB][0-9a-fA-F]{2}"
_LOW: Final = rb"\\u[dD][c-fC-F][0-9a-fA-F]{2}"
# Matches a high surrogate without a low one, or the reverse. The pattern starts with two literal characters, so the search quickly skips
# the most common escapes (newlines and quotes): 32 MiB of them take 0.2 s instead of 1.2 s.
_HALF: Final = re.compile(rb"\\u(?:(?=[dD][89abAB][0-9a-fA-F]{2}(?!%b))|(?=[dD][c-fC-F][0-9a-fA-F]{2})(?<!%b\\u))" % (_LOW, _HIGH))


def hide_halves(body: bytes) -> bytes:
    """Disguise the lone surrogates (unpaired halves of UTF-16 pairs) in the JSON `body`, so that msgspec does not reject it.

    The backslash of each such escape is replaced by a marker byte, so the length is unchanged. This takes linear time, and runs no Python
    code per match.
    """
    if b"\\\\" not in body:
        return _HALF.sub(_HIDDEN + b"u", body)
    # Mask escaped backslashes first, because what follows one is plain text and not an escape.
    return _HALF.sub(_HIDDEN + b"u", body.replace(b"\\\\", _PAIR_OF_BACKSLASHES)).replace(_PAIR_OF_BACKSLASHES, b"\\\\")


def decode_with_halves(decode: Callable[[bytes], T], body: bytes) -> T:
    """Decode the UTF-8 JSON `body` with a msgspec `decode` function, tolerating lone surrogates inside `Raw` values.

    A lone surrogate is an unpaired half of a UTF-16 pair, which msgspec would otherwise reject. Errors from `decode` propagate.
    """
    return _unhide(decode(hide_halves(body)))  # type: ignore[no-any-return]


def _unhide(value: Any) -> Any:
    """Restore the lone surrogate escapes that `hide_halves` disguised, in every `msgspec.Raw` within the decoded `value`.

    Structs are changed in place, even frozen ones. That is safe because they were just decoded, so no other code has seen them.
    """
    if isinstance(value, Raw):
        text = bytes(value)
        return Raw(text.replace(_HIDDEN, b"\\")) if _HIDDEN in text else value
    if isinstance(value, list | tuple):
        return type(value)(map(_unhide, value))
    if isinstance(value, dict):
        return {name: _unhide(item) for name, item in value.items()}
    if isinstance(value, Struct):
        for name in value.__struct_fields__:
            force_setattr(value, name, _unhide(getattr(value, name)))
    return value
