"""What a server sees when more callbacks are due than it can accept."""

import asyncio
import shutil
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest
import uvloop

from tests.integration.callbacks.test_connect_ahead import HOST, Shop, until
from tests.integration.callbacks.test_executor import executing
from tests.support.receivers import OK, FakeNode, Receiver, a_callback, answer
from tests.support.threaded_servers import http_server
from wheelsched.executor import sender as sender_module
from wheelsched.executor.connections import dialer, server_turns
from wheelsched.executor.connections.progress import HttpRequestProgress
from wheelsched.executor.connections.server_turns import ServerBusy
from wheelsched.executor.process_setup import report_loop_error

pytestmark = pytest.mark.slow


@asynccontextmanager
async def stalled_server():
    """Yield the port of a server that answers no handshake, and the connections that it has got."""
    writers = []
    server = await asyncio.start_server(lambda _, writer: writers.append(writer), "127.0.0.1", 0, backlog=512)
    try:
        yield server.sockets[0].getsockname()[1], writers
    finally:
        server.close()
        for writer in writers:
            writer.close()


@pytest.mark.parametrize(
    ("url", "tenant", "has_proxy", "connection_count"),
    [
        pytest.param("https://t{n}.example:{port}", "t{n}", False, 8, id="many names and tenants"),
        pytest.param("https://t{n}.example:{port}", "one", False, 4, id="one tenant's names"),
        pytest.param("https://127.0.0.1:{port}", "t{n}", False, 8, id="an address"),
        pytest.param("https://shop.example", "t{n}", True, 8, id="one name through a proxy"),
        pytest.param("https://t{n}.example", "t{n}", True, 12, id="many names through a proxy"),
        pytest.param("http://t{n}.example:{port}", "t{n}", False, 12, id="precise without TLS"),
        pytest.param("http://t{n}.example:{port}/flexible", "t{n}", False, 10, id="flexible without TLS"),
    ],
)
async def test_a_server_gets_a_limited_number_of_new_connections(tmp_path, monkeypatch, url, tenant, has_proxy, connection_count):
    monkeypatch.setattr(dialer, "TLS_TURNS", 8)
    monkeypatch.setattr(server_turns, "STALLED_S", 60)
    monkeypatch.setattr(dialer, "PLAIN_TURNS", 10)
    monkeypatch.setattr(dialer, "PLAIN_TURN_S", 60)
    monkeypatch.setattr(sender_module, "WAIT_S_MAX", 0.01)
    monkeypatch.setattr(dialer, "CONNECT_S", 60)
    async with stalled_server() as (port, writers), Shop(tmp_path).sender(proxy=f"http://127.0.0.1:{port}" * has_proxy) as sender:
        jobs = [
            a_callback(url.format(n=n, port=port), tenant=tenant.format(n=n), timeout_s=60, may_wait="flexible" in url) for n in range(12)
        ]
        calls = [asyncio.create_task(sender.call(job)) for job in jobs]
        await until(lambda: len(writers) + sum(call.done() for call in calls) == 12)
        for call in calls:
            call.cancel()
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert len(writers) == connection_count
    assert sum(isinstance(result, ServerBusy) for result in results) == 12 - connection_count


@pytest.mark.parametrize("is_backlog_full", [False, True])
async def test_a_call_whose_spare_turn_hangs_too_is_requeued(tmp_path, monkeypatch, is_backlog_full):
    """Both names lead to one slow server, so the second call would use up its `timeout_s` in the backlog."""
    monkeypatch.setattr(dialer, "TLS_TURNS", 1)
    monkeypatch.setattr(dialer, "CONNECT_S", 60)
    monkeypatch.setattr(server_turns, "STALLED_S", 0)
    monkeypatch.setattr(sender_module, "WAIT_S_MAX", 0.1)
    with socket.create_server(("127.0.0.1", 0), backlog=0 if is_backlog_full else 8) as listener:
        port, progress = listener.getsockname()[1], HttpRequestProgress("default")
        async with Shop(tmp_path).sender() as sender:
            first = asyncio.create_task(sender.call(a_callback(f"https://t1.example:{port}", timeout_s=60), progress))
            await until(lambda: progress.is_in_handshake)
            with pytest.raises(ServerBusy):
                await sender.call(a_callback(f"https://t2.example:{port}", timeout_s=10))
            assert first.cancel()


@pytest.mark.parametrize("is_long", [False, True])
async def test_a_turn_without_tls_ends_with_the_response_or_after_a_while(tmp_path, monkeypatch, is_long):
    monkeypatch.setattr(dialer, "PLAIN_TURNS", 1)
    monkeypatch.setattr(dialer, "PLAIN_TURN_S", 0.01 if is_long else 60)
    together = asyncio.Barrier(5 if is_long else 1)

    async def respond(writer):
        await together.wait()
        writer.write(OK)

    async with Shop(tmp_path).sender() as sender, Receiver([respond]) as receiver:
        responses = await asyncio.gather(*(sender.call(a_callback(receiver.url, timeout_s=60, may_wait=True)) for _ in range(5)))
    assert [response.status for response in responses] == [200] * 5


