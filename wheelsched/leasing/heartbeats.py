"""The thread that keeps leases: its own connections, its own pace, nothing shared with the event loop but a lock."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterable, Sequence
from typing import Any, Final, Protocol

import msgspec
import structlog

from wheelsched.client import Backoff
from wheelsched.client.access import Access
from wheelsched.client.blocking_transport import BlockingTransport, finished
from wheelsched.core.errors import WheelschedError
from wheelsched.core.limits import BATCH_ITEMS_MAX
from wheelsched.worker.attempt.job import mono_ms
from wheelsched.leasing.lease import LeaseBook

log = structlog.get_logger("wheelsched.worker")

# News are worth a heartbeat of their own, but not one for every line a handler writes.
PROGRESS_INTERVAL_MS: Final = 500
# How many heartbeats fit into an interval when they fail: 3 s apart for a lease of 45 s.
REPETITIONS: Final = 5
_TIMEOUT_S_MIN: Final = 0.2
# Nothing in a heartbeat but its news can be too large or not as it should be; a proxy may allow less than the server.
_NEWS_REFUSED: Final = (400, 413)
# Another node may reach the leader that this one does not.
_LEADER_NOT_REACHED: Final = (503, 504)


class HeartbeatOwner(Protocol):
    """Who hears what became of a lease; called on the heartbeat thread, without its lock."""

    def on_lease_lost(self, token: str, why: str) -> None: ...

    def on_cancel_requested(self, token: str) -> None: ...

    def on_lease_confirmed(self, token: str) -> None:
        """Called after the first successful heartbeat for a lease."""


class _Beat(msgspec.Struct):
    status: int
    cancel_requested: bool = False


class _Beats(msgspec.Struct):
    results: list[_Beat]


class _AtOnce(Backoff, frozen=True):
    """No wait, also where a node asks for one: the lease would not last so long, and another node may answer."""

    def wait_s(self, tries: int, rng: object, *, retry_after_s: float | None = None) -> float:
        return 0.0


class Heartbeats:
    """Extends every lease of the worker in one call each `lease_ms` / 3, until it is removed or lost."""

    def __init__(self, base_urls: Sequence[str], *, lease_ms: int, owner: HeartbeatOwner, access: Access | None = None) -> None:
        assert lease_ms > 0
        # Twice in the time there is, for a connection that was closed while idle, or a node that went: the next one is asked then.
        self._transport = BlockingTransport(base_urls, timeout_s=lease_ms / 1000, retries=1, backoff=_AtOnce(), access=access)
        self._lease_ms = lease_ms
        self._interval_ms = max(1, lease_ms // 3)
        self._owner = owner
        self._book = LeaseBook()
        self._lock = threading.RLock()
        self._wake = threading.Condition(self._lock)
        # When the thread will next look at the leases without being woken.
        self._wakes_at_ms = math.inf
        self._beat_at_ms = 0
        self._beaten_at_ms = 0
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name="wheelsched heartbeats", daemon=True)
        self.sent = 0
        self.missed = 0

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """End the thread; leases still held are left to run out. Returns at once: a call under way may take its timeout."""
        with self._wake:
            self._stopped = True
            self._wake.notify()

    def add(self, tokens: Iterable[str], *, expires_at_ms: int, soon: bool = False) -> None:
        """Keep these leases. With `soon`, extend them at once, because nobody knows how much of them is gone."""
        now_ms = mono_ms()
        with self._wake:
            if not len(self._book):
                self._beat_at_ms = now_ms + self._interval_ms
            for token in tokens:
                self._book.add(token, lease_ms=self._lease_ms, expires_at_ms=expires_at_ms)
            if soon:
                self._beat_at_ms = now_ms
            if min(self._beat_at_ms, expires_at_ms) < self._wakes_at_ms:
                self._wake.notify()

    def remove(self, token: str) -> None:
        with self._lock:  # several times cheaper than entering the condition
            self._book.remove(token)

    def is_held(self, token: str) -> bool:
        with self._wake:
            return self._book.is_held(token, mono_ms())

    def report_progress(self, token: str, progress: bytes) -> None:
        with self._wake:
            if self._book.set_progress(token, progress):
                self._beat_at_ms = min(self._beat_at_ms, self._beaten_at_ms + PROGRESS_INTERVAL_MS)
                self._wake.notify()

    def _run(self) -> None:
        while (beats := self._wait_beats()) is not None:
            for first in range(0, len(beats), BATCH_ITEMS_MAX):
                try:
                    self._beat(beats[first : first + BATCH_ITEMS_MAX])
                except Exception:  # whatever it was, be it a log that nobody reads any more: without this thread every lease is lost
                    self._on_missed()
        finished(self._transport.close())

    def _wait_beats(self) -> list[tuple[str, bytes | None]] | None:
        """What to say when the next heartbeat is due; None when the thread is to end. Reports leases that run out."""
        while True:
            with self._wake:
                if self._stopped:
                    return None
                now_ms = mono_ms()
                expired = self._book.take_expired(now_ms)
                if not expired:
                    if len(self._book) and self._beat_at_ms <= now_ms:
                        self._beaten_at_ms, self._beat_at_ms = now_ms, now_ms + self._interval_ms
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
        try:
            call = self._transport.call("POST", "/v1/attempts:heartbeat", body=_body(beats), timeout_s=self._timeout_s(sent_at_ms))
            answer = finished(call)
            results = msgspec.json.decode(answer.body, type=_Beats).results
            if len(results) != len(beats):
                raise ValueError(f"the server returned {len(results)} results for {len(beats)} heartbeats")
        except (WheelschedError, ValueError, msgspec.DecodeError) as error:
            if isinstance(error, WheelschedError) and error.status in _NEWS_REFUSED:
                self._drop_progress(token for token, _progress in beats)
            self._on_missed()
            log.warning("heartbeat_failed", leases=len(beats), error=str(error) or type(error).__name__)
            return
        self.sent += 1
        missed = False
        for (token, progress), result in zip(beats, results, strict=True):
            if result.status == 200:
                self._on_extended(token, sent_at_ms, progress, result)
            elif result.status in (404, 409):  # the job is gone, or another's
                self._on_stale(token)
            else:  # 503, 504: the lease is as it was
                missed = True
                if result.status in _NEWS_REFUSED:
                    self._drop_progress((token,))
        if any(result.status in _LEADER_NOT_REACHED for result in results):
            self._transport.leave(answer.url)
        if missed:
            self._on_missed()

    def _on_extended(self, token: str, sent_at_ms: int, progress: bytes | None, result: _Beat) -> None:
        with self._wake:
            news = self._book.on_extended(token, sent_at_ms=sent_at_ms, progress=progress, cancel_requested=result.cancel_requested)
            is_first = self._book.take_confirmation(token)
        if news:
            self._owner.on_cancel_requested(token)
        if is_first:
            self._owner.on_lease_confirmed(token)

    def _on_stale(self, token: str) -> None:
        with self._wake:
            was_held = self._book.on_stale(token)
        if was_held:
            self._owner.on_lease_lost(token, "stale")

    def _drop_progress(self, tokens: Iterable[str]) -> None:
        with self._wake:
            self._book.drop_progress(tokens)

    def _on_missed(self) -> None:
        """Ask again soon: what a lease has left is often less than the interval, and always more than a node needs to come back."""
        self.missed += 1
        with self._wake:
            again_ms = max(PROGRESS_INTERVAL_MS, self._interval_ms // REPETITIONS)
            self._beat_at_ms = min(self._beat_at_ms, mono_ms() + again_ms)

    def _timeout_s(self, now_ms: int) -> float:
        """For each of two tries. The next heartbeat has to find its turn, and a lease that runs out meanwhile has to be noticed."""
        with self._wake:
            expiry_ms = self._book.next_expiry_ms()
        bound_ms = self._interval_ms if expiry_ms is None else min(self._interval_ms, expiry_ms - now_ms)
        return max(_TIMEOUT_S_MIN, bound_ms / 2000)


def _body(beats: Iterable[tuple[str, bytes | None]]) -> bytes:
    heartbeats: list[dict[str, Any]] = [
        {"token": token} if progress is None else {"token": token, "progress": msgspec.Raw(progress)} for token, progress in beats
    ]
    return msgspec.json.encode({"heartbeats": heartbeats})
