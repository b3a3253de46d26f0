"""How both clients choose among several nodes, and what they report when a response is lost."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from tests.harness.certificates import Authority
from tests.support.fake_server import FakeServer, Fault
from wheelsched.client import AsyncClient, Backoff, Client, async_transport, blocking_transport, transport
from wheelsched.client.access import Access
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.leasing.heartbeats import Heartbeats

SOON = Backoff(initial_s=0.001, cap_s=0.002)
QUIET_S = 0.05


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as server:
        yield server


@pytest.fixture
def in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "first_index", lambda _count: 0)


@pytest.fixture(params=["blocking", "async"])
def request_of(request: pytest.FixtureRequest) -> Any:
    """Send one request with a new client of either kind."""

    def send(urls: Any, *arguments: Any, retries: int = 4, **options: Any) -> bytes:
        async def send_async() -> bytes:
            async with AsyncClient(urls, backoff=SOON, retries=retries) as client:
                await client.clock()  # so that the request goes on a connection that was used before
                return await client.request(*arguments, **options)

        if request.param == "async":
            return asyncio.run(send_async())
        with Client(urls, backoff=SOON, retries=retries) as client:
            client.clock()
            return client.request(*arguments, **options)

    return send


def test_a_blocking_request_is_sent_in_one_write(server: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    writes: list[bytes] = []
    send = socket.socket.send

    def record(connection: socket.socket, data: Any) -> int:
        writes.append(bytes(data))
        return send(connection, data)

    monkeypatch.setattr(socket.socket, "send", record)
    with Client(server.url) as client:
        client.jobs.create("mail", "hello")
    (request,) = [write for write in writes if write.startswith(b"POST /v1/jobs ")]
    assert request.endswith(b'"hello"}')


def test_clients_start_at_random_addresses() -> None:
    urls = [f"http://127.0.0.1:{port}" for port in (1, 2, 3)]
    assert {blocking_transport.BlockingTransport(urls, timeout_s=1, retries=0, backoff=SOON).url for _ in range(200)} == set(urls)


@pytest.mark.slow
@pytest.mark.usefixtures("in_order")
def test_a_silent_node_is_left_long_before_the_timeout(server: FakeServer, request_of: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (blocking_transport, async_transport):
        monkeypatch.setattr(module, "QUIET_S", QUIET_S)
        monkeypatch.setattr(module, "PROBE", replace(transport.PROBE, timeout_s=0.5))
    with socket.create_server(("127.0.0.1", 0)) as frozen:  # the kernel accepts connections, and nobody reads them
        began_s = time.monotonic()
        request_of([f"http://127.0.0.1:{frozen.getsockname()[1]}", server.url], "GET", "/readyz")
    assert time.monotonic() - began_s < 20, "the timeout is 30 s"


@pytest.mark.usefixtures("in_order")
async def test_an_async_client_leaves_a_node_when_its_caller_gives_up(server: FakeServer) -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with AsyncClient([f"http://127.0.0.1:{frozen.getsockname()[1]}", server.url], retries=0) as client:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.clock(), 0.1)
            await client.jobs.create("mail")
    assert len(server.jobs) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("in_order")
def test_a_blocking_client_leaves_a_node_when_it_is_interrupted(server: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: Any) -> None:
        raise KeyboardInterrupt

    with (
        socket.create_server(("127.0.0.1", 0)) as frozen,
        Client([f"http://127.0.0.1:{frozen.getsockname()[1]}", server.url], retries=0) as client,
    ):
        with monkeypatch.context() as patch:
            patch.setattr(blocking_transport._Connection, "_wait", interrupt)
            with pytest.raises(KeyboardInterrupt):
                client.jobs.create("mail")
        client.jobs.create("mail")
    assert len(server.jobs) == 1


@pytest.mark.slow
def test_a_long_poll_at_a_live_node_outlasts_its_probes(server: FakeServer, request_of: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (blocking_transport, async_transport):
        monkeypatch.setattr(module, "QUIET_S", QUIET_S)
    assert b'"jobs"' in request_of([server.url, server.url], "POST", "/v1/queues/q:claim", {"max": 1, "wait_s": 1})
    assert server.count(":claim") == 1 and server.count("/livez") >= 1


@pytest.mark.usefixtures("in_order")
def test_heartbeats_move_on_when_items_cannot_reach_their_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []

    async def exchange(_self: Any, address: Any, _request: Any) -> Any:
        asked.append(address.url)
        return 200, {}, b'{"results": [{"status": 200}, {"status": %d}]}' % (503 if len(asked) == 1 else 200)

    monkeypatch.setattr(blocking_transport.BlockingTransport, "exchange", exchange)
    first, second = "http://127.0.0.1:1", "http://127.0.0.1:2"
    heartbeats = Heartbeats([first, second], lease_ms=45_000, owner=SimpleNamespace())
    for _ in range(3):
        heartbeats._beat([("a", None), ("b", None)])
    assert asked == [first, second, second]


def test_a_503_from_a_proxy_is_an_unknown_outcome(server: FakeServer, request_of: Any) -> None:
    server.script("/v1/jobs", Fault(503, then=True))
    with pytest.raises(OutcomeUnknown):
        request_of(server.url, "POST", "/v1/jobs", {"queue": "q"})
    assert len(server.jobs) == 1
    server.script("/readyz", Fault(503))
    with pytest.raises(Unavailable):
        request_of(server.url, "GET", "/readyz", retries=0)


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_a_change_whose_response_is_lost_is_sent_once(server: FakeServer, request_of: Any, method: str) -> None:
    server.script("/v1/schedules/s", Fault(0))
    with pytest.raises(OutcomeUnknown):
        request_of(server.url, method, "/v1/schedules/s", repeat=transport.Repeat.REFUSED)
    assert server.count("/v1/schedules/s") == 1


def test_a_503_does_not_hide_an_earlier_try_that_may_have_been_accepted(server: FakeServer, request_of: Any) -> None:
    server.script("/v1/jobs", Fault(0, then=True), Fault(503, code="unavailable"))
    with pytest.raises(OutcomeUnknown):
        request_of(server.url, "POST", "/v1/jobs", {"queue": "q"}, headers={"Idempotency-Key": "k"}, retries=1)


def test_certificates_are_not_verified_strictly_and_an_intermediate_authority_may_be_trusted(tmp_path: Path) -> None:
    flags = Access(ca_file=Authority(tmp_path).ca_file, environment={}).tls.verify_flags
    assert flags == ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN


@pytest.mark.slow
async def test_a_cancelled_claim_over_tls_ends_without_an_orderly_shutdown(tmp_path: Path) -> None:
    """An orderly shutdown waits for the node, which would hand out jobs on that connection meanwhile."""
    authority = Authority(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority.issue("node", "IP:127.0.0.1").both_file)

    def accept_request(listener: socket.socket) -> ssl.SSLSocket:
        accepted = listener.accept()[0]
        accepted.settimeout(30)
        connection, read = context.wrap_socket(accepted, server_side=True, suppress_ragged_eofs=False), b""
        while not read.endswith(b"}"):
            read += connection.recv(4096)
        return connection

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        async with AsyncClient(f"https://127.0.0.1:{listener.getsockname()[1]}", ca_file=authority.ca_file) as client:
            claim = asyncio.create_task(client.claim("q", wait_s=20))
            with await asyncio.to_thread(accept_request, listener) as connection:
                claim.cancel()
                await asyncio.wait({claim})
                # Which error it is depends on whether the reset arrives before the server's own TLS alert is written.
                with pytest.raises((ConnectionError, ssl.SSLEOFError)):
                    await asyncio.to_thread(connection.recv, 1)