async def test_each_call_has_the_whole_time_for_connecting_once_it_has_its_turn(tmp_path, monkeypatch):
    monkeypatch.setattr(dialer, "TLS_TURNS", 1)
    monkeypatch.setattr(dialer, "CONNECT_S", 0.1)
    async with stalled_server() as (port, _), Shop(tmp_path).sender(proxy=f"http://127.0.0.1:{port}") as sender:
        progress = [HttpRequestProgress("default") for _ in range(4)]
        failures = await asyncio.gather(*(sender.call(a_callback(f"https://{HOST}", timeout_s=60), each) for each in progress))
    assert {failure.message for failure in failures} == {"the connection attempt timed out after 0.1 s"}
    assert progress[-1].is_dialled


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("has_proxy", [False, True])
def test_a_handshake_may_wait_in_the_backlog_for_longer_than_connecting_may_take(tmp_path, monkeypatch, has_proxy, run):
    monkeypatch.setattr(dialer, "CONNECT_S", 2)
    shop = Shop(tmp_path)

    def serve_late():
        with listener.accept()[0] as connection:
            connection.settimeout(30)
            if has_proxy:
                connection.recv(65_536)
                connection.sendall(b"HTTP/1.1 200 Connected\r\n\r\n")
            time.sleep(2.2)
            with shop.receiver().tls.wrap_socket(connection, server_side=True) as secure:
                secure.recv(65_536)
                secure.sendall(OK)

    async def call(port):
        async with shop.sender(proxy=f"http://127.0.0.1:{port}" * has_proxy) as sender:
            return await sender.call(a_callback(f"https://{HOST}:{port}", method="GET", timeout_s=60))

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as threads:
        listener.settimeout(30)
        threads.submit(serve_late)
        assert threads.submit(run, call(listener.getsockname()[1])).result().status == 200


async def test_cancelled_calls_that_have_not_been_sent_are_dropped(tmp_path, monkeypatch):
    """One call is in its handshake, and the other is waiting for its turn."""
    monkeypatch.setattr(dialer, "TLS_TURNS", 1)
    async with stalled_server() as (port, _), FakeNode(tmp_path) as node, executing(node):
        jobs = [a_callback(f"https://127.0.0.1:{port}", number=number, timeout_s=60) for number in range(2)]
        node.cancelled = {job.lease_token for job in jobs}
        await node.give(*jobs)
        await node.until(lambda: len(node.ends) == 2)
    assert [end["outcome"] for end in node.ends.values()] == ["cancelled"] * 2


async def test_waiting_calls_are_sent_while_another_server_hangs(tmp_path, monkeypatch):
    monkeypatch.setattr(dialer, "TLS_TURNS", 1)
    monkeypatch.setattr(dialer, "CONNECT_S", 60)
    shop = Shop(tmp_path)
    async with stalled_server() as (port, writers), shop.sender() as sender, shop.receiver() as receiver:
        hanging = asyncio.create_task(sender.call(a_callback(f"https://{HOST}:{port}", timeout_s=60)))
        await until(lambda: writers)
        responses = await asyncio.gather(*(sender.call(a_callback(f"https://{HOST}:{receiver.port}", timeout_s=60)) for _ in range(5)))
        assert [response.status for response in responses] == [200] * 5
        assert hanging.cancel()


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_an_unknown_name_is_a_dns_failure(tmp_path, monkeypatch, scheme):
    def nobody(_host):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    async with Shop(tmp_path).sender() as sender:
        monkeypatch.setattr(sender._names, "_lookup", nobody)
        failure = await sender.call(a_callback(f"{scheme}://{HOST}:8"))
    assert (failure.trouble, failure.message) == ("dns", f"cannot connect to {HOST}:8: Name or service not known")


class NodeWithSlowReleases(FakeNode):
    def __init__(self, folder):
        super().__init__(folder)
        self.is_asked, self.may_respond = asyncio.Event(), asyncio.Event()

    async def __aexit__(self, *error):
        self.may_respond.set()
        await super().__aexit__(*error)

    async def _release(self, request):
        self.is_asked.set()
        await self.may_respond.wait()
        return await super()._release(request)


