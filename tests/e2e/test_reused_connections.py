"""Calls meet connections that their receiver is closing: a race of real sockets, so in real time."""

from __future__ import annotations

import asyncio
import random
from contextlib import closing, suppress

import pytest

from tests.harness.process import size
from wheelsched.core.schemas.callbacks import OutgoingWebhookRequest, StoredCallbackTarget
from wheelsched.executor.connections.address_policy import networks
from wheelsched.executor.connections.dns import DnsResolver
from wheelsched.executor.host_secrets import CallbackHostSecretCache
from wheelsched.executor.outcomes import CallbackHttpResponse
from wheelsched.executor.sender import CallbackSender

CALLS = size("E2E_REUSED_CALLS", 200)
IDLE_S = size("E2E_IDLE_MS", 10) / 1_000
CALLS_EACH = 40


@pytest.mark.timeout(300)
async def test_a_receiver_that_closes_idle_connections_costs_no_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each port has one connection, so that it does idle, and is called again within some milliseconds of closing it."""
    monkeypatch.setattr(
        "wheelsched.executor.connections.idle_close.RESENT_WITHIN_S", 600
    )  # a loaded machine may stall for longer than a second
    rng, connections = random.Random(1), 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            # The first connection also waits for a second request, so that one is reused however slow the machine is.
            patience = iter([None, None] if connections == 1 else [None])
            while await asyncio.wait_for(reader.readuntil(b"\r\n\r\nnull"), next(patience, IDLE_S)):
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    async def call_one_port() -> None:
        with closing(await asyncio.start_server(serve, "127.0.0.1", 0)) as server:
            target = StoredCallbackTarget(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/")
            call = OutgoingWebhookRequest(tenant="t", target=target, timeout_s=30, idempotency_key="k", signing_secrets=("whsec_b2xk",))
            await asyncio.sleep(rng.uniform(0, IDLE_S))
            for _ in range(CALLS_EACH):
                assert await caller.call(call) == CallbackHttpResponse(204)
                await asyncio.sleep(IDLE_S + rng.uniform(-0.01, 0.002))

    async with CallbackSender(allowed=networks(["127.0.0.0/8"]), hosts=CallbackHostSecretCache(""), names=DnsResolver()) as caller:
        await asyncio.gather(*(call_one_port() for _ in range(CALLS // CALLS_EACH)))
    assert CALLS // CALLS_EACH < connections < CALLS, "some were closed, and some used again"
