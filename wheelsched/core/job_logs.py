"""The bounded log of one attempt. Workers and nodes trim it by the same rule, so a worker never holds more than a node would keep."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final, Generic, Protocol, TypeVar

import msgspec

from wheelsched.core.limits import LOG_BYTES_MAX, LOG_LINE_OVERHEAD_BYTES, LOG_MESSAGE_BYTES_MAX

_HEAD_BYTES_MAX: Final = LOG_BYTES_MAX // 2
_CUT: Final = " […] "
_CUT_HALF_BYTES: Final = (LOG_MESSAGE_BYTES_MAX - len(_CUT.encode())) // 2


class NumberedLine(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One line of a log, as it is stored. `number` counts the attempt's lines from 1, so a gap shows where lines were dropped."""

    number: int
    at_ms: int
    level: str
    message: str

    @property
    def size_bytes(self) -> int:
        """How much the line counts towards the limits on a log."""
        return LOG_LINE_OVERHEAD_BYTES + (len(self.message) if self.message.isascii() else len(self.message.encode()))


class _Sized(Protocol):
    @property
    def size_bytes(self) -> int: ...


_Line = TypeVar("_Line", bound=_Sized)


class BoundedLog(Generic[_Line]):
    """Keeps the first and the last lines, or chunks of lines, that are added, up to `LOG_BYTES_MAX` in all. They must be added in order."""

    __slots__ = ("_head", "_tail", "size_bytes")

    def __init__(self, lines: Iterable[_Line] = ()) -> None:
        self._head: list[_Line] = []
        self._tail: deque[_Line] = deque()
        self.size_bytes = 0
        for line in lines:
            self.add(line)

    def add(self, line: _Line) -> None:
        self.size_bytes += line.size_bytes
        if not self._tail and self.size_bytes <= _HEAD_BYTES_MAX:
            self._head.append(line)
            return
        self._tail.append(line)
        while self.size_bytes > LOG_BYTES_MAX:
            self.size_bytes -= self._tail.popleft().size_bytes

    def lines(self) -> list[_Line]:
        return [*self._head, *self._tail]


def fitted(message: str) -> str:
    """Return a message as valid Unicode of at most 8 KiB. A longer one loses its middle, because a traceback ends with its cause."""
    if len(message) > 2 * LOG_MESSAGE_BYTES_MAX:
        message = message[:LOG_MESSAGE_BYTES_MAX] + message[-LOG_MESSAGE_BYTES_MAX:]
    encoded = message.encode(errors="backslashreplace")
    if len(encoded) <= LOG_MESSAGE_BYTES_MAX:
        return encoded.decode()
    return encoded[:_CUT_HALF_BYTES].decode(errors="ignore") + _CUT + encoded[-_CUT_HALF_BYTES:].decode(errors="ignore")
