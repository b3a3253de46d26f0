"""`doctor` notices a host name that resolves to loopback on its own machine."""

import socket

import pytest

from wheelsched.cli.doctor import examine
from wheelsched.core.settings import ClusterSettings, HttpSettings, NodeAddress, NodeSettings, Settings

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("own", "other", "peer_listen", "is_reported"),
    [
        (["127.0.1.1"], "192.0.2.2", "", True),
        (["127.0.1.1"], "192.0.2.2", "0.0.0.0:7080", False),
        (["127.0.1.1", "192.0.2.1"], "192.0.2.2", "", False),
        (["127.0.1.1"], "127.0.1.2", "", False),
    ],
)
def test_doctor_names_a_loopback_address_that_peers_cannot_reach(monkeypatch, tmp_path, own, other, peer_listen, is_reported):
    hosts = {"n1": own, "n2": [other]}
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, port, **_: [(0, 0, 0, "", (address, port)) for address in hosts[host]])
    cluster = ClusterSettings(nodes=tuple(NodeAddress(id=name, http=f"{name}:8080", peer=f"{name}:7080") for name in hosts))
    node = NodeSettings(id="n1", peer_listen=peer_listen, data_dir=str(tmp_path))
    findings = examine(Settings(cluster=cluster, node=node, http=HttpSettings(port=0)))
    assert any("n1:7080 resolves to the loopback address 127.0.1.1" in finding.found for finding in findings) == is_reported
