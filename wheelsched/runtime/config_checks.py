"""Checks settings against each other, and checks the files and addresses that they name."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator

from wheelsched.core.instants import parse_instant
from wheelsched.core.node_process_layout import process_errors
from wheelsched.core.settings import AuthSettings, Settings, peer_listener, raft_ids, split_address
from wheelsched.core.text_files import SMALL_FILE_BYTES_MAX, read_bytes
from wheelsched.core.tokens import tokens_of
from wheelsched.core.urls import check_store_url
from wheelsched.model.formats import format_max_problem
from wheelsched.runtime.config_effects import ineffective_settings
from wheelsched.runtime.tls import client_port_context


def find_contradictions(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield (setting name, message) for each conflict between settings, and for each value that fails a check specific to its setting.

    Types and bounds have been checked already.
    """
    groups = settings.cluster.group_count
    if groups & (groups - 1):
        below = 1 << (groups.bit_length() - 1)
        yield "cluster.group_count", f"cluster.group_count {groups} is not a power of two; use {below} or {below * 2}"
    yield from _cluster_contradictions(settings)
    yield from process_errors(settings)
    yield from _client_security_errors(settings)
    yield from _peer_security_errors(settings)
    yield from ineffective_settings(settings)
    for number, text in enumerate(settings.executor.allow_networks):
        try:
            ipaddress.ip_network(text)
        except ValueError as error:
            yield f"executor.allow_networks[{number}]", f"executor.allow_networks {text!r} is not a valid network: {error}"
    if settings.executor.proxy and settings.executor.proxy_auth_file:
        try:
            read_proxy_credentials(settings.executor.proxy_auth_file)
        except ValueError as error:
            yield "executor.proxy_auth_file", str(error)
    for key, url in (("blobs.url", settings.blobs.url), ("archive.url", settings.archive.url), ("backups.url", settings.backups.url)):
        try:
            if url:
                check_store_url(url)
        except ValueError as error:
            yield key, f"{key} {error}"
    if settings.blobs.url and f"{settings.backups.url.rstrip('/')}/".startswith(f"{settings.blobs.url.rstrip('/')}/"):
        yield "backups.url", "backups.url is within blobs.url, where old files are deleted; give each its own prefix"
    store = settings.store
    if store.free_bytes_stop > store.free_bytes_min:
        yield (
            "store.free_bytes_stop",
            (
                f"store.free_bytes_stop {store.free_bytes_stop:,} is above store.free_bytes_min {store.free_bytes_min:,}; lower it, or "
                "the node would stop before it starts rejecting new jobs"
            ),
        )
    if settings.clock.start and settings.clock.kind != "virtual":
        yield "clock.start", "clock.start applies only to a virtual clock; set clock.kind to virtual, or remove clock.start"
    if settings.clock.start:
        try:
            parse_instant(settings.clock.start)
        except ValueError as error:
            yield "clock.start", f"clock.start {settings.clock.start!r} {error}"


