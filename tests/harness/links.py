"""Puts a TCP proxy in front of each node process, so that a test can cut or slow the traffic from one node to another.

The shared configuration file gives each node's proxy as its address, and the node itself listens on `node.peer_listen`. A proxy learns the
sender from the first frame, so each direction between two nodes has its own gate. A closed gate holds bytes back and delivers them when it
opens, like TCP's retransmissions, unless either end has closed the connection by then.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections import deque
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from wheelsched.cluster.transport.frames import FrameError, FrameKind, FrameReader, HandshakeHello, decode_body

READ_BYTES: Final = 256 * 1024
HELLO_BYTES_MAX: Final = 64 * 1024
PORTS: Final = (12_000, 32_000)
# These may belong to nodes that are stopped or have not started yet, which a probe cannot tell.
_recent_ports: Final[deque[int]] = deque(maxlen=1_000)


@dataclass(slots=True)
class Gate:
    """Controls one direction between two nodes. Each chunk of data waits until `opened` is set, and then for `delay_s`."""

    opened: asyncio.Event
    delay_s: float = 0.0

    async def wait_passed(self) -> None:
        await self.opened.wait()
        if self.delay_s:
            await asyncio.sleep(self.delay_s)
            await self.opened.wait()


@dataclass(slots=True)
class Links:
    """A cluster's proxies; see `run_links`. `ports` has the port of each node's proxy, and `targets` the port of the node itself."""

    ports: dict[str, int]
    targets: dict[str, int]
    _gates: dict[tuple[str, str], Gate] = field(default_factory=dict)
    _connections: set[asyncio.Task[None]] = field(default_factory=set)

    def cut(self, pairs: Iterable[tuple[str, str]]) -> None:
        """Hold back all traffic from the first node of each pair to the second."""
        for pair in pairs:
            self._gate(*pair).opened.clear()

    def slow(self, pairs: Iterable[tuple[str, str]], delay_s: float) -> None:
        for pair in pairs:
            self._gate(*pair).delay_s = delay_s

    def heal(self) -> None:
        """Undo every `cut` and `slow`."""
        for gate in self._gates.values():
            gate.delay_s = 0.0
            gate.opened.set()

    def _gate(self, source: str, target: str) -> Gate:
        gate = self._gates.get((source, target))
        if gate is None:
            gate = self._gates[source, target] = Gate(asyncio.Event())
            gate.opened.set()
        return gate

    async def _carry(self, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Relay one connection to `target` until it ends."""
        try:
            first, source = await _hello(reader)
            there, back = self._gate(source, target), self._gate(target, source)
            # A TCP handshake needs both directions to be open.
            await there.wait_passed()
            await back.wait_passed()
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.targets[target], limit=READ_BYTES)
        except (OSError, FrameError, EOFError):
            writer.transport.abort()
            return
        try:
            far_writer.write(first)
            await asyncio.gather(_pump(reader, far_writer, there), _pump(far_reader, writer, back))
        finally:
            writer.transport.abort()
            far_writer.transport.abort()

    def _on_call(self, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.ensure_future(self._carry(target, reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)


@asynccontextmanager
async def run_links(ports: Mapping[str, int], targets: Mapping[str, int]) -> AsyncIterator[Links]:
    """Run a proxy for every node during the block."""
    links = Links(dict(ports), dict(targets))
    servers = []
    try:
        for name, port in ports.items():

            def on_call(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, name: str = name) -> None:
                links._on_call(name, reader, writer)

            servers.append(await asyncio.start_server(on_call, "127.0.0.1", port, limit=READ_BYTES))
        yield links
    finally:
        for server in servers:
            server.close()
        for task in links._connections:
            task.cancel()
        await asyncio.gather(*links._connections, return_exceptions=True)


async def _hello(reader: asyncio.StreamReader) -> tuple[bytes, str]:
    """Read the handshake frame, and return all bytes read so far and the sender's name."""
    frames, read = FrameReader(HELLO_BYTES_MAX), b""
    while data := await reader.read(READ_BYTES):
        read += data
        for kind, _, body in frames.feed(data):
            if kind != FrameKind.HELLO:
                raise FrameError(f"the first frame is of kind {kind}")
            return read, decode_body(FrameKind.HELLO, body, HandshakeHello).name
    raise EOFError


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, gate: Gate) -> None:
    with suppress(OSError):
        while data := await reader.read(READ_BYTES):
            await gate.wait_passed()
            writer.write(data)
            await writer.drain()
    # Closing the connection must pass through the gate too.
    await gate.wait_passed()
    with suppress(OSError):
        writer.close()


def free_ports(count: int) -> list[int]:
    """Return unused loopback ports. They are below the ephemeral range, so no outgoing connection takes the port of a stopped node."""
    return [free_port_range(1) for _ in range(count)]


def free_port_range(count: int) -> int:
    """Return the first of `count` consecutive loopback ports that nobody listens on, and that no recent call has returned."""
    while True:
        first = random.SystemRandom().randrange(PORTS[0], PORTS[1] - count)
        ports = range(first, first + count)
        if not any(port in _recent_ports for port in ports):
            with suppress(OSError):
                for port in ports:
                    with socket.socket() as probe:
                        probe.bind(("127.0.0.1", port))
                _recent_ports.extend(ports)
                return first
