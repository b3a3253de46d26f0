"""`wheelsched doctor` checks a node's peer certificate as the other nodes will."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.certificates import Authority
from wheelsched.cli.doctor import examine
from wheelsched.core.settings import ClusterSettings, NodeAddress, NodeSettings, PeerTlsSettings, Settings


@pytest.mark.slow
@pytest.mark.parametrize(
    ("node", "days", "verdict", "found"),
    [("n1", 2, "good", "is for n1, n2"), ("n4", 2, "bad", "is for n1, n2, not for n4"), ("n1", -1, "bad", "has expired")],
)
def test_the_certificate_must_be_valid_and_name_the_node(tmp_path: Path, node: str, days: int, verdict: str, found: str) -> None:
    authority = Authority(tmp_path)
    issued = authority.issue("nodes", "DNS:n1", "DNS:n2", days=days)
    tls = PeerTlsSettings(cert_file=issued.cert_file, key_file=issued.key_file, ca_file=authority.ca_file)
    cluster = ClusterSettings(nodes=(NodeAddress(id=node, http="127.0.0.1:8080", peer="127.0.0.1:7080"),), tls=tls)
    findings = examine(Settings(cluster=cluster, node=NodeSettings(id=node, data_dir=str(tmp_path))))
    (finding,) = [finding for finding in findings if finding.check == "peer TLS"]
    assert finding.verdict == verdict and found in finding.found
