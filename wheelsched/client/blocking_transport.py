"""The blocking transport. It needs no event loop or thread, and is quick to import."""

from __future__ import annotations

import os
import select
import selectors
import socket
import sys
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from wheelsched.client.connecting import connect
from wheelsched.client.connection_pool import WRITE_BYTES_MAX, Connection, ConnectionPool, close_all
from wheelsched.client.node_socket import connect_to_data_dir
from wheelsched.client.transport import PROBE, QUIET_S, TRY_S_MIN, Exchanged, Request, Silent, is_silence
from wheelsched.core.errors import WheelschedError
from wheelsched.core.urls import NodeEndpoint

T = TypeVar("T")
# Probes a node and returns whether it is silent. A request has none if there is no other node to try.
_Probe = Callable[[], bool] | None

_READ_BYTES: Final = 65_536
# Setting a socket's timeout is a system call that gives up the GIL, so a change by less than this share is skipped.
_TIMEOUT_TOLERANCE: Final = 0.005


def finished(call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine without an event loop, and return its result. The coroutine must never suspend."""
    try:
        call.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    call.close()
    raise AssertionError("a blocking call waits for an event loop")


class _Connection(Connection[_Probe]):
    """A blocking socket."""

    def __init__(self, connected: socket.socket) -> None:
        super().__init__()
        self.socket = connected

    def close(self) -> None:
        self.socket.close()

    def is_quiet(self) -> bool:
        # eventlet removes `poll`, and `select` cannot handle high descriptors. The default costs more system calls than either.
        if hasattr(select, "poll"):
            poller = select.poll()
            poller.register(self.socket, select.POLLIN)
            return not poller.poll(0)
        with selectors.DefaultSelector() as selector:
            selector.register(self.socket, selectors.EVENT_READ)
            return not selector.select(0)

    async def exchange(self, head: bytes, request: Request, is_silent: _Probe) -> Exchanged:
        body, is_sent = request.body or b"", True
        try:
            for part in (head + body,) if len(body) <= WRITE_BYTES_MAX else (head, body):
                unsent = memoryview(part)
                while unsent:
                    unsent = unsent[self._wait(self.socket.send, unsent[:WRITE_BYTES_MAX], request, is_silent) :]
        except TimeoutError:
            raise
        except OSError:
            is_sent = False  # The server may reject a request before it has all been sent. Its response says why.
        while (response := self.reader.feed(self._wait(self.socket.recv, _READ_BYTES, request, is_silent))) is None:
            pass
        self.reader.stays_open &= is_sent
        return response

    def _wait(self, transfer: Callable[[Any], T], buffer: memoryview | int, request: Request, is_silent: _Probe) -> T:
        """Send or receive. Fail after the request's `timeout_s` or at its `until_s`, and probe after every `QUIET_S` without progress."""
        now_s = time.monotonic()
        if (left_s := request.until_s + TRY_S_MIN - now_s) <= 0:
            raise TimeoutError
        if request.timeout_s < left_s:
            left_s = request.timeout_s
        until_s = now_s + left_s
        # A probe is sent only if it can end before the request's own timeout does.
        while is_silent is not None and left_s > QUIET_S + PROBE.timeout_s:
            if self.socket.gettimeout() != QUIET_S:
                self.socket.settimeout(QUIET_S)
            try:
                return transfer(buffer)
            except TimeoutError as error:
                if error.errno is not None:  # The kernel has dropped the connection.
                    raise
            if is_silent():
                raise Silent
            left_s = max(until_s - time.monotonic(), QUIET_S)
        if abs((self.socket.gettimeout() or -1.0) - left_s) > _TIMEOUT_TOLERANCE * (1 + left_s):
            self.socket.settimeout(left_s)
        return transfer(buffer)


class BlockingTransport(ConnectionPool[_Connection, _Probe]):
    """Its coroutines never suspend, so `finished` runs them. Any number of threads may share it, and it survives a fork."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._idle: dict[str, deque[_Connection]] = defaultdict(deque)
        self._idle_of_thread = threading.local()
        self._pid = os.getpid()

    async def close(self) -> None:
        self._closed = True
        self.forget_inherited()
        for idle in self._idle_pools():
            close_all(idle)
        for connection in list(self._busy):
            # This wakes the thread that is waiting for the response, which then closes the connection.
            with suppress(OSError):
                connection.socket.shutdown(socket.SHUT_RD)

    async def pause(self, wait_s: float) -> None:
        time.sleep(wait_s)  # noqa: ASYNC251  # There is no event loop to block.

    async def exchange(self, address: NodeEndpoint, request: Request) -> Exchanged:
        if self._closed:
            raise RuntimeError("the client is closed")
        self.forget_inherited()
        is_silent = partial(self._is_silent, address) if self._has_fallback else None
        return await self._send(address, request, self._idle_for(address.url), is_silent)

    def _now_s(self) -> float:
        return time.monotonic()

    def _is_silent(self, address: NodeEndpoint) -> bool:
        try:
            finished(self._send(address, PROBE, self._idle_for(address.url), None))
        except WheelschedError as error:
            return is_silence(error.__cause__)
        return False

    def _no_response(self, address: NodeEndpoint, request: Request, error: OSError) -> Exception:
        return RuntimeError("the client was closed during the call") if self._closed else super()._no_response(address, request, error)

    def forget_inherited(self) -> None:
        """Drop the connections inherited through a fork. Using one, or shutting it down, would break the parent's requests."""
        if self._pid != os.getpid():
            inherited = [*self._busy, *(connection for idle in self._idle_pools() for connection in idle)]
            self._pid, self._idle, self._busy = os.getpid(), defaultdict(deque), set()
            self._idle_of_thread = threading.local()
            for connection in inherited:
                connection.close()  # This closes only this process's descriptor.

    def _idle_for(self, url: str) -> deque[_Connection]:
        """Return the idle connections that this thread may use. If gevent has patched sockets but not threads, each has its own."""
        monkey = sys.modules.get("gevent.monkey")
        if monkey is None or not monkey.is_module_patched("socket") or monkey.is_module_patched("threading"):
            return self._idle[url]
        own: deque[_Connection] = vars(self._idle_of_thread).setdefault(url, deque())
        return own

    def _idle_pools(self) -> list[deque[_Connection]]:
        return [*self._idle.values(), *vars(self._idle_of_thread).values()]

    async def _connect(self, address: NodeEndpoint, request: Request, _is_silent: _Probe) -> _Connection:
        if address.data_dir is not None:
            return _Connection(connect_to_data_dir(address.data_dir, self._connect_s(request)))
        writer = self._writers[address.url]
        connected = connect(writer.host, writer.port, self._connect_s(request))
        try:
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if writer.is_tls:
                connected = self._access.tls.wrap_socket(connected, server_hostname=writer.host.rstrip("."))
        except BaseException:
            connected.close()
            raise
        return _Connection(connected)
