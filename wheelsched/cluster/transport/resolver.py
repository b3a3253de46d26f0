"""Looks up the peers' host names, so that a slow or dead name server does not keep nodes apart."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from contextlib import suppress
from typing import Final

import structlog

log = structlog.get_logger(__name__)

SLOW_LOOKUP_S: Final = 1.0


class PeerHostResolver:
    """Runs at most one lookup for each host at a time, and remembers its result.

    A lookup has no deadline: its thread cannot be stopped, so an abandoned lookup would only delay the next. While the name servers are
    slow or down, the last result is used. An outdated address is harmless, because the handshake verifies which node answers.
    """

    def __init__(self) -> None:
        self._lookups: dict[str, asyncio.Task[str]] = {}
        self._addresses: dict[str, list[str]] = {}
        self._slow_hosts: set[str] = set()

    async def resolve(self, host: str) -> list[str]:
        """Return the host's IP addresses. Raise `OSError` if it has none."""
        with suppress(ValueError):
            return [str(ipaddress.ip_address(host))]
        lookup = self._lookups.get(host)
        if lookup is None or lookup.done():
            lookup = self._lookups[host] = asyncio.create_task(self._look_up(host), name=f"lookup of {host}")
            await asyncio.wait({lookup}, timeout=SLOW_LOOKUP_S)
            if lookup.done():
                self._slow_hosts.discard(host)
            elif host not in self._slow_hosts:
                self._slow_hosts.add(host)
                log.warning("peer_lookup_slow", host=host, remedy="check this machine's DNS servers")
        if host not in self._addresses:
            error = await asyncio.shield(lookup)
            if host not in self._addresses:
                raise OSError(f"the DNS lookup of {host} failed: {error}")
        return self._addresses[host]

    async def _look_up(self, host: str) -> str:
        """Update the host's addresses. Return the error, or an empty string on success."""
        try:
            found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            if isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME:
                self._addresses.pop(host, None)
            return str(error)
        # A link-local IPv6 address is usable only with its scope id.
        self._addresses[host] = [f"{each[0]}%{each[3]}" if len(each) == 4 and each[3] else str(each[0]) for *_, each in found]
        return ""

    def close(self) -> None:
        for lookup in self._lookups.values():
            lookup.cancel()
