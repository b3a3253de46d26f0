"""Gives the connections between nodes on a `VirtualLoop` a delay, and lets a test cut those between any two nodes."""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, cast

from tests.harness.virtual_loop import OWNER, VirtualLoop
from tests.harness.virtual_sockets import Pipe


class VirtualLinks:
    """Replaces the loop's `create_connection`. It identifies nodes by `OWNER`, so each node must listen in its own context.

    `delay_s(sender, receiver)` gives the delay of each write. Data always arrives in order.
    """

    def __init__(self, loop: VirtualLoop, delay_s: Callable[[int, int], float]) -> None:
        self.loop = loop
        self.delay_s = delay_s
        self.cuts: set[frozenset[int]] = set()
        self._ends: list[_End] = []
        loop.create_connection = self._connect  # type: ignore[method-assign, assignment]

    def cut(self, some: Iterable[int], others: Iterable[int]) -> None:
        """Drop all packets between two sets of nodes. Connecting hangs, and what is written arrives only after `heal`, as with TCP."""
        others = list(others)
        self.cuts |= {frozenset((one, other)) for one in some for other in others}

    def heal(self) -> None:
        self.cuts.clear()
        self._ends = [end for end in self._ends if end.in_flight or not end.is_closing()]
        for end in self._ends:
            end.send_next()

    async def _connect(self, factory: Any, _host: Any = None, port: Any = None, **_options: Any) -> tuple[Pipe, asyncio.BaseProtocol]:
        await asyncio.sleep(0)
        while True:
            listener = self.loop.ports.check(port)
            assert listener.context is not None
            here, there = OWNER.get(), listener.context[OWNER]
            if frozenset((here, there)) not in self.cuts:
                break
            await asyncio.sleep(1)  # TCP repeats its SYN
        own, other = factory(), listener.factory()
        near, far = _End(self, own, port, here, contextvars.copy_context()), _End(self, other, port, there, listener.context)
        near.other, far.other = far, near
        self._ends += (near, far)
        listener.context.copy().run(other.connection_made, far)
        own.connection_made(near)
        return near, own


class _End(Pipe):
    """One end of a connection. `in_flight` holds what it has written, with the time of arrival; None is the end of the stream."""

    other: _End

    def __init__(self, links: VirtualLinks, protocol: asyncio.BaseProtocol, port: int, node: int, context: contextvars.Context) -> None:
        super().__init__(links.loop, protocol, port, links.loop.ports)
        self._links = links
        self.node = node
        self.context = context
        self.in_flight: deque[tuple[float, bytes | None]] = deque()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._is_closing:
            self._send(bytes(data))

    def _send(self, data: bytes | None) -> None:
        self.in_flight.append((self._loop.time() + self._links.delay_s(self.node, self.other.node), data))
        self.send_next()

    def send_next(self) -> None:
        if self.in_flight and not self._is_moving:
            self._is_moving = True
            self._loop.call_at(self.in_flight[0][0], self._arrive, context=self.other.context)

    def _arrive(self) -> None:
        self._is_moving, other = False, self.other
        if frozenset((self.node, other.node)) in self._links.cuts or not (other._is_reading or other._is_closing):
            return
        _, data = self.in_flight.popleft()
        if data is None:
            other.close()
        elif not other._is_closing:
            cast(asyncio.Protocol, other._protocol).data_received(data)
        self.send_next()

    def resume_reading(self) -> None:
        self._is_reading = True
        self.other.send_next()

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._send(None)
            self._loop.call_soon(self._protocol.connection_lost, None, context=self.context)

    abort = close
