"""Serves an in-memory node's HTTP API on a socket, with a low-level client that shows the exact responses.

`serving()` puts a `ServedNode` between the API and the real node. It records what the API asks of the node, and lets a test delay or fail
proposals (`before_propose`), reject new work (`admission`), or make the node report that it is not ready (`reasons`).
"""

from __future__ import annotations

import asyncio
import copy
import functools
import inspect
import json
import socket
import ssl
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest
import uvloop

from tests.harness.node import DirectNode
from wheelsched.api import HttpServer, serve
from wheelsched.core.errors import WheelschedError
from wheelsched.model.commands import AnyCommand, Reply
from wheelsched.model.rows import ClaimedJob
from wheelsched.node import Node
from wheelsched.node.status import node_status
from wheelsched.services.claims import ClaimService
from wheelsched.services.result_types import Readiness

NOW_MS = 1_800_000_000_000


def on_both_loops(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a test on asyncio's loop and on uvloop, whose transports report the end of a connection differently."""

    @functools.wraps(test)
    def run(*args: Any, loop_factory: Callable[[], asyncio.AbstractEventLoop], **kwargs: Any) -> None:
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            runner.run(test(*args, **kwargs))

    signature = inspect.signature(test)
    factory = inspect.Parameter("loop_factory", inspect.Parameter.KEYWORD_ONLY)
    run.__signature__ = signature.replace(parameters=[*signature.parameters.values(), factory])  # type: ignore[attr-defined]
    del run.__wrapped__
    factories = [pytest.param(asyncio.SelectorEventLoop, id="asyncio"), pytest.param(uvloop.new_event_loop, id="uvloop")]
    parametrized: Callable[..., None] = pytest.mark.parametrize("loop_factory", factories)(run)
    return parametrized


class ServedNode:
    """Wraps a test node, and passes on every attribute that is not defined here. `serving` opens and closes the node."""

    def __init__(self, settings: Mapping[str, Mapping[str, Any]] | None = None, *, virtual: bool = True) -> None:
        self.direct = DirectNode(start_ms=NOW_MS, settings=settings)
        self.clock_is_virtual = virtual
        self.admission: WheelschedError | None = None
        self.reasons: tuple[str, ...] = ()
        self.before_propose: Callable[[Sequence[AnyCommand]], Awaitable[None]] | None = None
        self.proposals = 0
        self.given_back: list[ClaimedJob] = []
        self.given_back_event = asyncio.Event()
        self.waiting = asyncio.Event()  # set when a claim starts to wait
        self.cancelled_claims = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self.direct.node, name)

    def check_admission(self, *, new_jobs: bool = True) -> None:
        if self.admission is not None:
            raise self.admission
        self.direct.node.check_admission(new_jobs=new_jobs)

    def readiness(self) -> Readiness:
        return Readiness(False, self.reasons) if self.reasons else self.direct.node.readiness()

    async def _on_propose(self, commands: Sequence[AnyCommand]) -> None:
        self.proposals += 1
        if self.before_propose is not None:
            await self.before_propose(commands)

    async def propose(self, command: AnyCommand) -> Reply:
        await self._on_propose([command])
        return await self.direct.node.propose(command)

    async def propose_many(self, commands: Sequence[AnyCommand]) -> list[Reply]:
        await self._on_propose(commands)
        return await self.direct.node.propose_many(commands)

    async def complete_many(self, completions: Any, **options: Any) -> list[Reply]:
        await self._on_propose(())
        return await self.direct.node.complete_many(completions, **options)

    @property
    def claims(self) -> ClaimService:
        """The node's claim service, changed to take its jobs through `self.claim`."""
        service = copy.copy(self.direct.node.claims)
        service.take = self.claim
        return service

    async def claim(self, *args: Any, **options: Any) -> list[ClaimedJob]:
        watching = asyncio.create_task(self._watch_waiters())
        try:
            return await self.direct.node.claim(*args, **options)
        except asyncio.CancelledError:
            self.cancelled_claims += 1
            self.given_back_event.set()
            raise
        finally:
            watching.cancel()

    async def _watch_waiters(self) -> None:
        while not node_status(self.direct.node)["waiters"]:  # noqa: ASYNC110  # the claim progresses on every loop iteration
            await asyncio.sleep(0)
        self.waiting.set()

    def give_back(self, jobs: Sequence[ClaimedJob]) -> None:
        self.given_back += jobs
        self.direct.node.give_back(jobs)
        self.given_back_event.set()