def _client_security_errors(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield errors for TLS and authentication settings that would leave the HTTP API unprotected or unusable."""
    auth, http = settings.auth, settings.http
    if http.tls.client_ca_file and not http.tls.cert_file:
        yield "http.tls.client_ca_file", "http.tls.client_ca_file requires TLS; set http.tls.cert_file"
    if bool(http.tls.cert_file) != bool(http.tls.key_file):
        given, empty = ("cert_file", "key_file") if http.tls.cert_file else ("key_file", "cert_file")
        yield f"http.tls.{given}", f"http.tls.{given} requires http.tls.{empty}; set both"
    elif http.tls.cert_file:
        try:
            client_port_context(http.tls)
        except ValueError as error:
            yield "http.tls.cert_file", str(error)
    if not is_loopback(http.host):
        reachable = f"http.host {http.host} is reachable from other machines"
        if auth.mode == "none":
            yield "http.host", f"{reachable} and auth.mode is none; set auth.mode to token, or listen on 127.0.0.1"
        elif not http.tls.cert_file and not http.behind_proxy:
            yield (
                "http.host",
                f"{reachable} and tokens would be sent unencrypted; set http.tls, or set http.behind_proxy if a proxy terminates TLS",
            )
    if not auth.strict_queues:
        yield (
            "auth.strict_queues",
            "auth.strict_queues cannot be turned off; remove the setting, and give each program a token for all the queues that it uses",
        )
    if auth.mode == "token":
        if not auth.admin_token_file:
            yield (
                "auth.mode",
                "auth.mode token requires auth.admin_token_file; create the file with `wheelsched tokens new > admin-token`",
            )
            return
        try:
            read_admin_tokens(auth)
        except ValueError as error:
            yield "auth.admin_token_file", str(error)


def read_admin_tokens(auth: AuthSettings) -> tuple[str, ...]:
    """Return the tokens in `auth.admin_token_file`. Raise a `ValueError` that names the setting if the file is unusable."""
    file = auth.admin_token_file
    try:
        return tokens_of(read_bytes(file, bytes_max=SMALL_FILE_BYTES_MAX))
    except OSError as error:
        raise ValueError(f"auth.admin_token_file {file} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ValueError(f"auth.admin_token_file {file}: {error}; generate a token with `wheelsched tokens new`") from None


def read_proxy_credentials(file: str) -> tuple[str, str]:
    """Return the user and password in `executor.proxy_auth_file`. Raise a `ValueError` that names the setting if the file is unusable."""
    try:
        line = read_bytes(file, bytes_max=SMALL_FILE_BYTES_MAX).decode("utf-8-sig", "surrogateescape").rstrip("\r\n")
    except OSError as error:
        raise ValueError(f"executor.proxy_auth_file {file} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ValueError(f"executor.proxy_auth_file {file}: {error}") from None
    user, _, password = line.partition(":")
    if not (user and password and line.isprintable()):
        raise ValueError(f"executor.proxy_auth_file {file} must hold one line of UTF-8 in the form USER:PASSWORD")
    return user, password


def _peer_security_errors(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield an error if the peer port is reachable from other machines but does not require authentication.

    Whoever can connect to that port can do anything, and read every row.
    """
    cluster, listener = settings.cluster, peer_listener(settings)
    requires_tls = cluster.tls.cert_file and cluster.tls.mode == "require"
    if not listener or cluster.secret_file or requires_tls or is_loopback(split_address(listener)[0]):
        return
    ids = [node.id for node in cluster.nodes]
    place = "node.peer_listen" if settings.node.peer_listen else f"cluster.nodes[{ids.index(settings.node.id)}]"
    name = place if settings.node.peer_listen else f"{place}.peer"
    yield (
        place,
        (f"{name} {listener} is reachable from other machines, but peers are not authenticated; set cluster.secret_file or cluster.tls"),
    )


def _cluster_contradictions(settings: Settings) -> Iterator[tuple[str, str]]:
    cluster = settings.cluster
    tls = {name: getattr(cluster.tls, name) for name in ("cert_file", "key_file", "ca_file")}
    if any(tls.values()) and not all(tls.values()):
        empty = [f"cluster.tls.{name}" for name, value in tls.items() if not value]
        yield empty[0], f"{' and '.join(empty)} {'is' if len(empty) == 1 else 'are'} empty; mutual TLS needs all three files"
    if cluster.tls.mode != "require" and not any(tls.values()):
        yield "cluster.tls.mode", f"cluster.tls.mode {cluster.tls.mode} has no effect without a certificate; set cluster.tls.cert_file"
    if cluster.extra_secret_file and not cluster.secret_file:
        yield "cluster.extra_secret_file", "cluster.extra_secret_file has no effect without cluster.secret_file; set both"
    if settings.store.rebuild_damaged and (len(cluster.nodes) < 3 or cluster.replication_factor < 3):
        yield "store.rebuild_damaged", "store.rebuild_damaged needs other replicas to copy; use cluster.replication_factor 3 or more"
    if settings.node.join_only and len(cluster.nodes) < 2:
        yield "node.join_only", "node.join_only needs another node to join; list the cluster's nodes in cluster.nodes"
    if 0 < cluster.standby_lag_max_s < 5:
        yield (
            "cluster.standby_lag_max_s",
            f"cluster.standby_lag_max_s {cluster.standby_lag_max_s} is shorter than an ordinary delay; use 5 to 3,600, or 0 for no limit",
        )
    if problem := format_max_problem(settings):
        yield "cluster.format_max", problem
    if not cluster.nodes:
        return
    ids = [node.id for node in cluster.nodes]
    seen: dict[str, str] = {}
    for number, node in enumerate(cluster.nodes):
        place = f"cluster.nodes[{number}]"
        if node.id in ids[:number]:
            yield place, f"{place}.id {node.id} is already used by cluster.nodes[{ids.index(node.id)}]; every node needs a unique id"
        for kind, address in (("http", node.http), ("peer", node.peer)):
            port = split_address(address)[1]
            if not 1 <= port <= 65_535:
                yield place, f"{place}.{kind} {address} has an invalid port; allowed: 1 to 65,535"
            elif address in seen:
                yield place, f"{place}.{kind} {address} is already used by {seen[address]}; every address must be unique"
            else:
                seen[address] = f"{place}.{kind}"
    try:
        raft_ids(dict.fromkeys(ids))
    except ValueError as error:
        yield "cluster.nodes", f"cluster.nodes: {error}"
    if settings.node.id not in ids:
        yield (
            "node.id",
            f"node.id {settings.node.id} is not in cluster.nodes ({', '.join(ids)}); select one of them with --node or node.id",
        )
    if cluster.replication_factor > len(ids):
        fitting = len(ids) - 1 + len(ids) % 2
        yield (
            "cluster.replication_factor",
            f"cluster.replication_factor {cluster.replication_factor} is more than the number of cluster.nodes ({len(ids)}); set it to "
            f"{fitting} or add nodes",
        )
    elif cluster.replication_factor % 2 == 0:
        below = cluster.replication_factor - 1
        yield (
            "cluster.replication_factor",
            f"cluster.replication_factor {below + 1} survives no more failures than {below}; use {below} or {below + 2}",
        )


def is_loopback(host: str) -> bool:
    """Return True if `host` is a loopback address, which other machines cannot reach."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
