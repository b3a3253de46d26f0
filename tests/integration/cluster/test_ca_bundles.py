"""Which certificate of a file the warning about expiry names."""

import ssl
from datetime import timedelta
from pathlib import Path

import pytest

from tests.harness.certificates import Authority
from wheelsched.core.instants import format_instant
from wheelsched.node.certificate_watch import CertificateWatch
from wheelsched.runtime.tls import ExpiringTlsContext, certificate_end_s, load_authority, load_certificate

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("ca_bundles")]


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    authority, found = Authority(tmp_path_factory.mktemp("certificates")), {}
    for name, days_left in {"retired": -300, "expired": -1, "expiring": 2, "current": 300}.items():
        found[name] = authority.issue(name, "DNS:shop")
        authority.backdate(name, age=timedelta(days=700), left=timedelta(days=days_left))
    return found


@pytest.mark.parametrize(
    ("file_name", "members", "named"),
    [
        ("ca.pem", ("current", "retired"), None),
        ("ca.pem", ("retired", "expiring"), "expiring"),
        ("ca.pem", ("current", "retired", "expiring"), "expiring"),
        ("ca.pem", ("expired", "retired"), "expired"),
        ("client.pem", ("current", "retired"), "retired"),
    ],
)
def test_an_expired_certificate_is_ignored_only_in_a_bundle_that_outlives_it(tmp_path, certificates, file_name, members, named):
    file = tmp_path / "acme/api.example.org" / file_name
    file.parent.mkdir(parents=True)
    file.write_text("".join(Path(certificates[name].cert_file).read_text() for name in members))
    expected = [certificate_end_s(str(certificates[named].cert_file))] if named else []
    watch = CertificateWatch(str(tmp_path))
    assert [certificate.end_s for certificate in watch._scan()] == expected

    port = ExpiringTlsContext(ssl.PROTOCOL_TLS_SERVER)
    if file_name == "ca.pem":
        load_authority(port, "cluster.tls.ca_file", str(file))
    else:
        load_certificate(port, "http.tls", str(file), str(certificates["current"].key_file))
    watch.ports.append(lambda: port.certificates)
    for detail, end_s in zip(watch.check().values(), expected, strict=True):
        assert format_instant(end_s * 1_000) in detail
