"""TLS on the port for clients: who gets in, new certificates under way, and what hanging up means there."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import socket
import ssl
import subprocess
import tracemalloc
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.harness.certificates import Authority
from tests.harness.serving import ServedNode, Serving, on_both_loops, serving
from wheelsched.cluster.transport.setup import read_tls
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.settings import HttpTlsSettings, PeerTlsSettings
from wheelsched.executor.host_secrets import _new_context
from wheelsched.runtime.tls import HANDSHAKES_PER_ITERATION, TlsAcceptor, certificate_end_s, client_port_context
from wheelsched.worker import App

pytestmark = pytest.mark.slow

ROUNDS = int(os.environ.get("WHEELSCHED_TEST_ROUNDS", "50"))
LOOPBACK = "IP:127.0.0.1"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="module")
def tls(authority: Authority) -> dict[str, str]:
    """The settings of `http.tls`."""
    made = authority.issue("node", LOOPBACK)
    return {"cert_file": made.cert_file, "key_file": made.key_file}


def node_with(tls: dict[str, str]) -> ServedNode:
    return ServedNode({"http": {"tls": tls}})


def test_the_end_of_a_certificate_is_told(tmp_path: Path) -> None:
    """As openssl reads it, in both forms that the standard has for it, with a key behind it or not; 0 for what is none."""
    authority = Authority(tmp_path)
    for days in (-1, 2, 40 * 365):
        made = authority.issue("made", "DNS:a", days=days)
        shown = subprocess.run(["openssl", "x509", "-noout", "-enddate", "-in", made.cert_file], capture_output=True, text=True, check=True)
        expected = ssl.cert_time_to_seconds(shown.stdout.removeprefix("notAfter=").strip())
        assert certificate_end_s(made.cert_file) == certificate_end_s(made.both_file) == expected
    (tmp_path / "cut").write_text(Path(made.cert_file).read_text()[:200] + "\n-----END CERTIFICATE-----\n")
    assert [certificate_end_s(file) for file in (made.key_file, str(tmp_path / "gone"), __file__, str(tmp_path / "cut"))] == [0] * 4


@pytest.mark.blocking_allowed
async def test_plain_http_ends_a_worker_at_once_unless_it_comes_from_a_proxy(tls: dict[str, str]) -> None:
    async with serving(node_with(tls)) as api, asyncio.timeout(20):
        app = App(f"http://127.0.0.1:{api.server.port}")
        app.task("mail")(lambda job: None)
        with pytest.raises(InvalidRequest, match="use an https:// URL"):
            await app.serve()
        proxied = await api.call("POST", "/v1/claims", {"queues": ["mail"]}, X_Forwarded_For="127.0.0.1")
        assert proxied.status == 503 and "make the proxy use HTTPS" in proxied.json["detail"]


@on_both_loops
async def test_calls_go_over_tls(authority: Authority, tls: dict[str, str]) -> None:
    context = authority.client_context()
    async with serving(node_with(tls), tls=context) as api:
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            context.minimum_version = context.maximum_version = version
            await api.create(payload="x" * 60_000)
        assert len(await api.claim(max=5)) == 2
        told = re.search(
            r"^wheelsched_certificate_end_timestamp_seconds (\S+)$", (await api.call("GET", "/metrics")).body.decode(), re.MULTILINE
        )
        assert told is not None and float(told[1]) == certificate_end_s(tls["cert_file"]) > 0
        wire = await api.wire()
        assert wire.writer.get_extra_info("ssl_object").version() == "TLSv1.3"


@on_both_loops
async def test_clients_that_keep_a_connection_hold_up_no_end(authority: Authority, tls: dict[str, str]) -> None:
    """They read nothing until they call again, so they say no farewell either."""
    async with serving(node_with(tls)) as api:
        context = authority.client_context()
        plain = socket.create_connection(("127.0.0.1", api.server.port))
        kept = await asyncio.to_thread(context.wrap_socket, plain, server_hostname="127.0.0.1")
        kept.sendall(b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n")
        assert b"200 OK" in await asyncio.to_thread(kept.recv, 10_000)
        async with asyncio.timeout(1.5):
            await api.server.drain(60)
        kept.close()


@pytest.mark.parametrize("how", ["close", "reset", "without a word"])
@on_both_loops
async def test_a_client_that_hangs_up_while_it_waits_cancels_the_claim(authority: Authority, tls: dict[str, str], how: str) -> None:
    async with serving(node_with(tls), tls=authority.client_context()) as api:
        wire = await api.waiting_claim()
        hang_up(wire, how)
        await api.node.given_back_event.wait()
        assert api.node.cancelled_claims == 1
        job = await api.create()
        assert [item["job_id"] for item in await api.claim()] == [job["job_id"]]


def hang_up(wire: Any, how: str) -> None:
    if how == "close":
        wire.close()
    elif how == "reset":
        wire.reset()
    else:
        # As clients that close their socket and leave out what TLS would say: most do.
        with socket.socket(fileno=os.dup(wire.writer.get_extra_info("socket").fileno())) as sock:
            sock.shutdown(socket.SHUT_WR)


@pytest.mark.parametrize("how", ["close", "reset", "without a word"])
@on_both_loops
async def test_closing_after_the_answer_was_read_keeps_the_jobs(authority: Authority, tls: dict[str, str], how: str) -> None:
    async with serving(node_with(tls), tls=authority.client_context()) as api:
        job = await api.create()
        wire = await api.wire()
        wire.request("POST", "/v1/queues/mail:claim", b"{}")
        assert len((await wire.answer()).json["jobs"]) == 1
        hang_up(wire, how)
        await api.server.wait_without_connections()
        assert api.node.given_back == []
        assert (await api.call("GET", f"/v1/jobs/{job['job_id']}")).json["status"] == "RUNNING"


@on_both_loops
async def test_who_is_not_let_in_harms_nothing(
    authority: Authority, tls: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """With a client authority: no certificate, one that is over, one of another authority, plain HTTP, noise, nothing at all."""
    shown = authority.issue("client", "DNS:client")
    other = Authority(tmp_path, "other")
    async with serving(node_with(tls | {"client_ca_file": authority.ca_file}), tls=authority.client_context(shown)) as api:
        strangers = (None, authority.issue("over", "DNS:client", days=-1), other.issue("stranger", "DNS:client"))
        for stranger in strangers:
            wire = None
            with pytest.raises((ssl.SSLError, ConnectionError, asyncio.IncompleteReadError)):
                wire = await api.wire(authority.client_context(stranger))
                wire.request("GET", "/livez")
                await wire.answer()
            if wire is not None:
                wire.close()
        for said, told in (
            (b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n", b"this port requires TLS; use an https:// URL"),
            (b"\x00\x01\r\n\r\n", b"malformed HTTP request"),
            (b"\x16\x03\x01\xff\xff" + bytes(2_000), b""),
            (b"", b""),
        ):
            reader, writer = await asyncio.open_connection("127.0.0.1", api.server.port)
            writer.write(said)
            writer.write_eof()
            answer = await reader.read()
            assert told in answer and (b" 400 " in answer) is bool(told)
            writer.close()
        assert (await api.call("GET", "/livez")).status == 200
        assert api.server.statistics().connections <= 1
    assert not caplog.records


@on_both_loops
async def test_who_says_nothing_takes_no_more_than_a_place(authority: Authority, tls: dict[str, str]) -> None:
    """Connections that never greet would else take all files that the process may open. The silent give way to who comes."""
    context = client_port_context(HttpTlsSettings(**tls))
    door = TlsAcceptor(Hello, lambda: context, capacity=lambda: 3, handshake_timeout_s=60)
    listener = await asyncio.get_running_loop().create_server(door, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(5)]
    async with asyncio.timeout(30):
        for reader, _ in silent[:2]:
            assert await reader.read() == b""
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=authority.client_context())
        assert await reader.readexactly(5) == b"hello"
        writer.close()
        door.close()
        for reader, writer in silent[2:]:
            assert await reader.read() == b""
            writer.close()
    listener.close()


@on_both_loops
async def test_a_crowd_is_greeted_some_at_a_time(authority: Authority, tls: dict[str, str]) -> None:
    """When a node goes, its clients come to the others at once, and the loop has more to do than to greet."""
    context, turn = client_port_context(HttpTlsSettings(**tls)), 0
    greeted: Counter[int] = Counter()

    def make() -> asyncio.Protocol:
        greeted[turn] += 1
        return Hello()

    async def count_turns() -> None:
        nonlocal turn
        while True:
            turn += 1
            await asyncio.sleep(0)

    door = TlsAcceptor(make, lambda: context, capacity=lambda: 1_000, handshake_timeout_s=60)
    listener = await asyncio.get_running_loop().create_server(door, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    counting = asyncio.ensure_future(count_turns())
    async with asyncio.timeout(30):
        clients = await asyncio.gather(*(asyncio.open_connection("127.0.0.1", port, ssl=authority.client_context()) for _ in range(60)))
        for reader, writer in clients:
            assert await reader.readexactly(5) == b"hello"
            writer.close()
    counting.cancel()
    listener.close()
    assert greeted.total() == 60 and max(greeted.values()) <= HANDSHAKES_PER_ITERATION


class Hello(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        transport.write(b"hello")


@on_both_loops
async def test_new_certificates_count_without_a_restart(authority: Authority, tmp_path: Path) -> None:
    """The node's own, and the authority of clients. Connections that are open go on; half of a pair changes nothing."""
    old, new = authority.issue("old", LOOPBACK, "DNS:old"), authority.issue("new", LOOPBACK, "DNS:new")
    clients, others = Authority(tmp_path, "clients"), Authority(tmp_path, "others")
    known, unknown = clients.issue("known", "DNS:a"), others.issue("unknown", "DNS:a")
    files = {name: str(tmp_path / name) for name in ("cert_file", "key_file", "client_ca_file")}

    def put(name: str, source: str) -> None:
        shutil.copy(source, files[name])

    def names_of(wire: Any) -> list[str]:
        return [name for kind, name in wire.writer.get_extra_info("peercert")["subjectAltName"] if kind == "DNS"]

    async def call(api: Serving, tls: ssl.SSLContext) -> list[str]:
        wire = await api.wire(tls)
        wire.request("GET", "/livez")
        assert (await wire.answer()).status == 200
        return names_of(wire)

    put("cert_file", old.cert_file)
    put("key_file", old.key_file)
    put("client_ca_file", clients.ca_file)
    async with serving(node_with(files), tls=authority.client_context(known)) as api:
        before = await api.wire()
        assert names_of(before) == ["old"]
        put("cert_file", new.cert_file)
        await api.node.files.reload()
        assert names_of(await api.wire()) == ["old"]
        put("key_file", new.key_file)
        put("client_ca_file", others.ca_file)
        await api.node.files.reload()
        assert (await call(api, authority.client_context(unknown))) == ["new"]
        with pytest.raises((ssl.SSLError, ConnectionError, asyncio.IncompleteReadError)):
            await call(api, authority.client_context(known))
        before.request("GET", "/livez")
        assert (await before.answer()).status == 200


