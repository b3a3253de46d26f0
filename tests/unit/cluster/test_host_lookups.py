"""Nodes connect by host name although the name servers are slow or down."""

import asyncio
import socket
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from tests.harness.virtual_loop import LoopClock
from tests.unit.cluster.test_transport import Node, running
from wheelsched.cluster.transport.options import TransportOptions
from wheelsched.cluster.transport.peer import PeerAddress

pytestmark = pytest.mark.virtual_time

SILENT = "127.0.0.9"


@asynccontextmanager
async def dialing(monkeypatch, *, delay_s=0, error=0):
    """Yield a fake name server, a node, and a function that makes the node dial its peer anew by host name."""
    loop, dns = asyncio.get_running_loop(), SimpleNamespace(delay_s=delay_s, error=error, count=0, addresses=["127.0.0.1"], dialed=[])
    create_connection = loop.create_connection

    async def look_up(*_arguments, **_options):
        dns.count += 1
        await asyncio.sleep(dns.delay_s)
        if dns.error:
            raise socket.gaierror(dns.error, "no answer")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0)) for address in dns.addresses]

    async def connect(factory, host, port, **options):
        dns.dialed.append(host)
        if host == "n2.test":
            await look_up()
        elif host == SILENT:
            await asyncio.Event().wait()
        elif host == "::1":
            raise ConnectionRefusedError
        return await create_connection(factory, host, port, **options)

    def dial():
        one.transport.set_peers({})
        one.transport.set_peers({2: PeerAddress("n2", "n2.test", two.transport.port)})

    monkeypatch.setattr(loop, "getaddrinfo", look_up)
    monkeypatch.setattr(loop, "create_connection", connect)
    one, two = (Node(number, clock=LoopClock(), options=TransportOptions()) for number in (1, 2))
    async with running(one, two, meet=False):
        two.knows(one)
        dial()
        yield dns, one, dial


async def test_one_slow_lookup_is_awaited_and_logged(monkeypatch):
    with capture_logs() as logs:
        async with dialing(monkeypatch, delay_s=10) as (dns, node, _):
            await node.transport.wait_connected(2)
            assert dns.count == 1 and node.failures.empty()
    assert [line["host"] for line in logs if line["event"] == "peer_lookup_slow"] == ["n2.test"]


@pytest.mark.parametrize("delay_s", [0, 3_600])
async def test_the_last_address_is_used_while_the_name_servers_are_down(monkeypatch, delay_s):
    async with dialing(monkeypatch) as (dns, node, dial):
        await node.transport.wait_connected(2)
        dns.delay_s, dns.error = delay_s, socket.EAI_AGAIN
        dial()
        await node.transport.wait_connected(2)
        assert node.failures.empty()


async def test_a_deleted_name_is_reported_and_its_new_addresses_are_tried_in_turn(monkeypatch):
    async with dialing(monkeypatch) as (dns, node, dial):
        await node.transport.wait_connected(2)
        dns.error = socket.EAI_NONAME
        dial()
        assert "the DNS lookup of n2.test failed" in await node.failures.get()
        dns.error, dns.addresses = 0, ["::1", "127.0.0.2"]
        await node.transport.wait_connected(2)
        assert dns.dialed[-2:] == dns.addresses


async def test_a_silent_address_does_not_hide_the_others_and_the_last_that_worked_comes_first(monkeypatch):
    async with dialing(monkeypatch) as (dns, node, dial), asyncio.timeout(60):
        await node.transport.wait_connected(2)
        dns.addresses, dns.dialed = [SILENT, "127.0.0.2"], []
        for _ in range(2):
            dial()
            await node.transport.wait_connected(2)
        assert [address for address in dns.dialed if address in dns.addresses] == [SILENT, "127.0.0.2", "127.0.0.2"]
