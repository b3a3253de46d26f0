"""How a request takes a connection, uses it and gives it back. Both transports share this, and add only their I/O."""

from __future__ import annotations

import math
import socket
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable
from typing import Any, Final, Generic, TypeVar

from wheelsched.client import stand_in
from wheelsched.client.http1 import RequestWriter, ResponseReader
from wheelsched.client.transport import Exchanged, Request, Transport, Unreachable, reason_of, unanswered
from wheelsched.core.data_dirs import describe_connect_error
from wheelsched.core.urls import NodeEndpoint

# A load balancer or firewall may drop a quiet connection without notice, and a request on it would wait for its whole timeout.
IDLE_S_MAX: Final = 15.0
# A body up to this size is sent in one write with its head, which wakes the server once. A larger one is not copied.
WRITE_BYTES_MAX: Final = 256 * 1024


# What a transport passes to its connections to limit a try, besides the request itself.
L = TypeVar("L")


class Connection(ABC, Generic[L]):
    """Carries one request at a time."""

    socket: socket.socket

    def __init__(self) -> None:
        self.reader = ResponseReader()
        self.is_claim = False
        self.idle_since_s = math.inf  # It is infinite while a request has the connection.

    @abstractmethod
    def exchange(self, head: bytes, request: Request, limit: L) -> Awaitable[Exchanged]:
        """Send the request and return its response. Raise OSError if none arrives in time."""

    @abstractmethod
    def is_quiet(self) -> bool:
        """Return whether the server has neither closed this idle connection nor sent anything on it."""

    @abstractmethod
    def close(self) -> None:
        """Close the socket at once, without waiting for an orderly TLS shutdown."""


C = TypeVar("C", bound=Connection[Any])


class ConnectionPool(Transport, Generic[C, L]):
    """A transport that uses one connection for each request in progress, and keeps it for later requests. Threads may share it."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._writers = {address.url: RequestWriter(address) for address in self._addresses}
        self._busy: set[C] = set()
        self._closed = False
        self._keeps_idle = True

    @abstractmethod
    def _now_s(self) -> float:
        """Read the monotonic clock that measures idleness."""

    @abstractmethod
    async def _connect(self, address: NodeEndpoint, request: Request, limit: L) -> C:
        """Open a connection. Raise OSError if that fails."""

    async def _send(self, address: NodeEndpoint, request: Request, idle: deque[C], limit: L) -> Exchanged:
        """Make one try, on a connection from `idle` or on a new one."""
        head = self._writers[address.url].head(request)
        if (connection := _take_usable(idle, self._now_s())) is None:
            try:
                connection = await self._connect_when_up(address, request, limit)
            except (OSError, UnicodeError) as error:  # An invalid host name raises UnicodeError.
                if address.data_dir is not None:
                    raise Unreachable(describe_connect_error(address.data_dir, error)) from error
                raise Unreachable(f"cannot connect to {address.url}: {reason_of(error, self._connect_s(request))}") from error
        connection.is_claim, connection.idle_since_s, is_reusable = request.is_claim, math.inf, False
        self._busy.add(connection)
        try:
            if self._closed:
                raise RuntimeError("the client is closed")
            if request.before_sending is not None:
                request.before_sending()
            connection.reader.expect(request.method)
            response = await connection.exchange(head, request, limit)
            is_reusable = connection.reader.stays_open
        except OSError as error:
            raise self._no_response(address, request, error) from error
        finally:
            self._busy.discard(connection)
            if is_reusable and self._keeps_idle and not self._closed:
                connection.idle_since_s = self._now_s()
                idle.append(connection)
            else:
                connection.close()
        return response

    async def _connect_when_up(self, address: NodeEndpoint, request: Request, limit: L) -> C:
        """Open a connection. Wait, within the request's timeout, for a data directory's node that is on its way."""
        until_s = min(time.monotonic() + request.timeout_s, request.until_s)
        pauses_left = request.timeout_s / stand_in.POLL_S  # An application's tests may have frozen the clock.
        while True:
            try:
                return await self._connect(address, request, limit)
            except (FileNotFoundError, ConnectionRefusedError):
                if address.data_dir is None or self._closed or not self._expect_node(address.data_dir):
                    raise
                if pauses_left < 1 or time.monotonic() + stand_in.POLL_S >= until_s:
                    raise
            pauses_left -= 1
            await self.pause(stand_in.POLL_S)

    def _expect_node(self, data_dir: str) -> bool:
        return stand_in.expect_node(data_dir)

    def _no_response(self, address: NodeEndpoint, request: Request, error: OSError) -> Exception:
        """Return the exception for a request that failed after it had a connection."""
        return unanswered(address, request, error)


def _take_usable(idle: deque[C], now_s: float) -> C | None:
    """Remove and return the most recently used connection that can carry a request. Close those that have been idle for too long."""
    cutoff_s = now_s - IDLE_S_MAX
    try:
        while idle[0].idle_since_s <= cutoff_s:
            idle.popleft().close()
        while not (connection := idle.pop()).is_quiet():
            connection.close()
    except IndexError:  # Checking for an empty pool first would race with other threads.
        return None
    return connection


def close_all(idle: deque[C]) -> None:
    """Close and remove the idle connections."""
    try:
        while True:
            idle.pop().close()
    except IndexError:
        return