@on_both_loops
async def test_the_expiry_metric_follows_the_certificates_in_use(authority: Authority, tmp_path: Path) -> None:
    old, new = authority.issue("soon", LOOPBACK, days=5), authority.issue("late", LOOPBACK, days=365)
    files = {"cert_file": shutil.copy(old.cert_file, tmp_path), "key_file": shutil.copy(old.key_file, tmp_path)}
    async with serving(node_with(files), tls=authority.client_context()) as api:

        async def reported() -> float:
            await api.node.files.reload()
            text = (await api.call("GET", "/metrics")).body.decode()
            return float(text.partition("\nwheelsched_certificate_end_timestamp_seconds ")[2].split()[0])

        os.unlink(files["cert_file"])
        assert await reported() == certificate_end_s(old.cert_file)
        shutil.copy(new.cert_file, files["cert_file"])
        assert await reported() == certificate_end_s(old.cert_file)
        shutil.copy(new.key_file, files["key_file"])
        assert await reported() == certificate_end_s(new.cert_file)


def test_the_expiry_covers_chains_and_authorities(authority: Authority, tmp_path: Path) -> None:
    own, chain = authority.issue("late", LOOPBACK, days=365), tmp_path / "chain.pem"
    chain.write_text(Path(own.cert_file).read_text() + Path(authority.ca_file).read_text())
    loaded = (
        client_port_context(HttpTlsSettings(cert_file=str(chain), key_file=own.key_file)),
        client_port_context(HttpTlsSettings(cert_file=own.cert_file, key_file=own.key_file, client_ca_file=authority.ca_file)),
        read_tls(PeerTlsSettings(cert_file=own.cert_file, key_file=own.key_file, ca_file=authority.ca_file)),
    )
    assert {each.end_s for each in loaded} == {certificate_end_s(authority.ca_file)} != {certificate_end_s(own.cert_file)}


