"""Detects that the host of a client has vanished while its long poll waits, so that no job is claimed for it."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Final

# A silent host is dropped after 4 + 4 * 1 s.
KEEPALIVE_IDLE_S: Final = 4
KEEPALIVE_INTERVAL_S: Final = 1
KEEPALIVE_PROBE_COUNT: Final = 4

_AF_UNIX: Final[int | None] = getattr(socket, "AF_UNIX", None)
# macOS has the same option under another name.
_TCP_KEEPIDLE: Final[int] = getattr(socket, "TCP_KEEPIDLE", 0) or getattr(socket, "TCP_KEEPALIVE", 0)


def probe_while_silent(transport: asyncio.Transport) -> None:
    """Turn on TCP keepalive, so that the connection ends soon after the client's host has vanished.

    Keepalive works only while the server has no unacknowledged data in flight, which is the case while a claim waits for jobs.
    `TCP_USER_TIMEOUT` is not used, because it would also disconnect a live worker that is slow to read a large response.
    """
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family == _AF_UNIX:
        return
    with suppress(OSError):  # the connection has just ended
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBE_COUNT)
