"""What real receivers see when the executor connects to them before a crowd is due, or shares connections between flexible calls."""

import asyncio
import shutil
import socket
import ssl
import sys
import time
from contextlib import asynccontextmanager

import pytest

from tests.harness.certificates import Authority
from tests.support.receivers import OK, Receiver, a_callback, answer
from wheelsched.core.schemas.executor import CallbackForecast, ExpectedCall
from wheelsched.executor.connections import connect_ahead, connection_sharing, idle_close
from wheelsched.executor.connections.address_policy import networks
from wheelsched.executor.connections.connect_ahead import ConnectAhead
from wheelsched.executor.connections.dns import DnsResolver
from wheelsched.executor.host_secrets import CallbackHostSecretCache
from wheelsched.executor.sender import CallbackSender

pytestmark = pytest.mark.slow

HOST = "shop.example"


class Shop:
    """A host name that leads to loopback, with a certificate that the tenant `default` trusts."""

    def __init__(self, folder):
        authority = Authority(folder)
        self.folder, self.certificate, self.lookups = folder, authority.issue("shop", f"DNS:{HOST}"), []
        (folder / "default" / HOST).mkdir(parents=True)
        shutil.copy(authority.ca_file, folder / "default" / HOST)

    def receiver(self, *replies, alpn=True):
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.certificate.both_file)
        if alpn:
            tls.set_alpn_protocols(["http/1.1"])
        return Receiver([*replies, OK], tls)

    def sender(self, allowed=("127.0.0.0/8",), **options):
        names = DnsResolver(lambda host: self.lookups.append(host) or ((socket.AF_INET, "127.0.0.1"),), threads=2)
        return CallbackSender(allowed=networks(allowed), hosts=CallbackHostSecretCache(str(self.folder)), names=names, **options)


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.setattr(idle_close, "RESENT_WITHIN_S", 60)  # the machine may be busy
    monkeypatch.setattr(idle_close, "CROSSING_S_MIN", 60)
    return Shop(tmp_path)


def expected(receiver, tenant="default", **options):
    return ExpectedCall(tenant, receiver.url.replace("127.0.0.1", HOST), **options)


async def status_of(sender, call, **options):
    return (await sender.call(a_callback(call.url, timeout_s=60, **options))).status


async def until(holds):
    async with asyncio.timeout(30):
        while not holds():  # noqa: ASYNC110  # nothing announces these changes
            await asyncio.sleep(0.01)


async def hang_up(writer):
    writer.close()


@asynccontextmanager
async def preparing(monkeypatch, sender, calls):
    """Prepare for a crowd without delay. Yield a function that makes the crowd due, and waits for the clean-up."""
    monkeypatch.setattr(connect_ahead, "_MARGIN_S", 60)
    monkeypatch.setattr(connect_ahead, "_PATIENCE_SHARE", 60)
    monkeypatch.setattr(connect_ahead, "UNUSED_S", 0)
    ahead = ConnectAhead(sender, lambda *_: None)
    task = asyncio.create_task(ahead.prepare(CallbackForecast(1, 0, 14, 0, len(calls), calls)))

    async def make_due():
        await ahead.prepare(CallbackForecast(2, 0, 0, 0, len(calls), calls))
        await task

    try:
        yield make_due
    finally:
        task.cancel()


async def test_connections_are_opened_without_a_request_and_closed_if_no_call_uses_them(shop, monkeypatch):
    async with shop.sender() as sender, shop.receiver() as receiver, preparing(monkeypatch, sender, [expected(receiver)] * 3) as make_due:
        await until(lambda: sender.pool.idle_count(sender.key_ahead(expected(receiver)), 0) == 3)
        assert not receiver.received
        assert await status_of(sender, expected(receiver)) == 200
        await make_due()
        await until(lambda: len(receiver._open) == 1)


