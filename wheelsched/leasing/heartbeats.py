"""The thread that renews a worker's leases. It has its own connections, so a handler that blocks the event loop does not stop it."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

import msgspec
import structlog

from wheelsched.client import Backoff
from wheelsched.client.access import Access
from wheelsched.client.blocking_transport import BlockingTransport, finished
from wheelsched.core.errors import WheelschedError
from wheelsched.core.limits import BATCH_ITEMS_MAX
from wheelsched.leasing.clock import mono_ms
from wheelsched.leasing.lease import LeaseBook, LeaseState, judge_item, renewal_interval_ms

log = structlog.get_logger("wheelsched.worker")

# New progress gets a heartbeat of its own, but at most this often.
PROGRESS_INTERVAL_MS: Final = 500
# A failed heartbeat is retried this many times in each interval, which is every 3 s for a lease of 45 s.
_RETRIES_PER_INTERVAL: Final = 5
_TIMEOUT_S_MIN: Final = 0.2
# Only its progress can make a heartbeat invalid or too large. A proxy's limit may be lower than the server's.
_PROGRESS_REJECTED: Final = (400, 413)
# After these, another node may still be able to reach the leader.
_LEADER_NOT_REACHED: Final = (503, 504)


class HeartbeatOwner(Protocol):
    """Receives changes to leases. Its methods are called on the heartbeat thread, without the lock."""

    def on_lease_lost(self, token: str, why: str) -> None: ...

    def on_cancel_requested(self, token: str) -> None: ...

    def on_lease_confirmed(self, token: str) -> None:
        """Called after the first successful heartbeat for a lease."""


class _HeartbeatResult(msgspec.Struct):
    status: int
    cancel_requested: bool = False


class _HeartbeatResults(msgspec.Struct):
    results: list[_HeartbeatResult]


class _NoBackoff(Backoff, frozen=True):
    """Ignores a node's request to wait, because the lease could expire meanwhile and another node may respond."""

    def wait_s(self, tries: int, rng: object, *, retry_after_s: float | None = None) -> float:
        return 0.0


