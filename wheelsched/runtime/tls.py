"""Builds TLS contexts from certificate files, and accepts TLS connections with a limit on pending handshakes.

A file that cannot be used raises a `ValueError` that names its setting.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from glob import glob
from typing import Final, cast

import structlog

from wheelsched.core.settings import HttpTlsSettings
from wheelsched.runtime.allocator import RecordSizedSslObject
from wheelsched.runtime.certificates import CertificateValidity, earliest_end_s, read_validities

log = structlog.get_logger(__name__)

NO_AUTHORITY_REMEDY: Final = "for HTTPS callbacks, install the system's CA certificates, or set SSL_CERT_FILE to a bundle"


class ExpiringTlsContext(ssl.SSLContext):
    """A TLS context that knows the validity periods of the certificates that were loaded into it."""

    sslobject_class = RecordSizedSslObject
    certificates: tuple[CertificateValidity, ...] = ()

    @property
    def end_s(self) -> int:
        return earliest_end_s(self.certificates)

    def note_expiry(self, file: str, *, is_authority: bool = False) -> None:
        self.certificates += read_validities(file, is_authority=is_authority)


def client_port_context(settings: HttpTlsSettings) -> ExpiringTlsContext:
    """Return the server context for the HTTP API's port, which offers HTTP/1.1 over TLS 1.2 or later."""
    context = ExpiringTlsContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1"])
    context.options |= ssl.OP_NO_RENEGOTIATION
    # Disable session resumption, which would let a client keep using an old certificate after the CA has been replaced.
    context.options |= ssl.OP_NO_TICKET
    context.num_tickets = 0
    if settings.client_ca_file:
        context.verify_mode = ssl.CERT_REQUIRED
        load_authority(context, "http.tls.client_ca_file", settings.client_ca_file)
    load_certificate(context, "http.tls", settings.cert_file, settings.key_file)
    return context


def load_authority(context: ExpiringTlsContext, setting: str, file: str) -> None:
    """Make `context` trust the certificate authority in `file`. `setting` names the file's setting in errors."""
    context.note_expiry(file, is_authority=True)
    try:
        context.load_verify_locations(file)
    except (OSError, ssl.SSLError) as error:
        raise ValueError(f"{setting} {file} cannot be used: {_reason(error)}") from error


def load_certificate(context: ExpiringTlsContext, section: str, cert_file: str, key_file: str) -> None:
    """Load a certificate and its private key into `context`. Raise `ValueError` if they cannot be used.

    `section` is the settings section that names the two files, such as `http.tls`. It appears in the error message.
    """
    context.note_expiry(cert_file)
    try:
        context.load_cert_chain(cert_file, key_file, password=_no_password)
    except (OSError, ssl.SSLError, ValueError) as error:
        raise ValueError(f"{section}.cert_file {cert_file} with {section}.key_file {key_file} cannot be used: {_reason(error)}") from error


def trusts_any_authority() -> bool:
    """Return whether OpenSSL finds a bundle or a hashed directory of the system's trusted certificates."""
    paths = ssl.get_default_verify_paths()
    return bool((paths.cafile and os.path.getsize(paths.cafile)) or (paths.capath and glob("????????.0", root_dir=paths.capath)))


def certificate_end_s(cert_file: str) -> int:
    """Return the earliest expiry, in Unix seconds, of the certificates in a PEM file, or 0 if none can be read."""
    return earliest_end_s(read_validities(cert_file))


# A handshake takes half a millisecond. When a node fails, thousands of clients reconnect to the others at once, on the same event loop that
# drives Raft. If handshakes blocked that loop for a second, the node would lose leadership of its groups.
HANDSHAKES_PER_ITERATION: Final = 4
ACCEPTS_PER_ITERATION: Final = 64
# The first byte of a TLS connection is the record type "handshake" (RFC 8446, 5.1).
_HANDSHAKE: Final = b"\x16"
# Only Linux reports that a client has closed a connection whose data is still unread.
_HUNG_UP: Final[int] = getattr(select, "POLLRDHUP", getattr(select, "POLLHUP", 0))


