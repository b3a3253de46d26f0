"""Tracks how far a request has got, for the code that connects, sends, and explains failures."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field

from wheelsched.executor.blobs import BlobBody
from wheelsched.executor.connections.connection_limits import BoundedResponseHandler
from wheelsched.executor.connections.dns import Addresses
from wheelsched.executor.outcomes import KEPT_BYTES_MAX


@dataclass(slots=True)
class HttpRequestProgress:
    """How far one HTTP request has got, which is used to classify a failure.

    `refused` is an IP address that the host resolved to but that may not be called.
    `is_dialled` says whether a connection to an allowed address was tried.
    `handler` belongs to the request's connection, which it got at `connected_at_s`.
    `status` is the response's HTTP status, once it has arrived.
    """

    tenant: str
    is_connection_new: bool = False
    is_signing_blob: bool = False
    is_waiting_for_token: bool = False
    is_in_handshake: bool = False
    is_proxied: bool = False  # whether its new connection goes to the proxy
    is_waiting_to_share: bool = False
    is_waiting_for_turn: bool = False
    yields_turn: bool = False
    turn_wait_s: float | None = None  # None for a request that cannot be requeued
    release_turn: Callable[[], None] | None = None
    turn_timer: asyncio.TimerHandle | None = None
    connect_limit: asyncio.Timeout | None = None
    hops_left: int = 0  # until a new connection has reached the receiver, which ends `connect_limit`
    has_ended: bool = False
    was_opened_ahead: bool = False  # whether it is the first request on a connection that was opened ahead
    addresses: Addresses | None = None  # from the one lookup that a new connection and its turn share
    refused: str = ""
    is_dialled: bool = False
    handler: BoundedResponseHandler | None = None
    connected_at_s: float = 0.0
    crossing_until_tick: float = math.inf  # see `IdleCloseDetector`
    status: int | None = None
    kept_bytes_max: int = KEPT_BYTES_MAX  # of the response's body
    token: str = field(default="", repr=False)  # the OAuth token that the request carries
    overtook_renewal: bool = False  # whether that token was being replaced when the request took it
    secret_headers: Sequence[tuple[str, str]] = field(default=(), repr=False)  # its headers from secret files, with their values
    blob: BlobBody | None = None

    def end_turn(self) -> None:
        """Release the request's turn at its server, if it holds one."""
        if self.turn_timer is not None:
            self.turn_timer.cancel()
        if self.release_turn is not None:
            self.release_turn()
        self.turn_timer = self.release_turn = None

    @property
    def is_connected(self) -> bool:
        """Whether the request got a connection, and so may have reached the receiver."""
        return self.handler is not None


# The progress of the current task's request. aiohttp asks for DNS lookups and sockets without saying which request needs them.
PROGRESS: ContextVar[HttpRequestProgress] = ContextVar("progress")
