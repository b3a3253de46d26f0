"""A receiver of callbacks that answers with any bytes, and a node as its executor sees it; both in the loop of the test."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import msgspec
from aiohttp import web

from wheelsched.core.schemas.callbacks import StoredCallbackTarget
from wheelsched.core.schemas.executor import ClaimedCallback
from wheelsched.core.schemas.jobs import SecretHeader

SECRET = "whsec_c2VjcmV0IG9mIHRoZSBob3N0"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Type: text/plain\r\n\r\nok"


@dataclass(frozen=True)
class Received:
    method: str
    path: str
    headers: dict[str, str]
    body: bytes


# What is done with the connection after a request; bytes are written as they are.
Reply = bytes | Callable[[asyncio.StreamWriter], Awaitable[None]]


@dataclass
class Receiver:
    """`replies` are given in turn, the last one for good."""

    replies: list[Reply] = field(default_factory=lambda: [OK])
    tls: ssl.SSLContext | None = None
    host: str = "127.0.0.1"
    received: list[Received] = field(default_factory=list)
    connections: int = 0

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, self.host, 0, ssl=self.tls)
        self.port = self._server.sockets[0].getsockname()[1]
        self._open: set[asyncio.Task[None]] = set()
        return self

    async def __aexit__(self, *_error: object) -> None:
        self._server.close()
        for task in self._open:
            task.cancel()

    @property
    def url(self) -> str:
        return f"http{'s' if self.tls else ''}://{self.host}:{self.port}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        task = asyncio.current_task()
        assert task is not None
        self._open.add(task)
        try:
            while (request := await _read(reader)) is not None:
                self.received.append(request)
                reply = self.replies.pop(0) if len(self.replies) > 1 else self.replies[0]
                if isinstance(reply, bytes):
                    writer.write(reply)
                    await writer.drain()
                else:
                    await reply(writer)
        except (ConnectionError, asyncio.CancelledError):
            pass
        finally:
            self._open.discard(task)
            with suppress(RuntimeError):
                writer.close()


async def _read(reader: asyncio.StreamReader) -> Received | None:
    try:
        head = await reader.readuntil(b"\r\n\r\n")
    except asyncio.IncompleteReadError:
        return None
    first, *lines = head.decode().strip().split("\r\n")
    method, path, _ = first.split(" ")
    headers = dict(line.split(": ", 1) for line in lines)
    return Received(method, path, headers, await reader.readexactly(int(headers.get("Content-Length", "0"))))


def answer(status: int, body: bytes = b"", **headers: str) -> bytes:
    """`Retry_After="5"` is a header."""
    lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {status} Said\r\nContent-Length: {len(body)}\r\n{lines}\r\n".encode() + body


def a_callback(url: str = "http://127.0.0.1:1/", **changes: Any) -> ClaimedCallback:
    """A claimed callback; members of its target by their names."""
    members = {name: changes.pop(name) for name in ("method", "headers", "retry_on", "body") if name in changes}
    number = changes.pop("number", 1)
    values: dict[str, Any] = {
        "tenant": "default",
        "job_id": f"job_{number:032x}",
        "queue": "calls",
        "attempt": 1,
        "max_attempts": 6,
        "lease_token": f"att_{number:056x}",
        "lease_expires_at": "2099-01-01T00:00:45Z",
        "idempotency_key": f"job_{number:032x}@2026-01-03T04:05:06.250Z",
        "fencing_token": 7,
        "fire_at": "2026-01-03T04:05:06.250Z",
        "timeout_s": 10.0,
        "signing_secrets": (SECRET,),
        "payload": msgspec.Raw(b'{"to": "ada"}'),
    }
    return ClaimedCallback(**values | changes, target=StoredCallbackTarget(url, **members))


def secret(name: str) -> SecretHeader:
    return SecretHeader(secret=name)


class FakeNode:
    """The node's end of the Unix socket, in tests only: it hands out `due`, and keeps what it is told. `changed` notifies of each."""

    def __init__(self, folder: Path) -> None:
        self.socket = str(folder / "node.sock")
        self.due: list[ClaimedCallback] = []
        self.claims: list[dict[str, Any]] = []
        self.ends: dict[str, dict[str, Any]] = {}
        self.released: list[str] = []
        self.beats: list[str] = []
        self.stale: set[str] = set()
        self.cancelled: set[str] = set()
        self.unavailable = 0
        self.batches: dict[int, object] = {}
        self.batch_reports: dict[int, dict[str, Any]] = {}
        self.changed = asyncio.Condition()

    async def __aenter__(self) -> Self:
        app = web.Application()
        app.add_routes(
            [
                web.post("/v1/claims", self._claim),
                web.post("/v1/attempts:heartbeat", self._heartbeat),
                web.post("/v1/attempts:complete", self._complete),
                web.post("/v1/attempts/{token}", self._release),
                web.post("/v1/batches:take", self._take_batches),
                web.post("/v1/batches:report", self._report_batch),
            ]
        )
        self._runner = web.AppRunner(app, shutdown_timeout=0)
        await self._runner.setup()
        await web.UnixSite(self._runner, self.socket).start()
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self._runner.cleanup()

    async def give(self, *jobs: ClaimedCallback) -> None:
        async with self.changed:
            self.due += jobs
            self.changed.notify_all()

    async def until(self, predicate: Callable[[], bool]) -> None:
        async with asyncio.timeout(20), self.changed:
            await self.changed.wait_for(predicate)

    async def _claim(self, request: web.Request) -> web.Response:
        asked = await request.json()
        self.claims.append(asked)
        if self.unavailable:
            self.unavailable -= 1
            return _problem(503, "unavailable")
        async with self.changed:
            with suppress(TimeoutError):
                async with asyncio.timeout(asked["wait_s"]):
                    await self.changed.wait_for(lambda: self.due)
            jobs, self.due = self.due[: asked["max"]], self.due[asked["max"] :]
            self.changed.notify_all()
        return web.Response(body=msgspec.json.encode({"jobs": jobs}), content_type="application/json")

    async def give_batches(self, batches: dict[int, object]) -> None:
        async with self.changed:
            self.batches |= batches
            self.changed.notify_all()

    async def _take_batches(self, _request: web.Request) -> web.Response:
        async with self.changed:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.1):
                    await self.changed.wait_for(lambda: self.batches)
            batches, self.batches = self.batches, {}
        return web.Response(body=msgspec.json.encode(batches), content_type="application/json")

    async def _report_batch(self, request: web.Request) -> web.Response:
        report = await request.json()
        async with self.changed:
            self.batch_reports[report.pop("number")] = report
            self.changed.notify_all()
        return web.json_response({})

    async def _heartbeat(self, request: web.Request) -> web.Response:
        tokens = [beat["token"] for beat in (await request.json())["heartbeats"]]
        async with self.changed:
            self.beats += tokens
            self.changed.notify_all()
        good = {"status": 200, "lease_expires_at": "2099-01-01T00:00:45Z"}
        results = [_STALE if token in self.stale else good | {"cancel_requested": token in self.cancelled} for token in tokens]
        return web.json_response({"results": results})

    async def _complete(self, request: web.Request) -> web.Response:
        ends = {end.pop("token"): end for end in (await request.json())["completions"]}
        async with self.changed:
            self.ends |= ends
            self.changed.notify_all()
        good = {"status": 200, "job_id": "job_1", "job_status": "SUCCEEDED"}
        return web.json_response({"results": [_STALE if token in self.stale else good for token in ends]})

    async def _release(self, request: web.Request) -> web.Response:
        token, _, verb = request.match_info["token"].partition(":")
        assert verb == "release"
        async with self.changed:
            self.released.append(token)
            self.changed.notify_all()
        return web.json_response({"job_id": "job_1", "status": "QUEUED"})


_STALE = {"status": 409, "problem": {"code": "stale-lease", "status": 409, "title": "Stale lease"}}


def _problem(status: int, code: str) -> web.Response:
    return web.json_response({"code": code, "status": status, "title": code}, status=status)