class Answer:
    """An HTTP response. The names in `headers` are in lower case."""

    def __init__(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.status, self.headers, self.body = status, headers, body

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def pointers(self) -> list[str]:
        return [fault["pointer"] for fault in self.json["errors"]]


class Wire:
    """A raw connection to the server."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    def request(self, method: str, path: str, body: bytes = b"", **headers: str) -> None:
        lines = [f"{method} {path} HTTP/1.1", "Host: test"]
        lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
        if body:
            lines.append(f"Content-Length: {len(body)}")
        self.send("\r\n".join(lines).encode() + b"\r\n\r\n" + body)

    async def answer(self, *, is_head: bool = False) -> Answer:
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        status_line, *lines = head.rstrip().split("\r\n")
        headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        status = int(status_line.split()[1])
        if status == 100:
            return Answer(status, headers, b"")
        size = 0 if is_head or status in (204, 304) else int(headers["content-length"])
        return Answer(status, headers, await self.reader.readexactly(size))

    async def end(self) -> bytes:
        """Return everything that arrives until the server closes the connection."""
        return await self.reader.read()

    def reset(self) -> None:
        """Close so that the other side sees a reset, not an end of file."""
        sock = self.writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.writer.transport.abort()

    def close(self) -> None:
        self.writer.close()


class Serving:
    """A running server and its node, with methods that send requests to it. `tls` is the client's TLS context, if it needs one."""

    def __init__(self, node: Any, server: HttpServer, tls: ssl.SSLContext | None = None) -> None:
        self.node, self.server, self.tls = node, server, tls
        self._wires: list[Wire] = []

    async def wire(self, tls: ssl.SSLContext | None = None) -> Wire:
        """Open a connection. `tls` overrides the default TLS context."""
        wire = Wire(*await asyncio.open_connection("127.0.0.1", self.server.port, limit=64 * 1024 * 1024, ssl=tls or self.tls))
        self._wires.append(wire)
        return wire

    async def call(self, method: str, path: str, body: Any = None, **headers: str) -> Answer:
        """Send a request on a new connection, and return the response. A `body` that is not bytes is sent as JSON."""
        wire = await self.wire()
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        wire.request(method, path, data, **({"Content_Type": "application/json"} | headers))
        answer = await wire.answer(is_head=method == "HEAD")
        wire.close()
        return answer

    async def create(self, **fields: Any) -> Any:
        answer = await self.call("POST", "/v1/jobs", {"queue": "mail"} | fields)
        assert answer.status == 201, answer.body
        return answer.json

    async def claim(self, queue: str = "mail", **fields: Any) -> Any:
        answer = await self.call("POST", f"/v1/queues/{queue}:claim", fields)
        assert answer.status == 200, answer.body
        return answer.json["jobs"]

    async def waiting_claim(self, *, tls: ssl.SSLContext | None = None, **fields: Any) -> Wire:
        """Send a long-polling claim, and return its connection once the claim is waiting."""
        wire = await self.wire(tls)
        body = json.dumps({"wait_s": 60, "max": 5} | fields).encode()
        self.node.waiting.clear()
        wire.request("POST", "/v1/queues/mail:claim", body, Content_Type="application/json")
        await self.node.waiting.wait()
        return wire

    async def end(self) -> None:
        for wire in self._wires:
            wire.close()
        await self.server.close()


@asynccontextmanager
async def serving(node: Any | None = None, *, tls: ssl.SSLContext | None = None) -> AsyncIterator[Serving]:
    """Serve `node`, or a new `ServedNode`, during the block. A `ServedNode` is opened here; any other node must be running already."""
    node = node or ServedNode()
    if isinstance(node, ServedNode):
        await node.direct.open()
    served = Serving(node, await serve(cast(Node, node), host="127.0.0.1", port=0), tls)
    try:
        async with asyncio.timeout(30):
            yield served
    finally:
        await served.end()
        if isinstance(node, ServedNode):
            await node.direct.close()
