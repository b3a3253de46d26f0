"""Decide which IP addresses callbacks may connect to. Only the address being dialled counts, not the text of a URL or DNS response.

The forbidden ranges come from the IANA registries of special-purpose addresses (RFC 6890 and its updates), plus one cloud's metadata
service that has a public address. `ipaddress.is_global` is not used, because it treats multicast, NAT64 and 6to4 as global and differs
between Python versions.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

Network = IPv4Network | IPv6Network

_REFUSED_V4: Final = tuple(
    map(
        IPv4Network,
        (
            "0.0.0.0/8",
            "10.0.0.0/8",
            "100.64.0.0/10",
            "127.0.0.0/8",
            "168.63.129.16/32",
            "169.254.0.0/16",
            "172.16.0.0/12",
            "192.0.0.0/24",
            "192.0.2.0/24",
            "192.88.99.0/24",
            "192.168.0.0/16",
            "198.18.0.0/15",
            "198.51.100.0/24",
            "203.0.113.0/24",
            "224.0.0.0/3",
        ),
    )
)
_ALLOWED_V6: Final = IPv6Network("2000::/3")
_REFUSED_V6: Final = tuple(map(IPv6Network, ("2001::/23", "2001:db8::/32", "3fff::/20")))
# IPv6 prefixes that embed an IPv4 address, each with the number of bits after it: mapped, compatible, NAT64 and 6to4.
_EMBEDDING: Final = tuple(
    (IPv6Network(prefix), bits_after) for prefix, bits_after in (("::ffff:0:0/96", 0), ("::/96", 0), ("64:ff9b::/96", 0), ("2002::/16", 80))
)


def networks(texts: Iterable[str]) -> tuple[Network, ...]:
    """Parse the `executor.allow_networks` setting. Raise `ValueError` if an entry is not a valid network."""
    return tuple(ip_network(text) for text in texts)


def may_be_called(address: str, allowed: Sequence[Network] = ()) -> bool:
    """Return whether an IP address is public or is in one of the networks that the operator allowed."""
    found = ip_address(address)
    if any(found in network for network in allowed):
        return True
    if isinstance(found, IPv4Address):
        return not any(found in network for network in _REFUSED_V4)
    for prefix, bits_after in _EMBEDDING:
        if found in prefix:
            return may_be_called(str(IPv4Address(int(found) >> bits_after & 0xFFFF_FFFF)), allowed)
    return found.scope_id is None and found in _ALLOWED_V6 and not any(found in network for network in _REFUSED_V6)


def plain_host(host: str) -> str:
    """Normalise unusual IPv4 spellings as browsers do: 0x7f.1, 0177.0.0.1 and 2130706433 become 127.0.0.1. Other hosts are unchanged."""
    try:
        return socket.inet_ntoa(socket.inet_aton(host))
    except OSError:
        return host


def is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
