"""Detects that a claim's response did not reach its worker, so that the jobs can be released before their leases expire.

Claimed jobs belong to the client unless it closed the connection before the response was sent, or reset it before reading the response.
docs/api.md calls this hanging up. The server sees these cases:

1. An end of file or a reset while the claim waits. The connection cancels the handler, and `AttemptService.claim` releases the jobs.
2. The transport is closing or gone when the response is written, or is lost while the response is still buffered. The connection
   releases the jobs.
3. A reset after the write, seen as `connection_lost` with an exception. The client's kernel sends one if the client died or closed with
   unread data (RFC 1122, 4.2.2.13), or used SO_LINGER 0.
4. An end of file after the write. Either the client read the response and closed, or it had already closed and its kernel is about to
   send a reset. So the connection stays open for `JUDGE_AFTER_S`, and then the socket's state decides: CLOSE_WAIT after a clean close,
   or CLOSE after a reset.
5. With TLS, an end of file closes the whole connection, so the reset of case 4 is never seen. The response counts as read, and the jobs
   return when their leases expire. A client that abandons a claim should therefore reset the connection, as the SDK does.
6. Behind a proxy, cases 3 and 4 prove nothing: HAProxy resets every connection, even after it has forwarded the response. Once the
   response has left the node, only the lease applies. We recognise a proxy by `http.behind_proxy` or by the headers that it adds.
7. An unrecognised proxy would make a job run and be released for ever. So a job is released at most `GIVE_BACKS_MAX` times after a
   response was written. After that only the lease applies, and the attempt counts.
8. A host that vanishes while its claim waits sends nothing. TCP keepalive detects this, and then case 1 applies.

Only a reset within `READ_WITHIN_S` of the write counts. A later one may come from a gateway that dropped an idle connection, or from a
worker that died during the job. Releasing a job that is still running wastes work but is safe, because its lease token is fenced off.
Keeping a job that nobody received delays it by one lease. The next request on the connection confirms delivery.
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
# A silent host is dropped after 4 + 4 * 1 s. That exceeds `READ_WITHIN_S`, so a broken link takes no job from a worker that received it.
KEEPALIVE_IDLE_S: Final = 4
KEEPALIVE_INTERVAL_S: Final = 1
KEEPALIVE_PROBE_COUNT: Final = 4
# A reset arrives within one round trip, and this allows for a round trip across the world.
JUDGE_AFTER_S: Final = 0.25

_AF_UNIX: Final[int | None] = getattr(socket, "AF_UNIX", None)
# State of a TCP connection after a reset, the first byte of `struct tcp_info` (Linux, include/net/tcp_states.h).
_TCP_CLOSE: Final = 7
_TCP_INFO: Final[int | None] = getattr(socket, "TCP_INFO", None)
# macOS has the same option under another name.
_TCP_KEEPIDLE: Final[int] = getattr(socket, "TCP_KEEPIDLE", 0) or getattr(socket, "TCP_KEEPALIVE", 0)


class UndeliveredJobReleaser(Protocol):
    """Takes back claimed jobs whose response was not delivered."""

    def give_back(self, jobs: Sequence[ClaimedJob]) -> None: ...


class UnreadJobReleaser(Protocol):
    """Takes back claimed jobs whose response was written but apparently not read."""

    def give_back_unread(self, jobs: Sequence[ClaimedJob]) -> None: ...


class UnconfirmedClaims:
    """Remembers the jobs in a connection's last claim response until it is known whether the client received them.

    If the client did not, the jobs are released so that other workers can claim them. They are released at most once.
    """

    __slots__ = ("_at_s", "_jobs", "_node")

    def __init__(self, node: UnreadJobReleaser) -> None:
        self._node = node
        self._jobs: Sequence[ClaimedJob] = ()
        self._at_s = 0.0

    def __bool__(self) -> bool:
        return bool(self._jobs)

    def written(self, jobs: Sequence[ClaimedJob], now_s: float) -> None:
        """Record that the response with these jobs was passed to the transport at loop time `now_s`."""
        self._jobs, self._at_s = jobs, now_s

    def arrived(self) -> None:
        """Forget the jobs, because the client is taken to have received them."""
        self._jobs = ()

    def lost(self) -> None:
        """Release the jobs, because their response was written but not read."""
        jobs, self._jobs = self._jobs, ()
        if jobs:
            self._node.give_back_unread(jobs)

    def on_reset(self, now_s: float) -> None:
        """Release the jobs if the connection was reset soon after the write, and otherwise forget them."""
        if now_s - self._at_s <= READ_WITHIN_S:
            self.lost()
        self._jobs = ()


def came_through_proxy(headers: Mapping[str, str]) -> bool:
    """Return whether a request has one of the headers that proxies add."""
    return "X-Forwarded-For" in headers or "Forwarded" in headers or "Via" in headers


def within_give_back_limit(jobs: Sequence[ClaimedJob]) -> list[ClaimedJob]:
    """Return those of `jobs` that may be released again after an unread claim response, and log a warning for each of the others.

    The limit is `GIVE_BACKS_MAX` releases per job. It is needed because some proxies reset every connection, which makes every claim
    response look unread. A release does not count as an attempt, so such a job would otherwise be run and released for ever.

    The number of releases is derived from the job's version, so it needs no storage and holds across nodes and restarts. A job starts at
    version 1, and each claim and each end of an attempt adds 1. A running job's version is therefore twice its attempt number, plus 2 for
    each release. Edits also raise the version, so an edited job reaches the limit sooner. It then merely waits for its lease to expire.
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


def was_reset(transport: asyncio.Transport | None) -> bool:
    """Return whether the socket received a reset after its end of file. Return False if the operating system cannot tell."""
    sock = transport.get_extra_info("socket") if transport is not None else None
    if sock is None:
        return False
    try:
        if _TCP_INFO is None:  # macOS: the reset is left as the socket's error
            return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        return bytes(sock.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, 1))[0] == _TCP_CLOSE
    except (OSError, IndexError):
        return False
