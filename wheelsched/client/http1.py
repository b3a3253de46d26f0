"""HTTP/1.1 for both transports, without I/O. It writes a request, and reads the response with llhttp, through httptools."""

from __future__ import annotations

import re
import sys
from functools import lru_cache
from typing import Final
from urllib.parse import urlsplit

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from wheelsched import __version__
from wheelsched.client.transport import READ_METHODS, Exchanged, Request
from wheelsched.core.urls import NodeEndpoint

# The limit for a response's head, with any interim responses before it. It also applies to trailers, and to the framing of a chunk.
HEAD_BYTES_MAX: Final = 64 * 1024
# The limits for a body. A page of 1,000 jobs with the largest payloads and results needs the second, which applies if it has a length.
BODY_BYTES_MAX: Final = 256 * 1024 * 1024
ANNOUNCED_BODY_BYTES_MAX: Final = 640 * 1024 * 1024

_DEFAULT_HEADERS: Final = {
    "User-Agent": f"wheelsched-python/{__version__}",  # Some firewalls reject a request without one.
    "Accept": "application/json, application/problem+json",
    "Accept-Encoding": "identity",  # Bodies are small and the node is near, so compressing them costs more than sending them.
}
_FRAMING_HEADERS: Final = frozenset({"content-length", "transfer-encoding"})
_is_token: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII).fullmatch


class InvalidResponse(ConnectionError):
    """A response was cut off, or is not HTTP."""


class RequestWriter:
    """Writes the heads of requests to one address."""

    def __init__(self, address: NodeEndpoint) -> None:
        parts = urlsplit(address.url if address.data_dir is None else "http://localhost")
        self._authorization, self._prefix = address.authorization, parts.path
        self.is_tls = parts.scheme == "https"
        self.host = parts.hostname or ""
        self.port = parts.port or (443 if self.is_tls else 80)
        self._has_default_port = self.port == (443 if self.is_tls else 80)

    def head(self, request: Request) -> bytes:
        """Return the request's head. Raise ValueError if its method, target or headers would change the meaning of the message."""
        headers, target = request.headers, request.target
        if self._authorization is not None:
            headers = {**headers, "Authorization": self._authorization}
        if " " in target or not (target.isascii() and target.isprintable()):
            raise ValueError("the request's path contains a space or a character that is not visible ASCII; percent-encode it")
        if not "".join(headers.values()).isprintable():
            raise ValueError("a header of the request contains a control character, such as a line break; remove it")
        body = request.body
        length = "" if not body and request.method in READ_METHODS else f"Content-Length: {len(body or b'')}\r\n"
        template = _template(request.method, self.host, None if self._has_default_port else self.port, *headers)
        return (template % (self._prefix + target, *headers.values(), length)).encode()


@lru_cache(maxsize=256)
def _template(method: str, host: str, port: int | None, *names: str) -> str:
    """Return a head with a `%s` for the target, for the value of each header in `names`, and for the line with the body's length."""
    for token in (method, *names):
        if not _is_token(token):
            raise ValueError(f"{token!r} is not a valid HTTP method or header name")
    host = f"[{host.partition('%')[0]}]" if ":" in host else host.encode("idna").decode()
    given = {name.lower() for name in names}
    defaults = {"Host": host if port is None else f"{host}:{port}", **_DEFAULT_HEADERS}
    fixed = "".join(f"{name}: {value}\r\n" for name, value in defaults.items() if name.lower() not in given)
    # `%.0s` drops a value. A length from the caller could disagree with the body.
    lines = "".join("%.0s" if name.lower() in _FRAMING_HEADERS else f"{name.replace('%', '%%')}: %s\r\n" for name in names)
    return f"{method.replace('%', '%%')} %s HTTP/1.1\r\n{fixed.replace('%', '%%')}{lines}%s\r\n"


class _Headers:
    """A response's headers, which are decoded only on demand. If one is repeated, its last value counts."""

    __slots__ = ("_fields",)

    def __init__(self, fields: dict[bytes, bytes]) -> None:
        self._fields = fields

    def get(self, name: str, /) -> str | None:
        wanted = name.encode()
        if (value := self._fields.get(wanted)) is None:
            value = dict(zip(map(bytes.lower, self._fields), self._fields.values(), strict=True)).get(wanted.lower())
        return None if value is None else value.decode("latin-1").strip(" \t")


