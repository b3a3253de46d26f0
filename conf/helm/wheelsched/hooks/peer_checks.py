"""Could a pod with the new values rejoin the pods that still have the old ones? Each check yields the reasons why not."""

import socket
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final
from urllib.request import urlopen

from .configuration import CannotTell, Configuration

# Two nodes can connect in both directions only if their modes are equal or adjacent here.
TLS_MODES: Final = ("off", "accept", "prefer", "require")
TLS_REMEDY: Final = "follow docs/operate/kubernetes.md#turn-tls-on-or-off"


def tls_mode(nodes: Configuration) -> str:
    if not nodes["cluster.tls.cert_file"]:
        return "off"
    return nodes["cluster.tls.mode"] or "require"


def check_tls_mode(new: Configuration, running: Configuration | None, url: str) -> Iterator[str]:
    if running:
        before = tls_mode(running)
    elif url.startswith("https:") and _serves_plain_http(url):
        before = "off"
    else:
        return
    after = tls_mode(new)
    if abs(TLS_MODES.index(after) - TLS_MODES.index(before)) > 1:
        yield f"TLS between the nodes would go from '{before}' to '{after}', so old and new pods could not connect; {TLS_REMEDY}"


def _serves_plain_http(url: str) -> bool:
    with suppress(OSError), urlopen(f"http:{url.removeprefix('https:')}/livez", timeout=10):
        return True
    return False


def check_certificate(new: Configuration, running: Configuration) -> Iterator[str]:
    """Run a TLS handshake in memory between an old and a new pod."""
    modes = {tls_mode(new), tls_mode(running)}
    if "off" in modes or modes == {"accept"}:
        return
    from wheelsched.cluster.transport.setup import certificate_problem

    contexts = replace(_tls_contexts(new), caller=_tls_contexts(running).caller)
    for pod in new.pods:
        if problem := certificate_problem(contexts, [pod]):
            if pod not in running.pods or certificate_problem(_tls_contexts(running), [pod]):
                raise CannotTell(problem)  # a new pod only waits for its certificate, and an expired one has to be replaced
            yield f"{problem}. To change the CA, first put both CAs into ca.crt of both Secrets"
            return


def _tls_contexts(nodes: Configuration) -> Any:
    from wheelsched.cluster.transport.setup import read_tls
    from wheelsched.core.settings import PeerTlsSettings

    cert_file, key_file, ca_file = (str(nodes.file(f"cluster.tls.{kind}_file")) for kind in ("cert", "key", "ca"))
    return read_tls(PeerTlsSettings(cert_file=cert_file, key_file=key_file, ca_file=ca_file))


def check_cluster_secret(new: Configuration, running: Configuration) -> Iterator[str]:
    for caller, listener in ((new, running), (running, new)):
        accepted = [_secret(listener, "cluster.secret_file"), _secret(listener, "cluster.extra_secret_file") or None]
        if _secret(caller, "cluster.secret_file") not in accepted:
            yield (
                "old and new pods would reject each other's cluster-secret; "
                "keep it, or follow docs/operate/security.md#rotate-the-cluster-secret"
            )
            return


def _secret(nodes: Configuration, setting: str) -> bytes:
    from wheelsched.core.tokens import secret_of

    return secret_of(nodes.file(setting).read_bytes()) if nodes[setting] else b""


def check_data_location(new: Configuration, running: Configuration) -> Iterator[str]:
    if new.data_location != running.data_location:
        yield (
            f"a node cannot rejoin without its data in {running.data_location}; keep node.data_dir and store.kind, "
            "or follow docs/operate/kubernetes.md#restore-a-backup-under-helm"
        )


def check_domain(new: Configuration, running: Configuration) -> Iterator[str]:
    """Check a changed name of the pods in the chart's own Service. Any other name may be created later."""
    before, after = (nodes.first_peer_address.rpartition(":")[0] for nodes in (running, new))
    if before != after and after.startswith(f"{new.pods[0]}.{new.name}-nodes.") and _resolves(before) and not _resolves(after):
        yield f"the nodes could not find each other, because {after} does not resolve; correct clusterDomain"


def _resolves(host: str) -> bool:
    with suppress(socket.gaierror):
        return bool(socket.getaddrinfo(host, None))
    return False
