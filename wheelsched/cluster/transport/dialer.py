"""Opens connections to peers and reopens them, with exponential backoff, when they fail."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import structlog

from wheelsched.cluster.transport.connection import CLOSED_BY_PEER, JOINED, ConnectionEnded, PeerConnection
from wheelsched.cluster.transport.connection_state import PeerConnectionState
from wheelsched.cluster.transport.frames import FrameError
from wheelsched.cluster.transport.options import PeerTlsContexts, TransportOptions
from wheelsched.cluster.transport.peer import PeerTransportState
from wheelsched.cluster.transport.resolver import PeerHostResolver
from wheelsched.cluster.transport.snapshot_stream import OutgoingSnapshot
from wheelsched.core.clock import Clock, Rng

log = structlog.get_logger(__name__)

# The backoff stops growing after this many attempts for a node that is expected to join, which must be reached before it founds a cluster.
AWAITED_ATTEMPTS_MAX = 3
# Nodes do not start at the same moment, so a peer has this long to listen and join before that is worth a warning.
PEER_START_MS = 30_000

T = TypeVar("T")


class Dialer:
    """Opens this node's outbound connections: a permanent one to each peer, and one for each snapshot."""

    def __init__(
        self,
        links: dict[PeerConnection, PeerConnectionState],
        options: TransportOptions,
        clock: Clock,
        rng: Rng,
        *,
        tls: Callable[[], PeerTlsContexts | None],
        new_connection: Callable[[], PeerConnection],
        establish: Callable[[PeerConnectionState], Awaitable[None]],
        on_not_connected: Callable[[int, str], None],
    ) -> None:
        """Create a dialer that registers its connections in `links`.

        `tls`: returns the current TLS contexts, which change when certificates are renewed.
        `establish`: runs the handshake on a new connection and puts the connection into service.
        """
        self._links = links
        self._options = options
        self._clock = clock
        self._rng = rng
        self._tls = tls
        self._new_connection = new_connection
        self._establish = establish
        self._on_not_connected = on_not_connected
        self._resolver = PeerHostResolver()
        self._addresses: dict[tuple[str, int], list[str]] = {}  # by host and port, in the order in which to try them

    def close(self) -> None:
        self._resolver.close()

    async def keep_connected(self, peer: PeerTransportState) -> None:
        """Dial the peer, and dial it again whenever the attempt fails or the connection closes. Run until cancelled."""
        attempt = 0
        while True:
            connection = await self.dial(peer)
            if connection is not None:
                attempt = 0
                await connection.wait_ended()
            attempt += 1
            await self.back_off(min(attempt, AWAITED_ATTEMPTS_MAX) if peer.is_awaited else attempt)

    async def back_off(self, attempt: int) -> None:
        """Sleep before the next attempt. The delay doubles with each attempt, up to `backoff_ms_max`.

        Half of the delay is random, so that nodes that disconnected together do not all reconnect together.
        """
        longest_ms = min(self._options.backoff_ms_max, self._options.backoff_ms_min << min(attempt - 1, 16))
        wait_ms = longest_ms // 2 + int(self._rng.random() * (longest_ms / 2))
        await self._clock.sleep_until(self._clock.mono_ms() + wait_ms)

    async def dial(self, peer: PeerTransportState, bulk: OutgoingSnapshot | None = None) -> PeerConnection | None:
        """Connect to the peer and run the handshake. Return None on failure, and log the reason if it is new and unexpected.

        `bulk` is the snapshot transfer that the connection is for, or None for the peer's permanent connection.
        """
        host, port = peer.next_address()
        if peer.first_dial_ms is None:
            peer.first_dial_ms = self._clock.mono_ms()
        connection = self._new_connection()
        link = self._links[connection] = PeerConnectionState(connection, is_caller=True, peer=peer, bulk=bulk)
        try:
            await self._connect(connection, host, port)
            await self._establish(link)
        except (OSError, ssl.SSLError, ConnectionEnded, FrameError, TimeoutError) as error:
            why = str(error) or f"the connection attempt timed out after {self._options.connect_ms:,} ms"
            connection.abort(why)
            peer.on_dial_failed()
            peer.last_refusal = why
            is_starting = isinstance(error, ConnectionRefusedError) or why in (JOINED, CLOSED_BY_PEER)
            is_expected = is_starting and self._clock.mono_ms() - peer.first_dial_ms < PEER_START_MS
            if not is_expected and why != peer.refusals.get((host, port)):
                peer.refusals[host, port] = why
                log.warning("peer_not_connected", peer=peer.address.name, host=host, port=port, reason=why)
            self._on_not_connected(peer.node, why)
            return None
        except asyncio.CancelledError:
            connection.abort("this node stops")
            raise
        return connection

    async def _connect(self, connection: PeerConnection, host: str, port: int) -> None:
        tls = self._tls()
        if tls is not None and tls.mode == "accept":
            tls = None
        loop = asyncio.get_running_loop()
        try:
            addresses = self._ordered(host, port, await self._resolver.resolve(host))
            if tls is None:
                await self._try_each(addresses, lambda address: loop.create_connection(lambda: connection, address, port))
            else:
                sock = await self._try_each(addresses, lambda address: _open_socket(address, port))
                timeout_s = self._options.handshake_ms / 1_000
                await loop.create_connection(
                    lambda: connection, sock=sock, ssl=tls.caller, server_hostname="", ssl_handshake_timeout=timeout_s
                )
        except BaseException:
            # `Transport._on_end` may never run: if cancelled just after `connection_made`, uvloop closes the socket without calling
            # `connection_lost`.
            self._links.pop(connection, None)
            raise

    def _ordered(self, host: str, port: int, resolved: Sequence[str]) -> list[str]:
        """Return the list of a host's addresses that `_try_each` keeps in order, with any new ones at its end."""
        addresses = self._addresses.get((host, port), [])
        if set(addresses) != set(resolved):
            known = [address for address in addresses if address in resolved]
            addresses = self._addresses[host, port] = list(dict.fromkeys((*known, *resolved)))
        return addresses

    async def _try_each(self, addresses: list[str], connect: Callable[[str], Awaitable[T]]) -> T:
        """Connect to the first address that accepts. `connect_ms` covers only this step, and neither the lookup nor a handshake.

        An address that fails moves to the end of the list. So the one that last worked comes first, and after a silent one has used up the
        deadline, the next dial starts with another.
        """
        untried = list(addresses)
        deadline_s = asyncio.get_running_loop().time() + self._options.connect_ms / 1_000
        while True:
            address = untried.pop(0)
            try:
                async with asyncio.timeout_at(deadline_s):
                    return await connect(address)
            except OSError as error:
                addresses.remove(address)
                addresses.append(address)
                if not untried or isinstance(error, TimeoutError):
                    raise


async def _open_socket(address: str, port: int) -> socket.socket:
    family, kind, protocol, _, target = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)[0]
    sock = socket.socket(family, kind, protocol)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_connect(sock, target)
    except BaseException:
        sock.close()
        raise
    return sock
