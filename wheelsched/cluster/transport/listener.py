"""Accepts connections from peers and limits how many may be in the handshake at once."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from typing import Final, cast

import structlog

from wheelsched.cluster.transport.connection import CLOSED_BY_PEER, JOINED, ConnectionEnded, PeerConnection
from wheelsched.cluster.transport.connection_state import PeerConnectionState
from wheelsched.cluster.transport.frames import FrameError
from wheelsched.cluster.transport.options import PeerTlsContexts, TransportOptions
from wheelsched.runtime.tls import TlsAcceptor

log = structlog.get_logger(__name__)

_REFUSED_KEPT: Final = 100
_TLS_ERROR_REPEAT_S: Final = 60


class PeerSocketListener:
    """The socket on which this node accepts connections from its peers."""

    def __init__(
        self,
        address: tuple[str, int],
        links: dict[PeerConnection, PeerConnectionState],
        options: TransportOptions,
        *,
        tls: Callable[[], PeerTlsContexts | None],
        new_connection: Callable[[], PeerConnection],
        establish: Callable[[PeerConnectionState], Awaitable[None]],
    ) -> None:
        """Create a listener that registers its connections in `links`.

        `tls`: returns the current TLS contexts, which change when certificates are renewed.
        `establish`: runs the handshake on a new connection and puts the connection into service.
        """
        self._address = address
        self._links = links
        self._options = options
        self._tls = tls
        self._new_connection = new_connection
        self._establish = establish
        self._server: asyncio.Server | None = None
        self._refused: dict[str, str] = {}  # peer name -> the last rejection reason that was logged
        self._tls_errors: dict[str, float] = {}  # reason -> when it was logged
        self.failed_handshakes = 0

    async def bind(self) -> int:
        """Bind the socket, unless it is already bound, and return its port. Raise `OSError`, naming the address, on failure."""
        if self._server is None:
            host, port = self._address
            loop = asyncio.get_running_loop()
            try:
                server = await loop.create_server(
                    self._new_connection if self._tls() is None else self._tls_acceptor(), host, port, start_serving=False
                )
            except OSError as error:
                raise OSError(error.errno, f"cannot listen for peers on {host}:{port}: {error.strerror}") from error
            if self.port:  # a concurrent call bound a socket first
                server.close()
            else:
                self._server = server
        return self.port

    def _tls_acceptor(self) -> TlsAcceptor:
        options = self._options
        return TlsAcceptor(
            self._new_connection,
            lambda: cast(PeerTlsContexts, self._tls()).listener,
            capacity=lambda: options.handshakes_max,
            handshake_timeout_s=options.handshake_ms / 1_000,
            make_plain=None if cast(PeerTlsContexts, self._tls()).mode == "require" else self._new_connection,
            on_tls_error=self._log_tls_error,
        )

    def _log_tls_error(self, address: str, error: ssl.SSLError) -> None:
        """Log why a TLS handshake failed, which the caller often cannot see. Anyone can cause this, so each reason is logged sparingly."""
        now_s, reason = asyncio.get_running_loop().time(), f"the TLS handshake failed: {error}"
        self._tls_errors = {logged: at_s for logged, at_s in self._tls_errors.items() if now_s - at_s < _TLS_ERROR_REPEAT_S}
        if reason not in self._tls_errors and len(self._tls_errors) < _REFUSED_KEPT:
            self._tls_errors[reason] = now_s
            log.warning("peer_refused", peer="unknown", address=address, reason=reason)

    @property
    def port(self) -> int:
        """The port of the listening socket, or 0 before `bind`."""
        return int(self._server.sockets[0].getsockname()[1]) if self._server is not None and self._server.sockets else 0

    async def start_serving(self) -> None:
        """Start accepting connections on the bound socket."""
        assert self._server is not None
        await self._server.start_serving()

    def close(self) -> None:
        """Close the listening socket. Connections that were already accepted stay open."""
        if self._server is not None:
            self._server.close()
            self._server = None

    def register(self, connection: PeerConnection) -> PeerConnectionState:
        """Record an accepted connection. If too many handshakes are in progress, abort the oldest."""
        unfinished = [
            link.connection
            for link in self._links.values()
            if not link.is_caller and not link.connection.is_established and link.connection.is_open
        ]
        if len(unfinished) >= self._options.handshakes_max:
            # A real peer finishes its handshake in milliseconds, so evict the oldest. Idle connections must not lock peers out.
            unfinished[0].abort("too many connections have not completed the handshake")
        link = self._links[connection] = PeerConnectionState(
            connection, is_caller=False, address=str((connection.extra("peername") or ("unknown",))[0])
        )
        return link

    async def run_handshake(self, link: PeerConnectionState) -> None:
        """Run the handshake on an accepted connection. If it fails, abort the connection and log the reason."""
        connection = link.connection
        try:
            await self._establish(link)
        except (ConnectionEnded, FrameError) as error:
            connection.abort(str(error))
            self.failed_handshakes += 1
            who = link.hello.name if link.hello is not None else ""
            # A rejected peer retries every two seconds, so log each reason only once. A connection that sent nothing is a port probe and is
            # not logged.
            if connection.received_bytes and self._refused.get(who) != str(error):
                self._refused = {**(self._refused if len(self._refused) < _REFUSED_KEPT else {}), who: str(error)}
                if str(error) in (JOINED, CLOSED_BY_PEER):
                    log.info("peer_handshake_ended", peer=who or "unknown", address=link.address, reason=str(error))
                else:
                    log.warning("peer_refused", peer=who or "unknown", address=link.address, reason=str(error))
        else:
            assert link.hello is not None
            self._refused.pop(link.hello.name, None)