async def test_calls_without_a_turn_use_no_attempt_and_hold_up_no_other_tenant(tmp_path, monkeypatch):
    monkeypatch.setattr(sender_module, "WAIT_S_MAX", 0.01)
    monkeypatch.setattr(dialer, "CONNECT_S", 60)
    async with (
        stalled_server() as (port, writers),
        NodeWithSlowReleases(tmp_path) as node,
        Receiver() as healthy,
        executing(node, drain_s=0),
    ):
        await node.give(*(a_callback(f"https://127.0.0.1:{port}", number=number, timeout_s=60) for number in range(228)))
        await node.is_asked.wait()
        await until(lambda: len(writers) == 128)
        await node.give(other := a_callback(healthy.url, number=999, tenant="other"))
        await node.until(lambda: other.lease_token in node.ends)
        node.may_respond.set()
        await node.until(lambda: len(node.released) == 100)
    assert len(set(node.released)) == 228  # the shutdown returns the others
    assert [*node.ends] == [other.lease_token]


async def test_an_error_names_the_handshake_that_hangs_or_is_closed(tmp_path):
    async with stalled_server() as (port, writers), Shop(tmp_path).sender() as sender:
        closed = asyncio.create_task(sender.call(a_callback(f"https://{HOST}:{port}", timeout_s=60)))
        await until(lambda: writers)
        writers[0].write_eof()
        assert (await closed).message.endswith(f"{port}: the TLS handshake failed: the server closed the connection")
        hanging = await sender.call(a_callback(f"https://{HOST}:{port}", timeout_s=2))
        assert (hanging.message, hanging.is_unsent) == ("the TLS handshake was not complete after 2 s (timeout_s)", True)


@pytest.mark.blocking_allowed
def test_a_connection_that_is_abandoned_as_its_handshake_ends_logs_nothing(tmp_path, caplog):
    shop, errors = Shop(tmp_path), []

    async def abandon_at_each_step(url):
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(context) or report_loop_error(loop, context))
        async with asyncio.timeout(60), shop.sender() as sender:
            while not errors:
                for steps in range(3):
                    call = asyncio.create_task(sender.call(a_callback(url), progress := HttpRequestProgress("default")))
                    while not (progress.is_in_handshake or call.done()):  # noqa: ASYNC110
                        await asyncio.sleep(0)
                    for _ in range(steps):
                        await asyncio.sleep(0)
                    time.sleep(0.05)  # noqa: ASYNC251  # the server responds while the loop is busy
                    call.cancel()
                    await asyncio.wait([call])
        loop.call_exception_handler({"message": "another error"})

    with http_server("127.0.0.1", lambda _: answer(200, Connection="close"), shop.receiver().tls) as server:
        uvloop.run(abandon_at_each_step(server.url.replace("127.0.0.1", HOST)))
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == ["another error"]


HAPROXY = """
global
    maxconn 450
    nbthread 1
defaults
    mode tcp
    timeout connect 100s
    timeout client 100s
    timeout server 100s
listen by_name
    bind fd@{fd}
    tcp-request inspect-delay 100s
    tcp-request content accept if {{ req.ssl_hello_type 1 }}
    use-server healthy if {{ req.ssl_sni shop.example }}
    server healthy 127.0.0.1:{healthy} weight 0
    server frozen 127.0.0.1:{frozen}
"""


@pytest.mark.skipif(not shutil.which("haproxy"), reason="needs haproxy")
@pytest.mark.parametrize(("tenants", "held_count"), [([f"t{n // 10}" for n in range(300)], 240), (["default"] * 200, 128)], ids=["30", "1"])
async def test_a_frozen_server_behind_haproxy_does_not_hold_up_a_healthy_one(tmp_path, tenants, held_count):
    shop = Shop(tmp_path)
    async with stalled_server() as (frozen, writers), shop.receiver() as healthy, shop.sender() as sender:
        with socket.create_server(("127.0.0.1", 0), backlog=512) as listener:
            port, fd = listener.getsockname()[1], listener.fileno()
            (config := tmp_path / "haproxy.cfg").write_text(HAPROXY.format(fd=fd, healthy=healthy.port, frozen=frozen))
            haproxy = await asyncio.create_subprocess_exec("haproxy", "-f", config, pass_fds=[fd])
        jobs = [a_callback(f"https://{tenant}.example:{port}", tenant=tenant, timeout_s=60) for tenant in tenants]
        hanging = [asyncio.create_task(sender.call(job)) for job in jobs]
        try:
            await until(lambda: len(writers) >= held_count)
            began_s = time.monotonic()
            responses = await asyncio.gather(*(sender.call(a_callback(f"https://{HOST}:{port}", timeout_s=60)) for _ in range(10)))
            print(f"ten healthy calls took {time.monotonic() - began_s:.2f} s")
            assert [response.status for response in responses] == [200] * 10
            assert sum(not call.done() for call in hanging) >= held_count
        finally:
            for call in hanging:
                call.cancel()
            await asyncio.gather(*hanging, return_exceptions=True)
            haproxy.kill()
            await haproxy.wait()
