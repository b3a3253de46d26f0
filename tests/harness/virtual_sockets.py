"""In-memory TCP for programs on one `VirtualLoop`, behind its `create_server` and `create_connection`.

Bytes arrive in order, on the loop's next iteration. A reader that pauses makes the writer wait, as a full buffer does. There is no TLS and
no packet loss; `world.Network` simulates an unreliable network. `Ports.drop` makes a port unreachable, and a server that listens in a
node's context receives nothing while that node is paused.
"""

from __future__ import annotations

import asyncio
import contextvars
import errno
from collections.abc import Callable
from typing import Any, Final, cast

PORT_FIRST: Final = 49_152
HIGH_WATER_BYTES: Final = 64 * 1024


class Listener:
    """A server that listens on a port."""

    def __init__(self, ports: Ports, factory: Callable[[], asyncio.BaseProtocol], port: int) -> None:
        self._ports = ports
        self.factory = factory
        self.port = port
        self.accepts = False
        self.context: contextvars.Context | None = None  # the context of the node that listens

    @property
    def sockets(self) -> tuple[Any, ...]:
        return (self,) if self._ports.listeners.get(self.port) is self else ()

    def getsockname(self) -> tuple[str, int]:
        return ("127.0.0.1", self.port)

    async def start_serving(self) -> None:
        self.accepts = True

    def is_serving(self) -> bool:
        return self.accepts

    def close(self) -> None:
        self.accepts = False
        if self._ports.listeners.get(self.port) is self:
            del self._ports.listeners[self.port]

    async def wait_closed(self) -> None:
        pass


class Ports:
    """The listening ports of one loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.listeners: dict[int, Listener] = {}
        self._next = PORT_FIRST
        self.dropped: dict[int, asyncio.Future[None]] = {}  # by port, done when its packets flow again

    def drop(self, port: int) -> None:
        """Drop every packet to and from a port: connecting hangs, and what is written arrives only after `restore`."""
        self.dropped.setdefault(port, self._loop.create_future())

    def restore(self) -> None:
        while self.dropped:
            self.dropped.popitem()[1].set_result(None)

    async def wait_reachable(self, port: int) -> None:
        if port in self.dropped:
            await asyncio.shield(self.dropped[port])

    def listen(self, factory: Callable[[], asyncio.BaseProtocol], port: int, *, accepts: bool) -> Listener:
        if not port:
            port = self._next = self._next + 1
        if port in self.listeners:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        listener = self.listeners[port] = Listener(self, factory, port)
        listener.accepts = accepts
        return listener

    def check(self, port: int) -> Listener:
        """Return the listener on a port, or raise `ConnectionRefusedError` if there is none."""
        listener = self.listeners.get(port)
        if listener is None or not listener.accepts:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        return listener

    def connect(self, factory: Callable[[], asyncio.BaseProtocol], port: int) -> tuple[Pipe, asyncio.BaseProtocol]:
        listener = self.check(port)
        own, other = factory(), listener.factory()
        near, far = Pipe(self._loop, own, port, self), Pipe(self._loop, other, port, self)
        if listener.context is not None:
            near.context, far.context = contextvars.copy_context(), listener.context
        near.other, far.other = far, near
        other.connection_made(far)
        own.connection_made(near)
        return near, own


class Pipe(asyncio.Transport):
    """One end of a connection."""

    other: Pipe
    context: contextvars.Context | None = None  # the context in which this end receives data; None uses the writer's

    def __init__(self, loop: asyncio.AbstractEventLoop, protocol: asyncio.BaseProtocol, port: int, ports: Ports) -> None:
        super().__init__({"peername": ("127.0.0.1", port), "sockname": ("127.0.0.1", port)})
        self._loop = loop
        self._protocol = protocol
        self._port, self._ports = port, ports
        self._out = bytearray()
        self._high = HIGH_WATER_BYTES
        self._is_moving = False
        self._is_reading = True
        self._is_blocked = False
        self._is_closing = False
        self._ends = False  # whether to close once the buffered data is delivered
        self._has_ended = False

    # Writing.

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._has_ended or self._ends:
            return
        self._out += data
        self._move_soon()
        if len(self._out) > self._high and not self._is_blocked:
            self._is_blocked = True
            self._protocol.pause_writing()

    def _move_soon(self) -> None:
        if not self._is_moving:
            self._is_moving = True
            self._at_other_end(self._move)

    def _at_other_end(self, call: Callable[[], None]) -> None:
        if (dropped := self._ports.dropped.get(self._port)) is not None:
            dropped.add_done_callback(lambda _: call(), context=self.other.context)
        else:
            self._loop.call_soon(call, context=self.other.context)

    def _move(self) -> None:
        self._is_moving = False
        other = self.other
        if self._has_ended or not other._is_reading:
            return
        data, self._out = bytes(self._out), bytearray()
        if data and not other._is_closing and not other._has_ended:
            cast(asyncio.Protocol, other._protocol).data_received(data)
        if self._is_blocked and not self._has_ended:
            self._is_blocked = False
            self._protocol.resume_writing()
        if self._ends and not self._out:
            self._end(None)

    def get_write_buffer_size(self) -> int:
        return len(self._out)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high = HIGH_WATER_BYTES if high is None else high

    # Reading.

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self.other._move_soon()

    def is_reading(self) -> bool:
        return self._is_reading

    # Closing.

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        """Close the connection after the buffered data has been delivered."""
        self._is_closing = self._ends = True
        if self.other.context is not None and not self._out:  # do not wait for the other node, which may be paused
            self._loop.call_soon(self._end, None)
        else:
            self._move_soon()

    def abort(self) -> None:
        """Close the connection now. Data already written still arrives if the other end is reading, as if the kernel had accepted it."""
        self._is_closing = True
        self._loop.call_soon(self._end, None)

    def _end(self, error: Exception | None) -> None:
        if self._has_ended:
            return
        self._has_ended = self._is_closing = True
        self._protocol.connection_lost(error)
        self._at_other_end(self.other._hear_end)

    def _hear_end(self) -> None:
        # The other end's data has been delivered by now, so the end of the stream comes after its last byte.
        if not self._has_ended:
            keeps_writing = cast(asyncio.Protocol, self._protocol).eof_received() and not self._is_closing
            if not keeps_writing:
                self._end(None)