async def test_a_connection_that_the_host_closes_is_replaced_once(shop, monkeypatch):
    async with shop.sender() as sender, shop.receiver() as receiver, preparing(monkeypatch, sender, [expected(receiver)]) as make_due:
        key = sender.key_ahead(expected(receiver))
        for _ in range(2):
            await until(lambda: receiver._open and sender.pool.idle_count(key, 0))
            receiver._open.pop().cancel()
        await until(lambda: not sender.pool.idle_count(key, 0))
        await asyncio.sleep(0.6)  # two rounds, in which nothing more may happen
        await make_due()
        assert receiver.connections == 2
        assert sender.pool.habits.patience_s(key) < 30
        assert await status_of(sender, expected(receiver)) == 200


@pytest.mark.parametrize(
    ("host_count", "left_s", "opened_count"), [(500, 9, 0), (500, 7, 22), (500, 1, 150), (100, 5, 0), (100, 4, 9), (1_000, 10, 28)]
)
async def test_connections_are_opened_late_at_an_even_pace_and_to_impatient_hosts_last(shop, host_count, left_s, opened_count):
    async with shop.sender() as sender:
        calls = [ExpectedCall("default", f"https://{HOST}:{port}") for port in (9_999, *range(1, host_count + 1))]
        sender.pool.habits.on_closed_unused(sender.key_ahead(calls[0]), 5)
        work = connect_ahead._Preparation(CallbackForecast(1, 0, left_s, 0, len(calls), calls), 0)
        assert [key.port for _, key in ConnectAhead(sender, print)._choose(work, left_s)] == list(range(1, opened_count + 1))


@pytest.mark.parametrize(
    ("reply", "status", "request_count"),
    [(OK, 200, 1), (hang_up, 200, 2), (answer(408, Connection="close"), 200, 2), (answer(408), 408, 1)],
    ids=["kept open", "closed", "timed out", "the handler's 408"],
)
async def test_a_close_that_crosses_the_first_request_costs_no_attempt(shop, reply, status, request_count):
    async with shop.sender() as sender, shop.receiver(reply) as receiver:
        assert await sender.connect_ahead(expected(receiver), 30) is not None
        assert await status_of(sender, expected(receiver)) == status
        assert len(receiver.received) == receiver.connections == request_count


@pytest.mark.blocking_allowed
@pytest.mark.parametrize("is_reused", [False, True])
@pytest.mark.parametrize(
    ("handshake_s", "is_loop_blocked", "request_count"),
    [(0.005, False, 1), (5, False, 2), (0.2, True, 2)],
    ids=["a crash", "a distant receiver's close", "a close that is noticed late"],
)
async def test_a_request_is_resent_only_if_the_close_can_have_crossed_it(
    tmp_path, monkeypatch, is_reused, handshake_s, is_loop_blocked, request_count
):
    monkeypatch.setattr(idle_close, "RESENT_WITHIN_S", 60)

    async def hang_up_late(writer):
        if is_loop_blocked:
            time.sleep(0.5)  # noqa: ASYNC251
        for _ in range(0 if is_loop_blocked else 10):  # in steps, so that a busy machine slows this down as it does the sender
            await asyncio.sleep(0.02)
        writer.transport.abort()

    shop = Shop(tmp_path)
    async with shop.sender() as sender, shop.receiver(*[OK] * is_reused, hang_up_late) as receiver:
        handler = await sender.connect_ahead(expected(receiver), 30)
        assert handler.handshake_s > 0
        handler.handshake_s = handshake_s
        for _ in range(1 + is_reused):
            await status_of(sender, expected(receiver))
        assert len(receiver.received) == (3 if is_reused else request_count), "a reused connection has only the limit of a second"


@pytest.mark.parametrize("reason", ["plain HTTP", "the queue's switch", "a forbidden address", "an untrusted certificate"])
async def test_only_the_name_is_resolved_if_connecting_is_not_allowed(shop, reason):
    async with (
        shop.sender(()) if reason == "a forbidden address" else shop.sender() as sender,
        Receiver() if reason == "plain HTTP" else shop.receiver() as receiver,
    ):
        call = expected(
            receiver, "other" if reason == "an untrusted certificate" else "default", may_connect=reason != "the queue's switch"
        )
        assert await sender.connect_ahead(call, 30) is None
        assert (shop.lookups, receiver.connections) == ([HOST], 0)


