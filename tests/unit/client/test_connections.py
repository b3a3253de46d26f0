"""Both transports on real sockets, against a server that sends exactly the bytes that a test gives it."""

import asyncio
import os
import socket
import ssl
import subprocess
import sys
from contextlib import contextmanager, suppress
from threading import Thread

import pytest

from tests.harness.certificates import Authority
from tests.support.fake_server import FakeServer
from tests.support.threaded_servers import http_server
from wheelsched.client import AsyncClient, Client, async_connection
from wheelsched.client.connection_pool import IDLE_S_MAX
from wheelsched.core.errors import OutcomeUnknown, PayloadTooLarge, Unavailable

pytestmark = pytest.mark.slow

OK = b"HTTP/1.1 200 OK\r\n"
SIZED = OK + b"Content-Length: 2\r\n\r\n{}"


@pytest.fixture(params=["blocking", "asyncio", "uvloop"])
def connect(request):
    """Return a function that opens a client without retries, and yields its `request` as a blocking function with the `transport`."""

    @contextmanager
    def open_client(url, **options):
        def send(*arguments, **more):
            sent = client.request(*arguments, **more)
            return sent if request.param == "blocking" else runner.run(sent)

        with asyncio.Runner(loop_factory=pytest.importorskip("uvloop").new_event_loop if request.param == "uvloop" else None) as runner:
            client = (Client if request.param == "blocking" else AsyncClient)(url, retries=0, **options)
            send.transport = (client._noun if request.param == "blocking" else client)._transport
            try:
                yield send
            finally:
                runner.run(send.transport.close())

    return open_client


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    made = Authority(tmp_path_factory.mktemp("tls"))
    made.server, made.client = made.issue("server", "IP:127.0.0.1"), made.issue("client", "DNS:client")
    return made


@contextmanager
def responding_once(response):
    """Yield the URL of a server that reads the start of one request, sends `response` and closes the connection."""

    def respond():
        with suppress(ConnectionError), listener.accept()[0] as connection:
            connection.recv(65_536)
            connection.sendall(response)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        Thread(target=respond, daemon=True).start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


def echo_in_chunks(request):
    chunks = [request.body[start : start + 50_000] for start in range(0, len(request.body), 50_000)]
    return OK + b"Transfer-Encoding: chunked\r\n\r\n" + b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in [*chunks, b""])


@pytest.mark.parametrize("is_tls", [False, True])
def test_small_and_large_bodies_go_both_ways_over_one_connection(connect, authority, is_tls):
    tls = authority.server.server_context() if is_tls else None
    with http_server("127.0.0.1", echo_in_chunks, tls) as server, connect(server.url, ca_file=authority.ca_file) as send:
        for body in (b"{}", os.urandom(5_000_001), b"", b"[]"):
            assert send("POST", "/v1/echo", body) == body
    assert len(server.connections) == 1


def test_a_client_certificate_is_shown(connect, authority):
    tls = authority.server.server_context()
    tls.load_verify_locations(authority.ca_file)
    tls.verify_mode = ssl.CERT_REQUIRED
    with http_server("127.0.0.1", lambda _: SIZED, tls) as server:
        with connect(server.url, ca_file=authority.ca_file) as send, pytest.raises((OutcomeUnknown, Unavailable)):
            send("POST", "/v1/other")
        with connect(server.url, ca_file=authority.ca_file, cert_file=authority.client.both_file) as send:
            assert send("POST", "/v1/other") == b"{}"
    assert len(server.received) == 1


@pytest.mark.parametrize("fault", ["issuer", "name"])
def test_nothing_is_sent_to_a_server_with_the_wrong_certificate(connect, authority, fault):
    shown, ca_file = (authority.server, None) if fault == "issuer" else (authority.client, authority.ca_file)
    with (
        http_server("127.0.0.1", lambda _: SIZED, shown.server_context()) as server,
        connect(server.url, ca_file=ca_file) as send,
        pytest.raises(Unavailable, match="certificate verify failed"),
    ):
        send("POST", "/v1/other")
    assert not server.received


def test_a_name_is_resolved_and_proxy_variables_are_ignored(connect, monkeypatch):
    with http_server("127.0.0.1", lambda _: SIZED) as server, http_server("127.0.0.1", lambda _: SIZED) as proxy:
        monkeypatch.setenv("http_proxy", proxy.url)
        with connect(server.url.replace("127.0.0.1", "localhost") + "/prefix") as send:
            send("GET", "/status")
    assert ([request.path for request in server.received], proxy.received) == (["/prefix/status"], [])


