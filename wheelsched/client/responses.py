"""Reads an ordinary HTTP response's head without `http.client`'s e-mail parser, which takes half of a blocking request's CPU time."""

from __future__ import annotations

import http.client
import re
from typing import Any, Final, cast

# A complete head of a response that has a body, with at most 99 header lines of printable ASCII. `http.client` rejects more.
_match_head: Final = re.compile(rb"HTTP/1\.1 (?![23]04)([2-5]\d\d) ([ -~]*)\r\n((?:[\w-]+: [!-~][ -~]*\r\n){1,99})\r\n").match


class _Headers(dict[str, str]):
    """Header values by their names in lower case."""

    def get(self, name: str, default: Any = None, /) -> Any:
        return super().get(name.lower(), default)


class Response(http.client.HTTPResponse):
    """A response whose `headers` may offer only `get`. Anything unusual is left to the base class, which is the specification."""

    _method: str | None

    def begin(self) -> None:
        if self._method != "HEAD" and (head := _match_head(self.fp.peek())):
            # If a header is repeated, its first value counts.
            fields = (line.partition(": ") for line in reversed(head[3].decode().splitlines()))
            headers = _Headers({name.lower(): value for name, _, value in fields})
            length = headers.get("content-length", "")
            if length.isdigit() and len(length) < 19 and "transfer-encoding" not in headers:
                self.fp.read(head.end())
                self.version, self.status, self.reason = 11, int(head[1]), head[2].decode().strip()
                self.headers = cast(Any, headers)
                self.chunked, self.length = False, int(length)
                self.will_close = "close" in headers.get("connection", "").lower()
                return
        super().begin()
