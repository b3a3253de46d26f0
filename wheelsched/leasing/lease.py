"""The rules for holding a lease. They are pure, and take the time as an argument, in monotonic milliseconds.

A lease is counted from when its last successful heartbeat was sent. The server starts counting later, so the worker gives up first. A
failed heartbeat does not end a lease, which can therefore outlast a short outage.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import Final, Protocol

import msgspec

from wheelsched.core.errors import NotFound, StaleLease, WheelschedError


class LeaseState(Enum):
    """What the server has last said about a lease."""

    CLAIMED = auto()  # There has been no heartbeat yet.
    RENEWED = auto()
    FAILING = auto()  # The last request failed, which leaves the lease as it was.
    LOST = auto()  # The attempt has ended, or the job no longer exists.


class Renewal(msgspec.Struct, frozen=True):
    """The meaning of the response to a heartbeat or an acknowledgement."""

    state: LeaseState
    cancel_requested: bool = False


class _Success(Protocol):
    @property
    def cancel_requested(self) -> bool: ...


_LOST_ERRORS: Final = (StaleLease, NotFound)
_STATE_BY_STATUS: Final = {200: LeaseState.RENEWED} | {error.status: LeaseState.LOST for error in _LOST_ERRORS}


def is_lost(response: object) -> bool:
    """Return whether a response says that a lease has ended. A proxy's own 404 or 409 does not."""
    return isinstance(response, _LOST_ERRORS)


def judge_renewal(response: _Success | WheelschedError) -> Renewal:
    """Interpret what the client returned for a heartbeat or an acknowledgement."""
    if isinstance(response, WheelschedError):
        return Renewal(LeaseState.LOST if is_lost(response) else LeaseState.FAILING)
    return Renewal(LeaseState.RENEWED, response.cancel_requested)


def judge_item(status: int) -> LeaseState:
    """Interpret one item of the server's response to a batch of heartbeats."""
    return _STATE_BY_STATUS.get(status, LeaseState.FAILING)


def renewal_interval_ms(lease_ms: int) -> int:
    """Return the time between heartbeats. It leaves two thirds of the lease for retries."""
    return lease_ms // 3 or 1


def grown_lease_ms(age_ms: int, first_ms: int, lease_ms_max: int) -> int:
    """Return the lease for an attempt of this age. It stays an interval below the age, because work starts a little after its claim."""
    return max(first_ms, min(age_ms - renewal_interval_ms(first_ms), lease_ms_max))


def needs_confirmation(claim_age_ms: int, lease_ms: int) -> bool:
    """Return whether a heartbeat must succeed before a job starts, because its claim was sent so long ago that it may have expired."""
    return claim_age_ms > 2 * lease_ms // 3


class HeldLease(msgspec.Struct, gc=False):
    """One lease. `progress` is the job's latest progress, until the server has received it."""

    token: str
    lease_ms: int
    expires_at_ms: int
    state: LeaseState = LeaseState.CLAIMED
    cancel_requested: bool = False
    progress: bytes | None = None
    claimed_at_ms: int = 0

    def is_held(self, now_ms: int) -> bool:
        return now_ms < self.expires_at_ms and self.state is not LeaseState.LOST

    def may_start(self, now_ms: int) -> bool:
        return self.is_held(now_ms) and not self.cancel_requested

    def is_renewal_due(self, now_ms: int) -> bool:
        """Return whether to send a heartbeat. That is worthwhile even after the expiry, because a restarted node extends every lease."""
        return self.state is not LeaseState.LOST and now_ms >= self.expires_at_ms - self.lease_ms + renewal_interval_ms(self.lease_ms)

    def has_lapsed(self, now_ms: int) -> bool:
        """Return whether the lease is lost, or has expired although a renewal was tried."""
        return self.state in (LeaseState.FAILING, LeaseState.LOST) and not self.is_held(now_ms)

    def on_renewal(self, renewal: Renewal, sent_at_ms: int) -> bool:
        """Apply the response to a heartbeat. Return True if it is the first to say that the job was cancelled."""
        if self.state is not LeaseState.LOST:
            self.state = renewal.state
        if self.state is not LeaseState.RENEWED:
            return False
        self.expires_at_ms = max(self.expires_at_ms, sent_at_ms + self.lease_ms)
        was_cancelled = self.cancel_requested
        self.cancel_requested |= renewal.cancel_requested
        return self.cancel_requested and not was_cancelled


class LeaseBook:
    """The leases of the attempts that are running or being reported. It is not thread-safe."""

    def __init__(self) -> None:
        self._leases: dict[str, HeldLease] = {}

    def __len__(self) -> int:
        return len(self._leases)

    def add(self, token: str, *, lease_ms: int, expires_at_ms: int, now_ms: int = 0) -> None:
        assert token not in self._leases, "each attempt has its own token"
        assert lease_ms > 0
        self._leases[token] = HeldLease(token, lease_ms, expires_at_ms, claimed_at_ms=now_ms)

    def remove(self, token: str) -> bool:
        """Forget a lease. Return False if it had already been removed."""
        return self._leases.pop(token, None) is not None

    def is_held(self, token: str, now_ms: int) -> bool:
        lease = self._leases.get(token)
        return lease is not None and lease.is_held(now_ms)

    def is_new(self, token: str) -> bool:
        """Return whether a lease is waiting for its first renewal."""
        lease = self._leases.get(token)
        return lease is not None and lease.state is LeaseState.CLAIMED

    def set_progress(self, token: str, progress: bytes) -> bool:
        """Keep a job's progress for its next heartbeat. Return False if the lease is gone."""
        lease = self._leases.get(token)
        if lease is not None:
            lease.progress = progress
        return lease is not None

    def drop_progress(self, tokens: Iterable[str]) -> None:
        """Discard progress that the server has rejected, so that the next heartbeat can succeed."""
        for token in tokens:
            if (lease := self._leases.get(token)) is not None:
                lease.progress = None

    def beats(self) -> list[tuple[str, bytes | None]]:
        """Return each lease's token and unsent progress."""
        return [(lease.token, lease.progress) for lease in self._leases.values()]

    def grown_lengths_ms(self, now_ms: int, first_ms: int, lease_ms_max: int) -> dict[str, int]:
        """Return the length that each lease should ask for, if that is above `first_ms`. A lease never shrinks."""
        return {
            token: length_ms
            for token, lease in self._leases.items()
            if (length_ms := max(lease.lease_ms, grown_lease_ms(now_ms - lease.claimed_at_ms, first_ms, lease_ms_max))) > first_ms
        }

    def on_extended(self, token: str, *, sent_at_ms: int, progress: bytes | None, cancel_requested: bool, lease_ms: int = 0) -> bool:
        """Apply a successful heartbeat with this `progress` and `lease_ms`. Return True if it is the first to report a cancellation."""
        lease = self._leases.get(token)
        if lease is None:
            return False
        lease.lease_ms = lease_ms or lease.lease_ms
        if lease.progress is progress:
            lease.progress = None
        return lease.on_renewal(Renewal(LeaseState.RENEWED, cancel_requested), sent_at_ms)

    def take_expired(self, now_ms: int) -> list[str]:
        """Remove the leases that have expired, and return their tokens."""
        expired = [lease.token for lease in self._leases.values() if lease.expires_at_ms <= now_ms]
        for token in expired:
            del self._leases[token]
        return expired

    def next_expiry_ms(self) -> int | None:
        return min((lease.expires_at_ms for lease in self._leases.values()), default=None)
