"""The blocking transport. It uses only the standard library, so it needs no event loop or thread, and is quick to import."""

from __future__ import annotations

import http.client
import io
import os
import select
import selectors
import socket
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar
from urllib.parse import urlsplit

from wheelsched.client.responses import Response, read_whole
from wheelsched.client.transport import (
    PROBE,
    QUIET_S,
    TRY_S_MIN,
    Headers,
    Request,
    Silent,
    Transport,
    Unreachable,
    is_silence,
    reset_on_close,
    unanswered,
)
from wheelsched.core.errors import WheelschedError
from wheelsched.core.urls import NodeEndpoint

T = TypeVar("T")

# A request with any other header is left to `http.client`, which validates names and treats some specially.
_PLAIN_HEADERS: Final = frozenset(
    {"Accept", "Accept-Encoding", "Authorization", "Content-Type", "Idempotency-Key", "Wheelsched-Tenant", "traceparent"}
)
_PEEK_BYTES: Final = 65_536
# Setting a socket's timeout is a system call that gives up the GIL, so a smaller change than this is skipped.
_TIMEOUT_TOLERANCE_S: Final = 0.005


def finished(call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine without an event loop, and return its result. The coroutine must never suspend."""
    try:
        call.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    call.close()
    raise AssertionError("a blocking call waits for an event loop")


# The server may reject a request before it has all been sent. Its response says why.
_IGNORING_EARLY_REJECTION: Final = suppress(BrokenPipeError, ConnectionResetError)


class BlockingTransport(Transport):
    """Uses one connection for each request in progress, and keeps it for later requests. Any number of threads may share it."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._idle: dict[str, list[_Connection]] = {address.url: [] for address in self._addresses}
        self._busy: set[_Connection] = set()
        self._idle_of_thread = threading.local()
        self._pid = os.getpid()
        self._closed = False

    async def close(self) -> None:
        self._closed = True
        self.forget_inherited()
        for idle in self._idle_lists():
            while (connection := _take(idle)) is not None:
                connection.socket.close()
        for connection in list(self._busy):
            # This wakes the thread that is waiting for the response, which then closes the connection.
            with suppress(OSError):
                connection.socket.shutdown(socket.SHUT_RD)

    async def pause(self, wait_s: float) -> None:
        time.sleep(wait_s)  # noqa: ASYNC251  # There is no event loop to block.

    async def exchange(self, address: NodeEndpoint, request: Request) -> tuple[int, Headers, bytes]:
        return self._exchange(address, request, partial(self._is_silent, address) if self._has_fallback else None)

    def _is_silent(self, address: NodeEndpoint) -> bool:
        try:
            self._exchange(address, PROBE, None)
        except WheelschedError as error:
            return is_silence(error.__cause__)
        return False

    def _exchange(self, address: NodeEndpoint, request: Request, is_silent: Callable[[], bool] | None) -> tuple[int, Headers, bytes]:
        if self._closed:
            raise RuntimeError("the client is closed")
        headers = dict(request.headers)
        if address.authorization is not None:
            headers["Authorization"] = address.authorization
        self.forget_inherited()
        idle = self._idle_for(address.url)
        connection = self._connected(address, request, idle)
        self._busy.add(connection)
        is_reusable = False
        try:
            if request.is_claim:
                reset_on_close(connection.socket, on=True)
            response, stays_open = connection.exchange(request, headers, is_silent)
            if request.is_claim:
                reset_on_close(connection.socket, on=False)
            is_reusable = stays_open
        except (OSError, http.client.HTTPException) as error:
            if self._closed:
                raise RuntimeError("the client was closed during the call") from error
            raise unanswered(address, request, error) from error
        finally:
            self._busy.discard(connection)
            if is_reusable and not self._closed:
                idle.append(connection)
            else:
                connection.socket.close()
        return response

    def forget_inherited(self) -> None:
        """Drop the connections inherited through a fork. Using one, or shutting it down, would break the parent's requests."""
        if self._pid != os.getpid():
            inherited = [*self._busy, *(connection for idle in self._idle_lists() for connection in idle)]
            self._pid, self._idle, self._busy = os.getpid(), {url: [] for url in self._idle}, set()
            self._idle_of_thread = threading.local()
            for connection in inherited:
                connection.socket.close()  # This closes only this process's descriptor.

    def _idle_for(self, url: str) -> list[_Connection]:
        """Return the idle connections that this thread may use. If gevent has patched sockets but not threads, each has its own."""
        monkey = sys.modules.get("gevent.monkey")
        if monkey is None or not monkey.is_module_patched("socket") or monkey.is_module_patched("threading"):
            return self._idle[url]
        own: list[_Connection] = vars(self._idle_of_thread).setdefault(url, [])
        return own

    def _idle_lists(self) -> list[list[_Connection]]:
        return [*self._idle.values(), *vars(self._idle_of_thread).values()]

    def _connected(self, address: NodeEndpoint, request: Request, idle: list[_Connection]) -> _Connection:
        while (connection := _take(idle)) is not None:
            if connection.is_quiet():
                return connection
            connection.socket.close()
        parts = urlsplit(address.url)
        timeout_s = self._connect_s(request)
        made: http.client.HTTPConnection
        if parts.scheme == "https":
            made = http.client.HTTPSConnection(parts.hostname or "", parts.port, timeout=timeout_s, context=self._access.tls)
        else:
            made = http.client.HTTPConnection(parts.hostname or "", parts.port, timeout=timeout_s)
        try:
            made.connect()
        except (OSError, UnicodeError) as error:  # An invalid host name raises UnicodeError.
            made.close()
            reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
            raise Unreachable(f"cannot connect to {address.url}: {reason}") from error
        return _Connection(made, parts.path)


def _take(idle: list[_Connection]) -> _Connection | None:
    try:
        return idle.pop()
    except IndexError:  # Checking for an empty list first would race with other threads.
        return None


class _Connection:
    """An HTTP connection and its socket. `http.client` sends and receives through a `_WatchedSocket`."""

    def __init__(self, connected: http.client.HTTPConnection, path_prefix: str) -> None:
        self.http = connected
        self.http.response_class = Response
        self.socket: socket.socket = connected.sock
        self._path_prefix = path_prefix
        host = f"[{connected.host.partition('%')[0]}]" if ":" in connected.host else connected.host
        self._host = host if connected.port == connected.default_port else f"{host}:{connected.port}"

    def exchange(
        self, request: Request, headers: dict[str, str], is_silent: Callable[[], bool] | None
    ) -> tuple[tuple[int, Headers, bytes], bool]:
        """Return the response, and whether the connection stays open.

        An ordinary POST and its response bypass the objects and buffers of `http.client`, which is the specification for both.
        """
        watched, target = _WatchedSocket(self.socket, request, is_silent), self._path_prefix + request.target
        if (head := self._plain_head(request, target, headers)) is not None:
            watched.sendall(head + (request.body or b""))
        else:
            self.http.sock = watched
            self.http.request(request.method, target, request.body, headers)
        with _IGNORING_EARLY_REJECTION:
            watched.send_request()
        if head is None:
            response = self.http.getresponse()
        elif (whole := read_whole(watched.peek())) is not None:
            return whole, True
        else:
            response = Response(watched, method="POST")  # type: ignore[arg-type]
            response.begin()
        return (response.status, response.headers, response.read()), not response.will_close

    def _plain_head(self, request: Request, target: str, headers: dict[str, str]) -> bytes | None:
        if request.method != "POST" or not target or " " in target or not _PLAIN_HEADERS.issuperset(headers):
            return None
        lines = [f"POST {target} HTTP/1.1", f"Host: {self._host}", f"Content-Length: {len(request.body or b'')}"]
        try:
            lines += map(": ".join, headers.items())
        except TypeError:  # `http.client` also takes numbers and bytes.
            return None
        text = "".join(lines)
        return "\r\n".join([*lines, "\r\n"]).encode() if text.isascii() and text.isprintable() else None

    def is_quiet(self) -> bool:
        """Return whether this idle connection can be reused. If it is readable, the server has closed it."""
        # eventlet removes `poll`, and `select` cannot handle high descriptors. The default costs more system calls than either.
        if hasattr(select, "poll"):
            poller = select.poll()
            poller.register(self.socket, select.POLLIN)
            return not poller.poll(0)
        with selectors.DefaultSelector() as selector:
            selector.register(self.socket, selectors.EVENT_READ)
            return not selector.select(0)


class _WatchedSocket(io.RawIOBase):
    """The part of a socket that `http.client` uses. Closing it leaves the real socket open.

    A send or receive fails after the request's `timeout_s`, or at its `until_s`. Until then `is_silent()`, if given, is called after
    every `QUIET_S` without progress.
    """

    def __init__(self, real: socket.socket, request: Request, is_silent: Callable[[], bool] | None, peeked: bytes = b"") -> None:
        self._peeked = peeked
        self._real = real
        self._request = request
        self._is_silent = is_silent
        self._unsent = b""

    def sendall(self, data: bytes) -> None:
        """Keep `data` for `send_request`. `http.client` writes the head and the body separately, which would wake the server twice."""
        self._unsent += data

    def send_request(self) -> None:
        left, self._unsent = memoryview(self._unsent), b""
        while left:
            left = left[self._wait(self._real.send, left) :]

    def makefile(self, _mode: str) -> io.BufferedReader:
        # This needs a second instance, because `http.client` may close its socket before it has read the body.
        return io.BufferedReader(_WatchedSocket(self._real, self._request, self._is_silent, self._peeked))

    def peek(self) -> bytes:
        """Wait for the response's first bytes. The reader from `makefile` starts with them."""
        self._peeked = self._wait(self._real.recv, _PEEK_BYTES)
        return self._peeked

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if size := min(len(self._peeked), len(buffer)):
            buffer[:size], self._peeked = self._peeked[:size], self._peeked[size:]
            return size
        return self._wait(self._real.recv_into, buffer)

    def _wait(self, transfer: Callable[[Any], T], buffer: memoryview | int) -> T:
        now_s = time.monotonic()
        if (left_s := min(self._request.timeout_s, self._request.until_s + TRY_S_MIN - now_s)) <= 0:
            raise TimeoutError
        until_s = now_s + left_s
        # A probe is sent only if it can end before the request's own timeout does.
        while self._is_silent is not None and left_s > QUIET_S + PROBE.timeout_s:
            self._real.settimeout(QUIET_S)
            try:
                return transfer(buffer)
            except TimeoutError as error:
                if error.errno is not None:  # The kernel has dropped the connection.
                    raise
            if self._is_silent():
                raise Silent
            left_s = max(until_s - time.monotonic(), QUIET_S)
        if abs((self._real.gettimeout() or -1.0) - left_s) > _TIMEOUT_TOLERANCE_S:
            self._real.settimeout(left_s)
        return transfer(buffer)