class Heartbeats:
    """Renews all of a worker's leases together, until each is removed or lost.

    With `lease_ms_max`, each lease grows with its age. Heartbeats stay as frequent, because they also bring cancellations.
    """

    def __init__(
        self, base_urls: Sequence[str], *, lease_ms: int, owner: HeartbeatOwner, access: Access | None = None, lease_ms_max: int = 0
    ) -> None:
        assert lease_ms > 0
        # The one retry covers a connection that was closed while idle, and goes to the next node if this one is down.
        self._transport = BlockingTransport(base_urls, timeout_s=lease_ms / 1000, retries=1, backoff=_NoBackoff(), access=access)
        self._lease_ms = lease_ms
        self._lease_ms_max = lease_ms_max
        self._may_grow = True
        self._interval_ms = renewal_interval_ms(lease_ms)
        self._owner = owner
        self._book = LeaseBook()
        self._lock = threading.RLock()
        self._wake = threading.Condition(self._lock)
        # When the thread will next look at the leases without being woken.
        self._wakes_at_ms = math.inf
        self._beat_at_ms = 0
        self._last_beat_at_ms = 0
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name="wheelsched heartbeats", daemon=True)
        self.sent = 0
        self.missed = 0

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Tell the thread to end after its current request, without waiting for it. The remaining leases will expire."""
        with self._wake:
            self._stopped = True
            self._wake.notify()

    def add(self, tokens: Iterable[str], *, expires_at_ms: int, claim_age_ms: int = 0) -> None:
        """Start renewing the leases of a claim. If it was sent more than an interval ago, they may be that old, and are renewed now."""
        now_ms = mono_ms()
        with self._wake:
            if not len(self._book):
                self._beat_at_ms = now_ms + self._interval_ms
            for token in tokens:
                self._book.add(token, lease_ms=self._lease_ms, expires_at_ms=expires_at_ms, now_ms=now_ms)
            if claim_age_ms > self._interval_ms:
                self._beat_at_ms = now_ms
            is_oversleeping = self._wakes_at_ms < now_ms  # The thread's wait does not count a suspension.
            if is_oversleeping or min(self._beat_at_ms, expires_at_ms) < self._wakes_at_ms:
                self._wake.notify()

    def remove(self, *tokens: str) -> None:
        with self._lock:  # This is several times cheaper than entering the condition.
            for token in tokens:
                self._book.remove(token)

    def is_held(self, token: str) -> bool:
        with self._wake:
            return self._book.is_held(token, mono_ms())

    def report_progress(self, token: str, progress: bytes) -> None:
        with self._wake:
            if self._book.set_progress(token, progress):
                self._beat_at_ms = min(self._beat_at_ms, self._last_beat_at_ms + PROGRESS_INTERVAL_MS)
                self._wake.notify()

    def _run(self) -> None:
        while (beats := self._wait_beats()) is not None:
            for first in range(0, len(beats), BATCH_ITEMS_MAX):
                try:
                    self._beat(beats[first : first + BATCH_ITEMS_MAX])
                except Exception:  # Even logging can fail, and without this thread every lease would be lost.
                    self._on_missed()
        finished(self._transport.close())

    def _wait_beats(self) -> list[tuple[str, bytes | None]] | None:
        """Wait until heartbeats are due and return them, or return None after `stop`. Report the leases that expire meanwhile."""
        while True:
            with self._wake:
                if self._stopped:
                    return None
                now_ms = mono_ms()
                expired = self._book.take_expired(now_ms)
                if not expired:
                    if len(self._book) and self._beat_at_ms <= now_ms:
                        self._last_beat_at_ms, self._beat_at_ms = now_ms, now_ms + self._interval_ms
                        return self._book.beats()
                    wait_s = self._wait_s(now_ms)
                    self._wakes_at_ms = math.inf if wait_s is None else now_ms + wait_s * 1000
                    self._wake.wait(wait_s)
            for token in expired:
                self._owner.on_lease_lost(token, "expired")

    def _wait_s(self, now_ms: int) -> float | None:
        expiry_ms = self._book.next_expiry_ms()
        return None if expiry_ms is None else max(0, min(self._beat_at_ms, expiry_ms) - now_ms) / 1000

    def _beat(self, beats: Sequence[tuple[str, bytes | None]]) -> None:
        sent_at_ms = mono_ms()
        lengths_ms = self._lengths_ms(sent_at_ms)
        try:
            body = _body(beats, lengths_ms)
            call = self._transport.call("POST", "/v1/attempts:heartbeat", body=body, timeout_s=self._timeout_s(sent_at_ms))
            response = finished(call)
            results = msgspec.json.decode(response.body, type=_HeartbeatResults).results
            if len(results) != len(beats):
                raise ValueError(f"the server returned {len(results)} results for {len(beats)} heartbeats")
        except (WheelschedError, ValueError, msgspec.DecodeError) as error:
            if isinstance(error, WheelschedError) and error.status in _PROGRESS_REJECTED:
                self._drop_progress(token for token, _progress in beats)
            self._on_missed()
            log.warning("heartbeat_failed", leases=len(beats), error=str(error) or type(error).__name__)
            return
        self.sent += 1
        self._may_grow = True
        missed = False
        for (token, progress), result in zip(beats, results, strict=True):
            state = judge_item(result.status)
            if state is LeaseState.RENEWED:
                self._on_extended(token, sent_at_ms, progress, result, lengths_ms.get(token, 0))
            elif state is LeaseState.LOST:
                self._on_stale(token)
            else:
                missed = True
                if result.status in _PROGRESS_REJECTED:
                    self._drop_progress((token,))
        if any(result.status in _LEADER_NOT_REACHED for result in results):
            self._transport.leave(response.url)
        if missed:
            self._on_missed()

    def _lengths_ms(self, now_ms: int) -> dict[str, int]:
        """Return the lengths to ask for. A retry asks for no more than it has, because only a longer lease needs the nodes' disks."""
        if not self._lease_ms_max:
            return {}
        with self._lock:
            return self._book.grown_lengths_ms(now_ms, self._lease_ms, self._lease_ms_max if self._may_grow else 0)

    def _on_extended(self, token: str, sent_at_ms: int, progress: bytes | None, result: _HeartbeatResult, lease_ms: int) -> None:
        with self._wake:
            is_first = self._book.is_new(token)
            is_cancelled = self._book.on_extended(
                token, sent_at_ms=sent_at_ms, progress=progress, cancel_requested=result.cancel_requested, lease_ms=lease_ms
            )
        if is_cancelled:
            self._owner.on_cancel_requested(token)
        if is_first:
            self._owner.on_lease_confirmed(token)

    def _on_stale(self, token: str) -> None:
        with self._wake:
            was_held = self._book.remove(token)
        if was_held:
            self._owner.on_lease_lost(token, "stale")

    def _drop_progress(self, tokens: Iterable[str]) -> None:
        with self._wake:
            self._book.drop_progress(tokens)

    def _on_missed(self) -> None:
        """Retry soon, because a lease may have less than an interval left."""
        self.missed += 1
        self._may_grow = False
        with self._wake:
            retry_ms = max(PROGRESS_INTERVAL_MS, self._interval_ms // _RETRIES_PER_INTERVAL)
            self._beat_at_ms = min(self._beat_at_ms, mono_ms() + retry_ms)

    def _timeout_s(self, now_ms: int) -> float:
        """Return the timeout for each of two tries, so that both end before the next heartbeat and the next expiry."""
        with self._wake:
            expiry_ms = self._book.next_expiry_ms()
        bound_ms = self._interval_ms if expiry_ms is None else min(self._interval_ms, expiry_ms - now_ms)
        return max(_TIMEOUT_S_MIN, bound_ms / 2000)


def _body(beats: Iterable[tuple[str, bytes | None]], lengths_ms: Mapping[str, int]) -> bytes:
    heartbeats: list[dict[str, Any]] = [
        {"token": token} if progress is None else {"token": token, "progress": msgspec.Raw(progress)} for token, progress in beats
    ]
    for heartbeat in heartbeats:
        if length_ms := lengths_ms.get(heartbeat["token"]):
            heartbeat["lease_s"] = length_ms / 1000
    return msgspec.json.encode({"heartbeats": heartbeats})
