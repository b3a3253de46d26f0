"""Whether the answer to a claim reached its worker: what docs/api.md calls hung up, in terms of TCP.

Jobs that were claimed for a client belong to it unless it closed before the answer was sent, or reset before it read it. What a
server sees of that:

1. While the claim waits: end of file or a reset. The connection cancels the handler, and `Attempts.claim` gives back.
2. When the answer is written: a transport that is closing or gone, or that loses the connection while the answer still waits to be
   sent. Given back by the connection.
3. After the write, a reset: `connection_lost` with an exception. The kernel of a client that died or closed with the answer unread
   sends one (RFC 1122, 4.2.2.13), and so does SO_LINGER 0.
4. After the write, end of file. Either the client read the answer and closed, and has its jobs; or it had closed already when the
   answer arrived, and its kernel answers that with a reset a moment later. So the end of file is not believed at once: the connection
   stays open for `JUDGE_AFTER_S`, and then the state of the socket tells the two apart: CLOSE_WAIT, or CLOSE after a reset.
5. Over TLS an end of file ends the whole connection, so nobody is left to see that reset. An answer that met a client which had closed
   cleanly counts as read, and its jobs come back when their lease ends. Clients that give up a claim had better reset, as the SDK does.
6. Behind a proxy, 3 and 4 prove nothing: HAProxy ends every connection with a reset, also after it has read the response and passed it on.
   Once the response has left the node, the lease decides. A proxy is known by `http.behind_proxy` or by the headers that it adds.
7. A proxy that is not known as one would have a job run and given back for ever. So after a response was written, a job is only given
   back `GIVE_BACKS_MAX` times. From then on the lease decides, and the attempt counts.
8. A host that vanishes while its claim waits sends nothing at all. TCP keepalive finds that out, and then 1 applies.

A reset long after the write says nothing about the answer (a gateway that forgot an idle connection, a worker that died at work):
within `READ_WITHIN_S` it does. Giving back a job that somebody works on is safe, for its token is fenced off, but wasteful; keeping
one that nobody has costs a lease. The next request on the connection ends the watch.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, Protocol

import structlog

from wheelsched.core.ids import format_job_id
from wheelsched.model.rows import ClaimedJob

log = structlog.get_logger(__name__)

READ_WITHIN_S: Final = 5.0
GIVE_BACKS_MAX: Final = 3
# A silent host is given up after 4 + 4 * 1 s. That is longer than `READ_WITHIN_S`, so a broken link takes no job from a worker that has it.
KEEPALIVE_IDLE_S: Final = 4
KEEPALIVE_INTERVAL_S: Final = 1
KEEPALIVE_PROBE_COUNT: Final = 4
# A reset answers within a round trip; this is one to the other side of the world.
JUDGE_AFTER_S: Final = 0.25

# State of a TCP connection after a reset, the first byte of `struct tcp_info` (Linux, include/net/tcp_states.h).
_TCP_CLOSE: Final = 7
_TCP_INFO: Final[int | None] = getattr(socket, "TCP_INFO", None)
# macOS has the same option under another name.
_TCP_KEEPIDLE: Final[int] = getattr(socket, "TCP_KEEPIDLE", 0) or getattr(socket, "TCP_KEEPALIVE", 0)


class ReleaseOnDisconnect(Protocol):
    def give_back(self, jobs: Sequence[ClaimedJob]) -> None: ...


class ReleaseUnread(Protocol):
    def give_back_unread(self, jobs: Sequence[ClaimedJob]) -> None: ...


class UnconfirmedClaims:
    """The jobs of the last answer on one connection, until it is known that they arrived. Give back at most once."""

    __slots__ = ("_at_s", "_jobs", "_node")

    def __init__(self, node: ReleaseUnread) -> None:
        self._node = node
        self._jobs: Sequence[ClaimedJob] = ()
        self._at_s = 0.0

    def __bool__(self) -> bool:
        return bool(self._jobs)

    def written(self, jobs: Sequence[ClaimedJob], now_s: float) -> None:
        """Their answer was handed to the transport at `now_s` (the loop's time)."""
        self._jobs, self._at_s = jobs, now_s

    def arrived(self) -> None:
        """The client went on: it has them."""
        self._jobs = ()

    def lost(self) -> None:
        """The answer was written, but not read."""
        jobs, self._jobs = self._jobs, ()
        if jobs:
            self._node.give_back_unread(jobs)

    def on_reset(self, now_s: float) -> None:
        """The connection was reset."""
        if now_s - self._at_s <= READ_WITHIN_S:
            self.lost()
        self._jobs = ()


def came_through_proxy(headers: Mapping[str, str]) -> bool:
    """Return whether a request has one of the headers that proxies add."""
    return "X-Forwarded-For" in headers or "Forwarded" in headers or "Via" in headers


def within_give_back_limit(jobs: Sequence[ClaimedJob]) -> list[ClaimedJob]:
    """Return the jobs that may be given back once more although their response was written.

    The count needs no storage, and so holds across nodes and restarts. A job starts at version 1, and each claim and each end of an attempt
    adds 1, so a running job is at twice its attempt number plus 2 for each uncounted release. Edits raise the version too, and so use
    up the limit: that errs on the side of leaving the job to its lease.
    """
    allowed = []
    for job in jobs:
        if job.state.version - 2 * job.state.attempt < 2 * GIVE_BACKS_MAX:
            allowed.append(job)
        else:
            remedy = "if workers connect through a proxy, set http.behind_proxy or have the proxy send X-Forwarded-For"
            log.warning("claim_not_given_back", job_id=format_job_id(job.state.job_id), remedy=remedy)
    return allowed


def probe_while_silent(transport: asyncio.Transport) -> None:
    """Turn on TCP keepalive, so that the connection ends soon after its client's host has vanished.

    A waiting claim has sent nothing that is unacknowledged, so keepalive alone finds a dead host. `TCP_USER_TIMEOUT` would also end the
    connection of a live worker that is slow to read a large response.
    """
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family == socket.AF_UNIX:
        return
    with suppress(OSError):  # the connection has just ended
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBE_COUNT)


def was_reset(transport: asyncio.Transport | None) -> bool:
    """Whether a reset came in after the end of file, where nobody reads any more. False where the system does not tell."""
    sock = transport.get_extra_info("socket") if transport is not None else None
    if sock is None:
        return False
    try:
        if _TCP_INFO is None:  # macOS: the reset is left as the socket's error
            return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        return bytes(sock.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, 1))[0] == _TCP_CLOSE
    except (OSError, IndexError):
        return False