class TlsAcceptor:
    """A protocol factory for a TLS listener that limits the number and the rate of pending handshakes.

    A connection that has not completed its handshake is unauthenticated, but still uses a file descriptor. The event loop's own TLS
    listener does not limit such connections, so anyone who can reach the port could use up all descriptors. This class closes the oldest
    pending connection when a new one would exceed the limit.

    After a stall, the queue is full of clients that have hung up or are about to, and serving them would make those behind them time out
    too. So the newest client goes first, and one that has hung up gets no handshake.
    """

    def __init__(
        self,
        make: Callable[[], asyncio.Protocol],
        context: Callable[[], ssl.SSLContext],
        *,
        capacity: Callable[[], int],
        handshake_timeout_s: float,
        shutdown_timeout_s: float | None = None,
        make_plain: Callable[[], asyncio.Protocol] | None = None,
        listeners: Sequence[asyncio.Server] = (),
        on_tls_error: Callable[[str, ssl.SSLError], None] = lambda _caller, _error: None,
    ) -> None:
        """Create the acceptor.

        `make` creates the application protocol for a TLS connection.
        `context` is called for each connection, so that new certificates need no new listener.
        `capacity` returns how many handshakes may be pending.
        `make_plain`, if given, creates the protocol for a client that does not speak TLS.
        `listeners` are the servers that use this factory, which the caller may add later. Their connections are accepted in batches.
        `on_tls_error` is called with the client's address if the TLS handshake itself fails.
        """
        self._make = make
        self._make_plain = make_plain
        self._context = context
        self._capacity = capacity
        self._handshake_timeout_s = handshake_timeout_s
        self._shutdown_timeout_s = shutdown_timeout_s
        self._handshakes: dict[asyncio.Task[None], None] = {}  # oldest first
        self._turns: dict[asyncio.Event, None] = {}  # of the handshakes that are ready to start, oldest first
        self._is_turn_scheduled = False
        self._listeners = listeners
        self._on_tls_error = on_tls_error

    def __call__(self) -> asyncio.Protocol:
        return _SocketHandoff(self._accept_batch)

    def close(self) -> None:
        """Close the connections that have not completed their handshake."""
        for task in self._handshakes:
            task.cancel()

    def _accept_batch(self, connection: socket.socket, caller: str) -> None:
        """Take a connection and those that wait behind it. uvloop accepts only one in each iteration, which is too few for a busy loop."""
        port = 0
        with suppress(OSError):  # some systems forget the address of a connection that was reset
            port = connection.getsockname()[1]
        self._accept(connection, caller)
        for listening in (each for server in self._listeners for each in server.sockets if each.getsockname()[1] == port):
            with suppress(OSError), socket.socket(fileno=os.dup(listening.fileno())) as backlog:
                backlog.setblocking(False)
                for _ in range(min(ACCEPTS_PER_ITERATION, self._capacity() - len(self._handshakes))):
                    connection, address = backlog.accept()
                    connection.setblocking(False)
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    self._accept(connection, address[0])

    async def _wait_turn(self) -> None:
        turn = asyncio.Event()
        self._turns[turn] = None
        self._schedule_turns()
        try:
            await turn.wait()
        finally:
            self._turns.pop(turn, None)

    def _schedule_turns(self) -> None:
        if self._turns and not self._is_turn_scheduled:
            self._is_turn_scheduled = True
            asyncio.get_running_loop().call_soon(self._give_turns)

    def _give_turns(self) -> None:
        self._is_turn_scheduled = False
        for _ in range(min(HANDSHAKES_PER_ITERATION, len(self._turns))):
            self._turns.popitem()[0].set()
        self._schedule_turns()

    def _accept(self, connection: socket.socket, caller: str) -> None:
        if _is_abandoned(connection):
            connection.close()
            return
        if len(self._handshakes) >= self._capacity():
            if not self._handshakes:
                connection.close()
                return
            oldest = next(iter(self._handshakes))
            del self._handshakes[oldest]
            oldest.cancel()
        task = asyncio.get_running_loop().create_task(self._handshake(connection, caller), name="TLS handshake")
        self._handshakes[task] = None
        task.add_done_callback(lambda done: self._handshakes.pop(done, None))

    async def _handshake(self, connection: socket.socket, caller: str) -> None:
        loop = asyncio.get_running_loop()
        options = {"ssl_handshake_timeout": self._handshake_timeout_s, "ssl_shutdown_timeout": self._shutdown_timeout_s}
        try:
            if await self._speaks_tls(connection):
                await loop.connect_accepted_socket(self._make, connection, ssl=self._context(), **options)
            elif self._make_plain is not None:
                await loop.connect_accepted_socket(self._make_plain, connection)
        except OSError as error:
            # Anyone can cause this error, so it is logged only at debug level. It helps to diagnose a client whose certificate has expired,
            # or that does not trust ours.
            log.debug("greeting_failed", caller=caller, error=str(error) or type(error).__name__)
            if isinstance(error, ssl.SSLError):
                self._on_tls_error(caller, error)

    async def _speaks_tls(self, connection: socket.socket) -> bool:
        """Wait for the client's first byte, and return whether to use TLS on this connection.

        Before returning True, also wait until the rate limit allows another handshake. Close the connection on an error, a timeout or
        cancellation.
        """
        try:
            async with asyncio.timeout(self._handshake_timeout_s):
                await _wait_readable(connection)
                if self._make_plain is not None and connection.recv(1, socket.MSG_PEEK) != _HANDSHAKE:
                    return False
                await self._wait_turn()
                if _is_abandoned(connection):
                    raise ConnectionAbortedError("the client hung up before the handshake")
                return True
        except BaseException:
            connection.close()
            raise


def _is_abandoned(connection: socket.socket) -> bool:
    """Return whether the client can no longer complete a handshake. One that sent plain text and a FIN may still await a response."""
    poller = select.poll()
    poller.register(connection, _HUNG_UP)
    try:
        if not poller.poll(0) or connection.recv(1, socket.MSG_PEEK) not in (b"", _HANDSHAKE):
            return False
        connection.recv(16_384)  # closing a socket with unread data would reset the connection
    except OSError:
        pass
    return True


async def _wait_readable(connection: socket.socket) -> None:
    """Wait until the socket is readable."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(connection, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(connection)


class _SocketHandoff(asyncio.Protocol):
    """A protocol that detaches a new connection's socket from the listener's transport before anything is read from it."""

    def __init__(self, take: Callable[[socket.socket, str], None]) -> None:
        self._take = take

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        connection = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
        caller = str((transport.get_extra_info("peername") or ("unknown",))[0])
        cast(asyncio.Transport, transport).abort()
        self._take(connection, caller)


def _no_password() -> str:
    # Without this callback, OpenSSL would prompt on the terminal and the node would hang.
    raise ValueError("the key has a password; store it without one")


def _reason(error: Exception) -> str:
    return str(getattr(error, "strerror", None) or error)
