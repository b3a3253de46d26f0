"""Builds a transport from a node's settings.

These functions read certificate, key and secret files, so call them before the event loop starts or on a thread.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import structlog

from wheelsched import __version__
from wheelsched.cluster.transport.handshake import HandshakeIdentity, certificate_names
from wheelsched.cluster.transport.options import PeerTlsContexts, TransportCallbacks, TransportOptions
from wheelsched.cluster.transport.peer import PeerAddress
from wheelsched.cluster.transport.transport import Transport
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.core.node_process_layout import split_process_name
from wheelsched.core.settings import ClusterSettings, PeerTlsSettings, Settings, peer_listener, raft_ids, shared_settings, split_address
from wheelsched.core.text_files import SMALL_FILE_BYTES_MAX, TextFileReadError, read_bytes
from wheelsched.core.tokens import secret_of
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_SERVED
from wheelsched.runtime.file_watcher import FileWatcher
from wheelsched.runtime.tls import ExpiringTlsContext, load_authority, load_certificate

SECRET_BYTES_MIN: Final = 16

log = structlog.get_logger(__name__)


def make_transport(
    settings: Settings,
    handlers: TransportCallbacks,
    *,
    incarnation: bytes,
    cluster_id: bytes,
    clock: Clock,
    rng: Rng,
    raft_id: int = 0,
    formats: tuple[int, int] = (OLDEST_SERVED, NEWEST_FORMAT),
) -> Transport:
    """Build the transport for a node that is listed in `cluster.nodes`.

    `rng`: also generates handshake nonces, so it must be unpredictable.
    `raft_id`: the id of a node that replaced another of the same name, or 0 to derive the id from the name.
    `formats`: the lowest and highest storage format that this node supports, which the handshake offers as its protocol versions.

    Raise `ValueError`, naming the setting, if a file cannot be used.
    """
    cluster = settings.cluster
    ids = raft_ids(node.id for node in cluster.nodes)
    own = next(node for node in cluster.nodes if node.id == settings.node.id)
    identity = HandshakeIdentity(
        cluster_name=cluster.name,
        name=own.id,
        raft_id=raft_id or ids[own.id],
        incarnation=incarnation,
        cluster_id=cluster_id,
        group_count=cluster.group_count,
        partition_count=PARTITION_COUNT,
        release=__version__,
        settings=shared_settings(settings),
        versions=formats,
    )
    if cluster.secret_file:
        identity = _with_secrets(identity, read_secrets(cluster))
    peers = {ids[node.id]: PeerAddress(node.id, *split_address(node.peer)) for node in cluster.nodes if node.id != own.id}
    tls = read_tls(cluster.tls) if cluster.tls.cert_file else None
    if tls is not None and (problem := certificate_problem(tls, _certified_names(identity))):
        log.warning("peer_certificate_unusable", error=problem)
    options = TransportOptions(snapshot_bytes_per_s=cluster.snapshot_mib_per_s * 1024 * 1024)
    return Transport(identity, split_address(peer_listener(settings)), peers, handlers, clock=clock, rng=rng, tls=tls, options=options)


def read_tls(settings: PeerTlsSettings) -> PeerTlsContexts:
    """Load the contexts for mutual TLS 1.3.

    Host names are not checked. Instead, `handshake.certificate_refusal` checks that a certificate names the node's id.
    """
    contexts = []
    for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER):
        context = ExpiringTlsContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        load_authority(context, "cluster.tls.ca_file", settings.ca_file)
        load_certificate(context, "cluster.tls", settings.cert_file, settings.key_file)
        contexts.append(context)
    return PeerTlsContexts(caller=contexts[0], listener=contexts[1], mode=settings.mode, certificates=contexts[0].certificates)


def verified_names(tls: PeerTlsContexts) -> set[str]:
    """Return the names in this node's certificate after a handshake with itself, in memory. Raise `ssl.SSLError` if that fails."""
    to_listener, to_caller = ssl.MemoryBIO(), ssl.MemoryBIO()
    caller, listener = tls.caller.wrap_bio(to_caller, to_listener), tls.listener.wrap_bio(to_listener, to_caller, server_side=True)
    for side in (caller, listener, caller, listener):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return certificate_names(caller.getpeercert())


