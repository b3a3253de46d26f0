"""Shortens an error to the size that a node stores. Messages give way before frames, and each cut is marked."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from wheelsched.client.encoding import encode_json
from wheelsched.core.limits import ERROR_BYTES_MAX

MARK: Final = "…"
_MESSAGE_LENGTH_MAX: Final = 1_000
# This leaves room for the frames even if the message's characters are wide or have to be escaped.
_MESSAGE_BYTES_MAX: Final = ERROR_BYTES_MAX // 2
# The text between two runs of frames keeps at least this much: the start of a message, and the sentence that links two exceptions.
_BETWEEN_FRAMES_MIN: Final = 300
# A run of frames with their source lines. In an exception group, each line begins with a bar.
_FRAMES: Final = re.compile(r'^( *\| |)  File ".*\n(?:\1  (?:  |File ").*\n)*', re.MULTILINE)


def fit_error(kind: str, message: str, traceback: str) -> dict[str, str]:
    """Return an error's `type`, `message` and `traceback`, in at most 4 KiB of JSON."""
    error = {"type": shortened(kind, 200), "message": shortened(message)}
    room = ERROR_BYTES_MAX - len(encode_json(error | {"traceback": ""}))
    return error | {"traceback": fit_traceback(traceback, room)}


def shortened(text: str, length_max: int = _MESSAGE_LENGTH_MAX) -> str:
    """Return the start of a message."""
    return _shrink(_valid(text[: length_max + 1]), _cut_end, length_max, 1, _MESSAGE_BYTES_MAX)


def fit_traceback(text: str, bytes_max: int) -> str:
    """Return a traceback that takes at most `bytes_max` in a JSON string. If its frames do not fit, the last ones stay."""
    text = _shrink(_valid(text), _cut_between_frames, bytes_max, _BETWEEN_FRAMES_MIN, bytes_max)
    return _shrink(text, _cut_start, bytes_max, 1, bytes_max)


def _shrink(text: str, cut: Callable[[str, int], str], length: int, length_min: int, bytes_max: int) -> str:
    """Cut `text` to ever smaller lengths, until it fits or `length_min` is reached."""
    while len(encode_json(text := cut(text, length))) - 2 > bytes_max and length > length_min:
        length = max(length_min, length * 7 // 8)
    return text


def _cut_end(text: str, length: int) -> str:
    return text if len(text) <= length else text[: length - 1] + MARK


def _cut_start(text: str, length: int) -> str:
    return text if len(text) <= length else MARK + text[len(text) - length + 1 :]


def _cut_middle(text: str, length: int) -> str:
    return text if len(text) <= length else text[: length // 2] + MARK + text[len(text) - (length - 1) // 2 :]


def _cut_between_frames(text: str, length: int) -> str:
    parts: list[str] = []
    position = 0
    for frames in _FRAMES.finditer(text):
        parts += (_cut_middle(text[position : frames.start()], length), frames[0])
        position = frames.end()
    return "".join(parts) + _cut_middle(text[position:], length)


def _valid(text: str) -> str:
    """Escape lone surrogates, which are not UTF-8. File names and bytes end up in messages."""
    return text.encode("utf-8", "backslashreplace").decode()