class ResponseReader:
    """Reads the responses of one connection, one at a time. After each, `stays_open` says whether another request may follow."""

    def __init__(self) -> None:
        self.stays_open = False
        self._fields: dict[bytes, bytes] = {}
        self._chunks: list[bytes] = []
        self._head: tuple[int, _Headers] | None = None
        self._response: Exchanged | None = None
        self._has_no_body = False
        self._room_bytes = HEAD_BYTES_MAX
        self._read_bytes = 0
        # The parser calls these two most often. As built-in methods, they run no Python code.
        self.on_header, self.on_body = self._fields.__setitem__, self._chunks.append
        self._parser = HttpResponseParser(self)

    def expect(self, method: str) -> None:
        """Prepare for the response to a request with this method."""
        self._head, self._has_no_body, self._room_bytes, self.stays_open = None, method == "HEAD", HEAD_BYTES_MAX, False
        self._read_bytes = 0

    def feed(self, data: bytes | memoryview) -> Exchanged | None:
        """Return the response if `data` completes it. Empty data is the end of the stream. Raise `InvalidResponse` for a broken one."""
        if not data:
            self._end_stream()
        self._read_bytes += len(data)
        if self._read_bytes > BODY_BYTES_MAX:
            self._require_announced_body()
        while self._response is None:
            if not self._room_bytes:
                raise InvalidResponse(f"the response has more than {HEAD_BYTES_MAX} bytes of headers")
            if not data:
                return None
            if len(data) <= self._room_bytes:
                piece, data = data, b""
            else:
                piece, data = memoryview(data)[: self._room_bytes], memoryview(data)[self._room_bytes :]
            self._room_bytes -= len(piece)
            chunk_count = len(self._chunks)
            self._parse(piece)
            if len(self._chunks) > chunk_count:
                self._room_bytes = HEAD_BYTES_MAX
        if data:
            self.stays_open = False
        response, self._response = self._response, None
        self._chunks.clear()
        return response

    def _require_announced_body(self) -> None:
        length = None if self._head is None else self._head[1].get("Content-Length")
        if length is None or int(length) > ANNOUNCED_BODY_BYTES_MAX:
            self._chunks.clear()  # The parser refers back to this reader, so only the garbage collector would free them.
            raise InvalidResponse(f"the response has more than {BODY_BYTES_MAX} bytes")

    def _parse(self, piece: bytes | memoryview) -> None:
        try:
            self._parser.feed_data(piece)
        except (HttpParserError, HttpParserUpgrade) as error:
            failure = error
        else:
            return
        # The callbacks raise nothing themselves. Python may run a signal handler in one, and the parser wraps that handler's exception.
        cause = failure.__context__
        if cause is not None and cause is not sys.exception() and not isinstance(cause, HttpParserError):
            raise cause
        self.stays_open = False
        if self._response is None:  # Otherwise, only what follows the response is invalid.
            reason = "it switches protocols" if isinstance(failure, HttpParserUpgrade) else failure
            raise InvalidResponse(f"the response is not valid HTTP: {reason}")

    def _end_stream(self) -> None:
        """Complete a response whose body lasts until the connection closes. Any other one has been cut off."""
        if self._head is None:
            raise InvalidResponse("the server closed the connection without a response")
        status, headers = self._head
        if any(headers.get(name) is not None for name in _FRAMING_HEADERS):
            raise InvalidResponse("the server closed the connection before the response was complete")
        self._response = status, headers, b"".join(self._chunks)

    def on_message_begin(self) -> None:
        self.stays_open = False  # A second response to one request must never be taken for the next request's.
        self._fields.clear()

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        if status >= 200 and self._head is None:
            self._head, self._room_bytes = (status, _Headers(self._fields.copy())), HEAD_BYTES_MAX
            if self._has_no_body:  # The parser cannot be told so, and would wait for one. The connection is therefore not used again.
                self._response = *self._head, b""

    def on_message_complete(self) -> None:
        if self._head is not None and self._response is None:
            self._response = *self._head, b"".join(self._chunks)
            self.stays_open = self._parser.should_keep_alive()
