"""Every kind of connection rejects the TLS versions below its documented minimum."""

import ssl
from contextlib import suppress
from ssl import TLSVersion

import pytest

from tests.harness.certificates import Authority
from wheelsched.client.access import Access
from wheelsched.cluster.transport.setup import read_tls
from wheelsched.core.settings import HttpTlsSettings, PeerTlsSettings
from wheelsched.executor.host_secrets import CallbackHostSecretCache
from wheelsched.runtime.tls import client_port_context

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:ssl.TLSVersion:DeprecationWarning")]
VERSIONS = [TLSVersion.TLSv1, TLSVersion.TLSv1_1, TLSVersion.TLSv1_2, TLSVersion.TLSv1_3]


def connects(client, server):
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [client.wrap_bio(to_client, to_server, server_hostname="n1"), server.wrap_bio(to_server, to_client, server_side=True)]
    with suppress(ssl.SSLError):
        for side in sides * 3:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    return all(side.version() for side in sides)


def test_old_tls_versions_are_rejected(tmp_path):
    (folder := tmp_path / "default/n1").mkdir(parents=True)
    authority = Authority(folder, is_plain=True)
    certificate = authority.issue("n1", "DNS:n1")
    files = {"cert_file": certificate.cert_file, "key_file": certificate.key_file}

    def speaking_only(version, protocol):
        context = ssl.SSLContext(protocol)
        context.set_ciphers("ALL:@SECLEVEL=0")
        context.minimum_version = context.maximum_version = version
        context.load_cert_chain(certificate.both_file)
        context.load_verify_locations(authority.ca_file)
        return context

    clients = {version: speaking_only(version, ssl.PROTOCOL_TLS_CLIENT) for version in VERSIONS}
    servers = {version: speaking_only(version, ssl.PROTOCOL_TLS_SERVER) for version in VERSIONS}
    assert all(connects(clients[version], servers[version]) for version in VERSIONS), "this OpenSSL cannot speak the old versions"

    def accepted_by(context):
        if context.protocol == ssl.PROTOCOL_TLS_SERVER:
            return [version for version in VERSIONS if connects(clients[version], context)]
        return [version for version in VERSIONS if connects(context, servers[version])]

    peer = read_tls(PeerTlsSettings(ca_file=authority.ca_file, **files))
    assert accepted_by(peer.listener) == accepted_by(peer.caller) == [TLSVersion.TLSv1_3]
    modern = [TLSVersion.TLSv1_2, TLSVersion.TLSv1_3]
    assert accepted_by(client_port_context(HttpTlsSettings(**files))) == modern
    assert accepted_by(CallbackHostSecretCache(str(tmp_path)).get("default", "n1").tls) == modern
    assert accepted_by(Access(ca_file=authority.ca_file, environment={}).tls) == modern