@pytest.mark.parametrize("keeps_alive", [True, False])
@pytest.mark.parametrize("alpn", [True, False])
async def test_a_silent_connection_needs_a_host_that_selects_a_protocol_and_keeps_connections_alive(shop, alpn, keeps_alive):
    async with shop.sender() as sender, shop.receiver(OK if keeps_alive else answer(200, Connection="close"), alpn=alpn) as receiver:
        assert (await sender.connect_ahead(expected(receiver), 30) is not None) is alpn
        assert await status_of(sender, expected(receiver)) == 200
        assert (await sender.connect_ahead(expected(receiver), 30) is not None) is (alpn and keeps_alive)


async def test_connections_that_are_opened_ahead_count_towards_the_limit(shop):
    async with shop.sender(connections_max=10) as sender, shop.receiver() as receiver:
        for _ in range(100):
            await sender.connect_ahead(expected(receiver), 30)
            assert sender.pool.idle_count(sender.key_ahead(expected(receiver)), 0) <= 10 + 50


@pytest.mark.parametrize(("scheme", "worker"), [("http", "sync"), ("https", "sync"), ("https", "gthread")])
async def test_gunicorn_is_not_blocked(shop, scheme, worker):
    """Its only thread would wait for ever on a silent connection, and serve nobody else."""
    tls = ["--certfile", shop.certificate.cert_file, "--keyfile", shop.certificate.key_file] if scheme == "https" else []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = ["--bind", f"fd://{listener.fileno()}", "--timeout", "0", "--no-control-socket", *tls]
        options += ["--worker-class", worker, "wsgiref.simple_server:demo_app"]
        server = await asyncio.create_subprocess_exec(sys.executable, "-m", "gunicorn", *options, pass_fds=[listener.fileno()])
        call = ExpectedCall("default", f"{scheme}://{HOST}:{listener.getsockname()[1]}")
        try:
            async with shop.sender() as sender, shop.sender() as other_client:
                for _ in ("unknown", "known"):
                    assert await asyncio.gather(*(sender.connect_ahead(call, 60) for _ in range(3))) == [None] * 3
                    assert await status_of(other_client, call, method="GET") == 200
                    assert await asyncio.gather(*(status_of(sender, call, method="GET") for _ in range(3))) == [200] * 3
        finally:
            server.terminate()
            await server.wait()


@pytest.mark.parametrize(("may_wait", "alpn", "connection_count"), [(True, True, 1), (True, False, 1), (False, True, 4)])
async def test_only_flexible_calls_wait_for_a_connection_that_is_in_use(shop, monkeypatch, may_wait, alpn, connection_count):
    monkeypatch.setattr(connection_sharing, "WAIT_S", 60)
    async with shop.sender() as sender, shop.receiver(alpn=alpn) as receiver:
        for _ in ("unknown", "known"):
            assert await asyncio.gather(*(status_of(sender, expected(receiver), may_wait=may_wait) for _ in range(4))) == [200] * 4
            assert receiver.connections == connection_count


async def test_a_flexible_call_stops_waiting_for_a_long_one(shop, monkeypatch):
    monkeypatch.setattr(connection_sharing, "WAIT_S", 0.01)
    async with shop.sender() as sender, shop.receiver(lambda _: asyncio.sleep(600)) as receiver:
        long_call = asyncio.create_task(status_of(sender, expected(receiver)))
        await until(lambda: receiver.received)
        assert await status_of(sender, expected(receiver), may_wait=True) == 200
        long_call.cancel()


@pytest.mark.parametrize(("address", "is_allowed"), [("127.0.0.1", True), ("127.0.0.2", False)])
async def test_no_connection_to_a_forbidden_address_is_opened_ahead_through_a_proxy(shop, monkeypatch, address, is_allowed):
    """The proxy would make the connection, so no socket of ours could check the address. This test opens none."""
    opened = []

    async def open_ahead(request, _timeout):
        opened.append(request.url.host)

    async with shop.sender(allowed=["127.0.0.1/32"], proxy="http://127.0.0.1:9") as sender:
        monkeypatch.setattr(sender.pool, "open_ahead", open_ahead)
        await sender.connect_ahead(ExpectedCall("default", f"https://{address}/"), 60)
    assert opened == [address] * is_allowed
