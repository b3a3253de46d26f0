"""A certificate that peers would reject is noticed when it is loaded, and not only at the next connection."""

import asyncio

import pytest
from structlog.testing import capture_logs

from tests.harness.certificates import Authority
from tests.unit.cluster.test_transport import Node, running
from wheelsched.cluster.transport import setup
from wheelsched.core.settings import PeerTlsSettings
from wheelsched.runtime.file_watcher import FileWatcher

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]


def node_with_certificate(authority, number, files, **options):
    made = authority.issue(f"n{number}", f"DNS:n{number}", **options)
    settings = PeerTlsSettings(cert_file=made.cert_file, key_file=made.key_file, ca_file=authority.ca_file)
    node = Node(number, tls=setup.read_tls(settings))
    setup.follow_tls(node.transport, files, settings)
    return node


async def events_of_reload(files):
    with capture_logs() as logs:
        await files.reload()
    return [line["event"] for line in logs]


@pytest.mark.parametrize(("name", "options"), [("DNS:n1", {"usage": "serverAuth"}), ("DNS:n1", {"days": -1}), ("DNS:other", {})])
async def test_a_bad_renewal_does_not_replace_a_working_certificate(tmp_path, name, options):
    authority, files = Authority(tmp_path), FileWatcher()
    one, two = (node_with_certificate(authority, number, files) for number in (1, 2))
    authority.issue("n1", name, **options)
    assert [await events_of_reload(files) for _ in range(2)] == [["file_unusable"], []]
    async with running(one, two):
        assert await one.transport.request(2, "echo", b"hello", 20_000) == b"hello"


async def test_a_rejected_certificate_is_used_once_it_has_become_valid(tmp_path, monkeypatch):
    authority, files = Authority(tmp_path), FileWatcher()
    old = node_with_certificate(authority, 1, files).transport.tls
    authority.issue("n1", "DNS:n1")
    monkeypatch.setattr(setup, "certificate_problem", lambda tls, _names: "" if tls is old else "not yet valid")
    assert await events_of_reload(files) == ["file_unusable"]
    monkeypatch.undo()
    assert await events_of_reload(files) == ["file_reloaded"]


async def test_a_node_without_a_working_certificate_warns_and_its_peer_logs_why_the_handshake_failed(tmp_path):
    authority, files = Authority(tmp_path), FileWatcher()
    one, two = node_with_certificate(authority, 1, files, usage="serverAuth"), node_with_certificate(authority, 2, files)
    authority.issue("n1", "DNS:n1", usage="serverAuth")
    assert await events_of_reload(files) == ["peer_certificate_unusable", "file_reloaded"]
    with capture_logs() as logs:
        async with running(one, two, meet=False), asyncio.timeout(60):
            one.knows(two)
            while not any(line["event"] == "peer_refused" and "certificate purpose" in line["reason"] for line in logs):
                await one.failures.get()
