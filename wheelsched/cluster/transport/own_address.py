"""Detects a node that would listen only on loopback although its peers are on other machines."""

from __future__ import annotations

import socket
from ipaddress import ip_address
from typing import Final

import structlog

from wheelsched.core.settings import Settings, peer_listener, split_address

LOOPBACK_REMEDY: Final = "give the name its network address in /etc/hosts, or set node.peer_listen to 0.0.0.0:PORT and http.host to 0.0.0.0"

log = structlog.get_logger(__name__)


def warn_about_loopback(settings: Settings) -> str:
    """Log the `loopback_problem`, and return it with its remedy. Return an empty string if there is none."""
    if not (problem := loopback_problem(settings)):
        return ""
    log.warning("peer_address_unusable", error=problem, remedy=LOOPBACK_REMEDY)
    return f"{problem}; {LOOPBACK_REMEDY}"


def loopback_problem(settings: Settings) -> str:
    """Return why other machines cannot connect to this node, or an empty string. This looks up host names, so it may block.

    Debian maps a machine's own name to 127.0.1.1. An explicit `node.peer_listen` is taken as deliberate, for example for a tunnel.
    """
    if settings.node.peer_listen or not (own := peer_listener(settings)):
        return ""
    if not (loopback := _loopback_of(own)) or all(_loopback_of(node.peer) for node in settings.cluster.nodes):
        return ""
    return f"{own} resolves to the loopback address {loopback} on this machine, so other machines cannot connect to this node"


def _loopback_of(address: str) -> str:
    """Return the first IP address of `host:port` if all of them are loopback addresses, and otherwise an empty string."""
    try:
        found = [ip_address(each[4][0]) for each in socket.getaddrinfo(*split_address(address), type=socket.SOCK_STREAM)]
    except (OSError, ValueError):
        return ""
    return str(found[0]) if all(each.is_loopback for each in found) else ""