@pytest.mark.parametrize(
    "response",
    [b"", SIZED[:20], SIZED[:-1], OK + b"Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n", b"not HTTP", OK + b"A: b\r\n" * 11_000],
    ids=["none", "cut head", "cut body", "cut chunks", "not HTTP", "huge head"],
)
def test_a_broken_response_is_an_unknown_outcome(connect, response):
    with responding_once(response) as url, connect(url) as send, pytest.raises(OutcomeUnknown, match="got no response"):
        send("POST", "/v1/jobs", b"{}")


def test_a_body_may_last_until_the_connection_closes(connect):
    with responding_once(b"HTTP/1.0 200 OK\r\n\r\n{}") as url, connect(url) as send:
        assert send("GET", "/status") == b"{}"


def test_a_rejection_is_read_although_the_body_was_not(connect):
    def reject():
        accepted.append(listener.accept()[0])
        accepted[0].recv(1)
        accepted[0].sendall(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")
        if is_blocking:  # It reads only once it cannot send.
            accepted[0].close()

    accepted = []
    with socket.create_server(("127.0.0.1", 0)) as listener, connect(f"http://127.0.0.1:{listener.getsockname()[1]}") as send:
        is_blocking = hasattr(send.transport, "forget_inherited")
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        Thread(target=reject, daemon=True).start()
        with pytest.raises(PayloadTooLarge):
            send("POST", "/v1/blobs", bytes(32_000_000))
        assert not any(send.transport._idle.values())
    accepted[0].close()


def test_an_unrequested_response_is_not_taken_for_the_next_one(connect):
    with http_server("127.0.0.1", lambda _: SIZED + OK + b"Content-Length: 1\r\n\r\n7") as server, connect(server.url) as send:
        assert [send("GET", "/status"), send("GET", "/status")] == [b"{}", b"{}"]
    assert len(server.connections) == 2


def test_a_connection_is_not_reused_after_its_idle_limit(connect):
    with http_server("127.0.0.1", lambda _: SIZED) as server, connect(server.url) as send:
        send("GET", "/status")
        for idle_s, connection_count in ((IDLE_S_MAX / 3, 1), (IDLE_S_MAX + 1, 2)):
            (connection,) = send.transport._idle[server.url]
            connection.idle_since_s -= idle_s
            send("GET", "/status")
            assert len(server.connections) == connection_count


async def test_an_event_loop_closes_an_idle_connection_without_another_request(monkeypatch):
    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        await asyncio.sleep(0.03)  # The limit does not apply while a request waits.
        writer.write(SIZED)
        ended.set_result(await reader.read())
        writer.close()

    ended = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(async_connection, "IDLE_S_MAX", 0.01)
    server = await asyncio.start_server(respond, "127.0.0.1", 0)
    async with server, AsyncClient(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", retries=0) as client:
        assert await client.request("GET", "/status") == b"{}"
        assert await ended == b""


async def test_closing_ends_the_requests_that_wait_for_a_response_or_a_connection():
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        frozen.setblocking(False)
        client = AsyncClient(f"http://127.0.0.1:{frozen.getsockname()[1]}", connections_max=1, retries=0, timeout_s=3600)
        calls = asyncio.gather(*(client.request("POST", "/v1/jobs") for _ in range(2)), return_exceptions=True)
        with (await asyncio.get_running_loop().sock_accept(frozen))[0] as accepted:
            await asyncio.get_running_loop().sock_recv(accepted, 1)
            await client.close()
            assert [type(result) for result in await calls] == [OutcomeUnknown, RuntimeError]


async def test_zero_connections_max_means_no_limit():
    with FakeServer() as server:
        async with AsyncClient(server.url, connections_max=0, retries=0, timeout_s=20) as client:
            await client.jobs.create("mail")


def test_greenlets_share_a_blocking_client_and_wait_side_by_side():
    code = """
from gevent import monkey, spawn
monkey.patch_all()
import sys
from wheelsched.client import Client
client = Client(sys.argv[1], retries=0)
claim = spawn(client.claim, "last", wait_s=20)
created = [spawn(lambda number=number: [client.jobs.create("mail", number).payload for _ in range(3)]) for number in range(8)]
assert [each.get() for each in created] == [[number] * 3 for number in range(8)]
client.jobs.create("last")
assert len(claim.get()) == 1
"""
    with FakeServer() as server:
        done = subprocess.run([sys.executable, "-c", code, server.url], capture_output=True, text=True, check=False)
        assert (done.returncode, len(server.jobs)) == (0, 25), done.stderr
