"""Blobs are streamed from the node to receivers, some of which stop reading."""

from __future__ import annotations

import asyncio
import random
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest
from aiohttp import web

from tests.integration.callbacks.test_executor import settings
from tests.support.receivers import OK, FakeNode, Receiver, a_callback
from wheelsched.client import AsyncClient
from wheelsched.executor import blobs
from wheelsched.executor.connections.address_policy import networks
from wheelsched.executor.connections.dns import DnsResolver
from wheelsched.executor.host_secrets import CallbackHostSecretCache
from wheelsched.executor.node_client import ParentNodeHttpTransport
from wheelsched.executor.outcomes import CallbackHttpResponse
from wheelsched.executor.runner import Executor
from wheelsched.executor.sender import CallbackSender


@asynccontextmanager
async def sending(blob, tmp_path, before_read=None):
    async def download(_request: web.Request) -> web.Response:
        if before_read:
            await before_read()
        return web.Response(body=blob)

    app, path = web.Application(), str(tmp_path / "blobs.sock")
    app.router.add_get("/v1/blobs/b", download)
    runner = web.AppRunner(app, shutdown_timeout=0)
    await runner.setup()
    await web.UnixSite(runner, path).start()
    sender = CallbackSender(
        allowed=networks(["127.0.0.0/8"]), hosts=CallbackHostSecretCache(""), names=DnsResolver(), blobs=blobs.ExecutorBlobReader(path)
    )
    try:
        async with sender:
            yield sender
    finally:
        await runner.cleanup()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning")
@pytest.mark.parametrize("reads", [True, False])
@pytest.mark.parametrize("is_inline", [False, True], ids=["blob", "payload"])
async def test_a_receiver_that_accepts_before_it_reads_gets_the_whole_body_if_it_wants(tmp_path, monkeypatch, is_inline, reads):
    """No payload is this large, but on a slow link a much smaller one exceeds the kernel's buffers."""
    monkeypatch.setattr(blobs, "UNREAD_S", 60 if reads else 0.1)
    blob, received, has_returned = random.Random(1).randbytes(12_000_000), asyncio.Queue(), asyncio.Event()

    async def accept_first(reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(OK)
            await (asyncio.sleep(0.1) if reads else has_returned.wait())
            try:
                received.put_nowait(reads and await reader.readexactly(len(blob)) == blob)
            except (ConnectionError, asyncio.IncompleteReadError):
                received.put_nowait(False)

    async with sending(blob, tmp_path) as sender, await asyncio.start_server(accept_first, "127.0.0.1") as server:
        body = {"payload": blob} if is_inline else {"payload_ref": "b"}
        response = await sender.call(a_callback(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", timeout_s=60, **body))
        has_returned.set()
        assert (response, await received.get()) == (CallbackHttpResponse(200, b"ok", "text/plain"), reads)


@pytest.mark.slow
async def test_stuck_uploads_hold_up_no_other_host_and_resume_intact(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blobs, "_READS_MAX", 2)
    blob = random.Random(1).randbytes(12_000_000)
    stuck, may_read, are_intact = asyncio.Barrier(3), asyncio.Event(), []

    async def read_later(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
            await stuck.wait()
            await may_read.wait()
            are_intact.append(await reader.readexactly(len(blob)) == blob)
            writer.write(OK)

    async with sending(blob, tmp_path) as sender, Receiver() as healthy, await asyncio.start_server(read_later, "127.0.0.1") as server:
        job = a_callback(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", payload_ref="b", timeout_s=600)
        uploads = asyncio.gather(sender.call(job), sender.call(job))
        await stuck.wait()
        response = await sender.call(a_callback(healthy.url, payload_ref="b", timeout_s=30))
        may_read.set()
        assert [*await uploads, response] == [CallbackHttpResponse(200, b"ok", "text/plain")] * 3
    assert [*are_intact, healthy.received[0].body == blob] == [True] * 3


@pytest.mark.slow
async def test_a_call_that_gets_no_read_in_time_is_released_without_an_outcome(tmp_path, monkeypatch):
    monkeypatch.setattr(blobs, "_READS_MAX", 1)
    may_read = asyncio.Event()
    async with sending(b"abc", tmp_path, may_read.wait) as sender, FakeNode(tmp_path) as node, Receiver() as receiver:
        reading, waiting = (a_callback(receiver.url, number=timeout_s, payload_ref="b", timeout_s=timeout_s) for timeout_s in (600, 10))
        executor = Executor(settings(node), AsyncClient(transport=ParentNodeHttpTransport(node.socket)), sender)
        running = asyncio.create_task(executor.run())
        await node.give(reading, waiting)
        await node.until(lambda: node.released or node.ends)
        may_read.set()
        await node.until(lambda: reading.lease_token in node.ends)
        executor.stop()
        await running
    assert (node.released, list(node.ends)) == ([waiting.lease_token], [reading.lease_token])
    assert [request.body for request in receiver.received] == [b"abc"]


@pytest.mark.slow
async def test_an_upload_does_not_wait_until_all_later_calls_are_signed(tmp_path, monkeypatch):
    monkeypatch.setattr(blobs, "_READS_MAX", 1)
    delivered_before_read = []

    async def note_read():
        delivered_before_read.append(len(receiver.received))

    async with sending(b"abc", tmp_path, note_read) as sender, Receiver() as receiver:
        await asyncio.gather(*(sender.call(a_callback(receiver.url, payload_ref="b", timeout_s=600)) for _ in range(50)))
    assert len(receiver.received) == 50 and delivered_before_read.count(0) < 25
