"""A name's addresses share one timeout."""

import selectors
import socket
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from tests.support.fake_server import FakeServer
from wheelsched.client import Client, connecting

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.blocking_allowed]


@pytest.fixture
def dropping():
    """Return an address that drops new connections, because its queue is full."""
    with ExitStack() as stack:
        address = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0)).getsockname()
        stack.enter_context(socket.create_connection(address))
        yield address


@pytest.fixture
def refusing():
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()


def resolve_to(monkeypatch, *addresses):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(socket.AF_INET, socket.SOCK_STREAM, 6, "", each) for each in addresses])


@pytest.mark.parametrize("count", [2, 3, 40])
def test_all_addresses_are_tried_within_the_timeout(dropping, monkeypatch, count):
    waits_s = []

    def select(_self, wait_s):
        waits_s.append(wait_s)
        return []

    resolve_to(monkeypatch, *[dropping] * count)
    monkeypatch.setattr(selectors.DefaultSelector, "select", select)
    monkeypatch.setattr(connecting, "time", SimpleNamespace(monotonic=lambda: sum(waits_s)))
    with pytest.raises(TimeoutError):
        connecting.connect("localhost", 80, 3)
    assert len(waits_s) == count and sum(waits_s) == pytest.approx(3) and min(waits_s) > 0.07


def test_a_client_passes_addresses_that_are_down_in_one_try(dropping, refusing, monkeypatch):
    with FakeServer() as server:
        # Tried in turn for 5 seconds each, these addresses would outlast the deadline.
        resolve_to(monkeypatch, *[dropping] * 3, refusing, ("127.0.0.1", int(server.url.rpartition(":")[2])))
        with Client("http://localhost", retries=0, enqueue_timeout_s=12) as client:
            assert client.jobs.create("mail").job_id in server.jobs


def test_refusals_are_reported_as_such(refusing, monkeypatch):
    resolve_to(monkeypatch, refusing, refusing)
    with pytest.raises(ConnectionRefusedError):
        connecting.connect("localhost", 80, 30)