@pytest.mark.linux
@on_both_loops
async def test_clients_that_hung_up_during_a_stall_get_no_handshake(authority: Authority, tls: dict[str, str]) -> None:
    context, outgoing = client_port_context(HttpTlsSettings(**tls)), ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        authority.client_context().wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="127.0.0.1").do_handshake()
    client_hello = outgoing.read()
    acceptor = TlsAcceptor(Hello, lambda: context, capacity=lambda: 100, handshake_timeout_s=60)
    listener = await asyncio.get_running_loop().create_server(acceptor, "127.0.0.1", 0)
    address = listener.sockets[0].getsockname()
    for _ in range(20):  # the loop does not run meanwhile
        with socket.create_connection(address) as impatient:
            impatient.sendall(client_hello)
    reader, writer = await asyncio.open_connection(*address, ssl=authority.client_context())
    assert await reader.readexactly(5) == b"hello"
    writer.close()
    listener.close()
    assert context.session_stats()["accept"] == 1


@on_both_loops
async def test_after_a_stall_the_newest_clients_go_first(authority: Authority, tls: dict[str, str]) -> None:
    context, listeners, loop = client_port_context(HttpTlsSettings(**tls)), [], asyncio.get_running_loop()
    served: asyncio.Queue[int] = asyncio.Queue()
    context.sni_callback = lambda _connection, name, _context: served.put_nowait(int(name.removeprefix("client")))
    acceptor = TlsAcceptor(Hello, lambda: context, capacity=lambda: 100, handshake_timeout_s=60, listeners=listeners)
    listeners.append(await loop.create_server(acceptor, "127.0.0.1", 0))
    client_context = authority.client_context()
    with ExitStack() as clients:
        for number in range(20):  # the loop does not run meanwhile
            outgoing = ssl.MemoryBIO()
            with pytest.raises(ssl.SSLWantReadError):
                client_context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=f"client{number}").do_handshake()
            clients.enter_context(socket.create_connection(listeners[0].sockets[0].getsockname())).sendall(outgoing.read())
        order = [await served.get() for _ in range(20)]
    acceptor.close()
    listeners[0].close()
    assert order.index(19) < order.index(10) < order.index(2)


@pytest.mark.parametrize("link", ["http", "peers"])
def test_a_read_allocates_only_one_record_however_much_the_event_loop_asks_for(authority, tls, link):
    peers = read_tls(PeerTlsSettings(**tls, ca_file=authority.ca_file))
    http = _new_context(authority.ca_file), client_port_context(HttpTlsSettings(**tls))
    calling, listening = http if link == "http" else (peers.caller, peers.listener)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = calling.wrap_bio(down, up, server_hostname="127.0.0.1"), listening.wrap_bio(up, down, server_side=True)
    for side in (client, server) * 2:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    message = os.urandom(40_000)
    for writer, reader in ((client, server), (server, client)):
        writer.write(message)
        tracemalloc.start()
        try:
            records = [reader.read(256 * 1024) for _ in range(3)]
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert b"".join(records) == message
        assert peak_bytes < 200_000