def certificate_problem(tls: PeerTlsContexts, names: Sequence[str]) -> str:
    """Return why peers with the same CA would reject this node's certificate, which needs one of `names`, or an empty string."""
    try:
        found = verified_names(tls)
    except (ValueError, OSError) as error:
        reason = str(error)
    else:
        if not found.isdisjoint(names):
            return ""
        reason = f"it is for {', '.join(sorted(found)) or 'no name'}"
    return (
        f"other nodes will reject the certificate in cluster.tls.cert_file: {reason}; "
        f"issue one with DNS:{names[0]} from the cluster's CA, for both serverAuth and clientAuth"
    )


def _certified_names(identity: HandshakeIdentity) -> list[str]:
    if dict(identity.settings).get("cluster.processes", "1") == "1":
        return [identity.name]
    return [split_process_name(identity.name)[0], identity.name]


def follow_tls(transport: Transport, files: FileWatcher, settings: PeerTlsSettings) -> None:
    """Watch the certificate, key and authority files, and use their new contents for new connections.

    Files that peers would reject never replace ones that work, because open connections would hide that until the next interruption.
    """
    names, is_starting = _certified_names(transport.identity), True

    def reload() -> None:
        tls = read_tls(settings)
        if not is_starting and (problem := certificate_problem(tls, names)):
            if transport.tls is not None and not certificate_problem(transport.tls, names):
                raise ValueError(problem)
            log.warning("peer_certificate_unusable", error=problem)
        transport.tls = tls

    files.follow([settings.cert_file, settings.key_file, settings.ca_file], reload)
    is_starting = False


def follow_secrets(transport: Transport, files: FileWatcher, cluster: ClusterSettings) -> None:
    """Watch the secret files, and use their new contents for new connections."""

    def use(secrets: ClusterSecrets) -> None:
        transport.identity = _with_secrets(transport.identity, secrets)

    paths = [path for path in (cluster.secret_file, cluster.extra_secret_file) if path]
    use(files.follow(paths, partial(read_secrets, cluster), on_reload=use).value)


class ClusterSecrets(NamedTuple):
    """The contents of the secret files. See `HandshakeIdentity` for what each is used for."""

    secret: bytes
    extra_secret: bytes


def read_secrets(cluster: ClusterSettings) -> ClusterSecrets:
    """Read the secret files. Raise a `ValueError` that starts with the setting's name if one is unusable."""
    secret, extra = read_secret(cluster.secret_file), cluster.extra_secret_file
    extra_secret = read_secret(extra, setting="cluster.extra_secret_file", may_be_empty=True) if extra else b""
    return ClusterSecrets(secret, extra_secret)


def _with_secrets(identity: HandshakeIdentity, secrets: ClusterSecrets) -> HandshakeIdentity:
    return replace(identity, secret=secrets.secret, extra_secret=secrets.extra_secret)


def read_secret(file: str, *, setting: str = "cluster.secret_file", may_be_empty: bool = False) -> bytes:
    """Return the secret in `file` without surrounding whitespace. Raise `ValueError` if it is unreadable or too short."""
    try:
        secret = secret_of(read_bytes(file, bytes_max=SMALL_FILE_BYTES_MAX))
    except OSError as error:
        raise ValueError(f"{setting} {file} cannot be read: {error.strerror}") from error
    except TextFileReadError as error:
        raise ValueError(f"{setting} {file} cannot be read: {error}") from error
    if len(secret) < SECRET_BYTES_MIN and (secret or not may_be_empty):
        raise ValueError(f"{setting} {file} has only {len(secret)} bytes; use at least {SECRET_BYTES_MIN} random bytes")
    return secret
