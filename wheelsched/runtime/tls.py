"""Contexts for TLS made of files. What cannot be used is a ValueError that names the setting."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, cast

import structlog

from wheelsched.core.settings import HttpTlsSettings

log = structlog.get_logger(__name__)


def client_port_context(settings: HttpTlsSettings) -> ssl.SSLContext:
    """What the port for clients offers: TLS 1.2 or later, and HTTP/1.1 in it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1"])
    context.options |= ssl.OP_NO_RENEGOTIATION
    # A session that was taken up again would bring its old certificate past a new authority.
    context.options |= ssl.OP_NO_TICKET
    context.num_tickets = 0
    if settings.client_ca_file:
        context.verify_mode = ssl.CERT_REQUIRED
        load_authority(context, "http.tls.client_ca_file", settings.client_ca_file)
    load_certificate(context, "http.tls", settings.cert_file, settings.key_file)
    return context


def load_authority(context: ssl.SSLContext, setting: str, file: str) -> None:
    """From now on `context` believes certificates of the authority in `file`."""
    try:
        context.load_verify_locations(file)
    except (OSError, ssl.SSLError) as error:
        raise ValueError(f"{setting} {file} cannot be used: {_reason(error)}") from error


def load_certificate(context: ssl.SSLContext, section: str, cert_file: str, key_file: str) -> None:
    """`context` shows this certificate; `section` of the settings has `cert_file` and `key_file`."""
    try:
        context.load_cert_chain(cert_file, key_file, password=_no_password)
    except (OSError, ssl.SSLError, ValueError) as error:
        raise ValueError(f"{section}.cert_file {cert_file} with {section}.key_file {key_file} cannot be used: {_reason(error)}") from error


def certificate_end_s(cert_file: str) -> int:
    """Until when (Unix seconds) the first certificate of a PEM file is good; 0 where there is none to read.

    The standard library tells that of other sides' certificates alone. Structure: RFC 5280, 4.1.
    """
    try:
        _, begin, rest = Path(cert_file).read_text().partition("-----BEGIN CERTIFICATE-----")
        body, end, _ = rest.partition("-----END CERTIFICATE-----")
        ((_, certificate),) = _elements(ssl.PEM_cert_to_DER_cert(begin + body + end))
        (_, content), *_ = _elements(certificate)
        # Serial number, algorithm, issuer, validity; a version may stand before them.
        validity = [value for tag, value in _elements(content) if tag != _VERSION][3]
        _, (tag, until) = _elements(validity)
        text = until.decode() if tag == _GENERALIZED_TIME else f"20{until.decode()}"
        return int(datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp())
    except (OSError, ValueError, IndexError):
        return 0


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """(tag, content) of each element of a sequence, in DER."""
    found, at = [], 0
    while at < len(der):
        tag, size = der[at], der[at + 1]
        at += 2
        if size & 0x80:
            digits = size & 0x7F
            size = int.from_bytes(der[at : at + digits], "big")
            at += digits
        found.append((tag, der[at : at + size]))
        at += size
    return found


# A greeting is half a millisecond of work. When a node goes, thousands of clients come to the others at once, and the loop that greets them
# also answers for its groups: held up for a second, it would lose them.
GREETINGS_A_TURN: Final = 4
# The type of the first record (RFC 8446, 5.1).
_HANDSHAKE: Final = b"\x16"
_VERSION: Final = 0xA0
_GENERALIZED_TIME: Final = 0x18


class TlsAcceptor:
    """Makes the protocols of a listener that speaks TLS; those of `make` are made once a client has greeted.

    Who has not greeted yet is anybody, and holds an open file all the same: there may be `room()` of them, and beyond that the one who has
    been silent for longest has to go. The event loop's own listener counts none, and whoever reaches the port could take all files that
    the process may open.
    """

    def __init__(
        self,
        make: Callable[[], asyncio.Protocol],
        context: Callable[[], ssl.SSLContext],
        *,
        room: Callable[[], int],
        greeting_s: float,
        farewell_s: float | None = None,
        make_plain: Callable[[], asyncio.Protocol] | None = None,
    ) -> None:
        """`context()` is asked for each connection, so new certificates need no new listener. `make_plain` is for who speaks no TLS."""
        self._make = make
        self._make_plain = make_plain
        self._context = context
        self._room = room
        self._greeting_s = greeting_s
        self._farewell_s = farewell_s
        self._greeting: dict[asyncio.Task[None], None] = {}  # in the order in which they came
        # Who holds it does so for a turn of the loop.
        self._pace = asyncio.Semaphore(GREETINGS_A_TURN)

    def __call__(self) -> asyncio.Protocol:
        return _Arrival(self._let_in)

    def close(self) -> None:
        """End those who have not greeted yet."""
        for task in self._greeting:
            task.cancel()

    def _let_in(self, connection: socket.socket, caller: str) -> None:
        if len(self._greeting) >= self._room():
            if not self._greeting:
                connection.close()
                return
            oldest = next(iter(self._greeting))
            del self._greeting[oldest]
            oldest.cancel()
        task = asyncio.get_running_loop().create_task(self._greet(connection, caller), name="TLS greeting")
        self._greeting[task] = None
        task.add_done_callback(lambda done: self._greeting.pop(done, None))

    async def _greet(self, connection: socket.socket, caller: str) -> None:
        loop, options = asyncio.get_running_loop(), {"ssl_handshake_timeout": self._greeting_s, "ssl_shutdown_timeout": self._farewell_s}
        try:
            if await self._speaks_tls(connection):
                await loop.connect_accepted_socket(self._make, connection, ssl=self._context(), **options)
            elif self._make_plain is not None:
                await loop.connect_accepted_socket(self._make_plain, connection)
        except OSError as error:
            # Anybody may knock, so this is for who looks for a client of theirs: its certificate is over, or it does not believe ours.
            log.debug("greeting_failed", caller=caller, error=str(error) or type(error).__name__)

    async def _speaks_tls(self, connection: socket.socket) -> bool:
        """Known once a client has said something and its turn has come. Closes the connection if it raises."""
        try:
            async with asyncio.timeout(self._greeting_s):
                await _heard(connection)
                if self._make_plain is not None and connection.recv(1, socket.MSG_PEEK) != _HANDSHAKE:
                    return False
                async with self._pace:
                    await asyncio.sleep(0)
                return True
        except BaseException:
            connection.close()
            raise


async def _heard(connection: socket.socket) -> None:
    """Return when there is something to read."""
    loop = asyncio.get_running_loop()
    heard = asyncio.Event()
    loop.add_reader(connection, heard.set)
    try:
        await heard.wait()
    finally:
        loop.remove_reader(connection)


class _Arrival(asyncio.Protocol):
    """Takes a connection from the listener's transport before anything was read from it."""

    def __init__(self, take: Callable[[socket.socket, str], None]) -> None:
        self._take = take

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        connection = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
        caller = str((transport.get_extra_info("peername") or ("unknown",))[0])
        cast(asyncio.Transport, transport).abort()
        self._take(connection, caller)


def _no_password() -> str:
    # Without this OpenSSL would ask on the terminal and the node hang.
    raise ValueError("the key has a password; store it without one")


def _reason(error: Exception) -> str:
    return str(getattr(error, "strerror", None) or error)
