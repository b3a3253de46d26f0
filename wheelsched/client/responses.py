"""Reads an ordinary HTTP response's head without `http.client`'s e-mail parser, which takes half of a blocking request's CPU time."""

from __future__ import annotations

import http.client
import re
from typing import Any, Final, cast

# A complete head of a response that has a body, with at most 99 header lines of printable ASCII. `http.client` rejects more.
_match_head: Final = re.compile(rb"HTTP/1\.1 (?![23]04)([2-5]\d\d) ([ -~]*)\r\n((?:[\w-]+: [!-~][ -~]*\r\n){1,99})\r\n").match


class _Headers:
    """Finds a header in the lines of a head only when it is asked for. If a header is repeated, its first value counts."""

    __slots__ = ("_lines", "_lower")

    def __init__(self, lines: bytes) -> None:
        self._lines = "\n" + lines.decode()
        self._lower = self._lines.lower()

    def get(self, name: str, default: Any = None, /) -> Any:
        start = self._lower.find(label := f"\n{name.lower()}: ")
        return default if start < 0 else self._lines[start + len(label) : self._lines.index("\r", start)]


def read_whole(data: bytes) -> tuple[int, _Headers, bytes] | None:
    """Return the status, headers and body if `data` is exactly one ordinary response to a POST, and its connection stays open."""
    if head := _match_head(data):
        headers, body = _Headers(head[3]), data[head.end() :]
        if headers.get("content-length") == str(len(body)) and not (headers.get("transfer-encoding") or headers.get("connection")):
            return int(head[1]), headers, body
    return None


class Response(http.client.HTTPResponse):
    """A response whose `headers` may offer only `get`. Anything unusual is left to the base class, which is the specification."""

    _method: str | None

    def begin(self) -> None:
        if self._method != "HEAD" and (head := _match_head(self.fp.peek())):
            headers = _Headers(head[3])
            length = headers.get("content-length", "")
            if length.isdigit() and len(length) < 19 and not headers.get("transfer-encoding"):
                self.fp.read(head.end())
                self.version, self.status, self.reason = 11, int(head[1]), head[2].decode().strip()
                self.headers = cast(Any, headers)
                self.chunked, self.length = False, int(length)
                self.will_close = "close" in headers.get("connection", "").lower()
                return
        super().begin()
