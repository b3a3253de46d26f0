"""Sends a consumer's acknowledgements, outcomes and releases, and repeats each until the node has given a final response.

One thread sends each acknowledgement at once, together with any new outcomes, so that a slot's last and next tasks share a request and an
fsync. A second thread sends whatever has failed, and then the releases, so that neither holds up new work.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeVar

from wheelsched.celery.broker import Broker
from wheelsched.client import Completion
from wheelsched.client.acknowledging import acknowledge_and_complete
from wheelsched.client.blocking_transport import finished
from wheelsched.core.errors import InvalidRequest, PayloadTooLarge, WheelschedError
from wheelsched.core.schemas.enums import ReleaseReason
from wheelsched.leasing.lease import LeaseState, Renewal, is_lost, judge_renewal
from wheelsched.leasing.report import OutcomeReport, Resend, is_temporary, judge_report, take_batch

log = logging.getLogger("wheelsched.celery")

# This many outcomes fit in an acknowledgement's request, even with the longest errors.
_BATCH_MAX: Final = 200
# The API releases one job in each request, but concurrent requests share an fsync.
_RELEASE_THREADS_MAX: Final = 16
# The pause after outcomes have been sent, in which a busy worker collects the next batch.
_LINGER_S: Final = 0.01
_RETRY_S: Final = 0.5
_OUTCOME_WAIT_S: Final = 2.0
_FLUSH_S: Final = 10.0

T = TypeVar("T")


class _Acknowledgement(NamedTuple):
    token: str
    is_needed: Callable[[], bool]
    on_response: Callable[[Renewal], None]


@dataclass(slots=True)
class _Queues:
    """What one thread has yet to send. A release is a lease token and a delay."""

    filled: threading.Condition
    acknowledgements: deque[_Acknowledgement] = field(default_factory=deque)
    outcomes: deque[OutcomeReport] = field(default_factory=deque)
    releases: deque[tuple[str, float | None, ReleaseReason | None]] = field(default_factory=deque)


class ReportSender:
    """Calls `on_reported` with the token and final response of each outcome or release. Its threads end once `is_done` returns True."""

    def __init__(self, broker: Broker, on_reported: Callable[[str, object], None], is_done: Callable[[], bool]) -> None:
        self._broker = broker
        self._on_reported = on_reported
        self._is_done = is_done
        self._lock = threading.RLock()
        self._new, self._background = _Queues(threading.Condition(self._lock)), _Queues(threading.Condition(self._lock))
        self._progressed = threading.Condition(self._lock)
        self._untried: dict[str, float] = {}  # when each outcome was submitted, by token, until its first try has ended
        self._pending_count = 0
        self._waiter_count = 0
        self._is_lingering = False
        self._has_warned = False
        threading.Thread(target=self._send_new, name="wheelsched reports", daemon=True).start()
        threading.Thread(target=self._send_in_background, name="wheelsched retries", daemon=True).start()

    def acknowledge(self, token: str, is_needed: Callable[[], bool], on_response: Callable[[Renewal], None]) -> None:
        """Acknowledge an attempt. Once `is_needed` returns False, the request is dropped without a response."""
        with self._lock:
            self._new.acknowledgements.append(_Acknowledgement(token, is_needed, on_response))
            self._new.filled.notify()

    def complete(self, completion: Completion) -> None:
        with self._lock:
            self._pending_count += 1
            self._untried[completion.token] = time.monotonic()
            self._new.outcomes.append(OutcomeReport(completion))
            if not self._is_lingering:
                self._new.filled.notify()

    def release(self, token: str, delay_s: float | None, reason: ReleaseReason | None = None) -> None:
        with self._lock:
            self._pending_count += 1
            self._background.releases.append((token, delay_s, reason))
            self._background.filled.notify()

    def wait_outcomes_sent(self) -> None:
        """Wait until the outcomes so far have been tried. The limit counts from the oldest, so an outage does not delay every caller."""
        with self._lock:
            if self._untried:
                oldest_s, newest = next(iter(self._untried.values())), next(reversed(self._untried))
                self._waiter_count += 1
                self._new.filled.notify()
                try:
                    self._progressed.wait_for(lambda: newest not in self._untried, oldest_s + _OUTCOME_WAIT_S - time.monotonic())
                finally:
                    self._waiter_count -= 1

    def flush(self) -> None:
        """Wait until every outcome and release has reached the node, unless none does for a while."""
        with self._lock:
            while count := self._pending_count:
                if not self._progressed.wait_for(lambda: self._pending_count != count, _FLUSH_S):
                    log.warning("The outcomes of %d tasks have not reached wheelsched, so their leases may expire", count)
                    return

    def _wait_batch(self, queues: _Queues) -> tuple[list[_Acknowledgement], list[OutcomeReport]] | None:
        with self._lock:
            while not (queues.acknowledgements or queues.outcomes or queues.releases):
                if self._is_done():
                    return None
                queues.filled.wait(5.0)
            return [each for each in _take(queues.acknowledgements) if each.is_needed()], take_batch(queues.outcomes, _BATCH_MAX)

    def _send_new(self) -> None:
        queues = self._new
        while batch := self._wait_batch(queues):
            self._send(*batch)
            if outcomes := batch[1]:
                with self._lock:
                    for report in outcomes:
                        del self._untried[report.completion.token]
                    self._progressed.notify_all()
                    if not queues.acknowledgements and len(queues.outcomes) < (1 if self._waiter_count else _BATCH_MAX):
                        self._is_lingering = True
                        queues.filled.wait(_LINGER_S)
                        self._is_lingering = False

    def _send_in_background(self) -> None:
        while batch := self._wait_batch(self._background):
            if not all([self._send(*batch), self._send_releases()]):
                time.sleep(_RETRY_S)

    def _send(self, acknowledgements: list[_Acknowledgement], outcomes: list[OutcomeReport]) -> bool:
        """Send a batch, and queue whatever must be repeated. Return False if that should wait."""
        try:
            with self._broker.patiently():
                acknowledged, completed = self._request([each.token for each in acknowledgements], [each.completion for each in outcomes])
        except Exception as error:
            failure = _as_failure(error)
            acknowledged, completed = [failure] * len(acknowledgements), [failure] * len(outcomes)
        is_healthy = True
        for report, response in zip(outcomes, completed, strict=True):
            if (resend := judge_report(report, response, completed)) is None:
                self._end(report.completion.token, response)
            else:
                is_healthy &= resend is Resend.NOW
                self._repeat(self._background.outcomes, report)
        for acknowledgement, response in zip(acknowledgements, acknowledged, strict=True):
            if (renewal := judge_renewal(response)).state is LeaseState.FAILING:
                if not self._has_warned:
                    _call_guarded(log.warning, "Tasks wait to start, because they cannot be acknowledged: %s", response.detail)
                is_healthy, self._has_warned = False, True
                self._repeat(self._background.acknowledgements, acknowledgement)
            else:
                _call_guarded(acknowledgement.on_response, renewal)
        if acknowledgements and is_healthy:
            self._has_warned = False
        return is_healthy

    def _request(self, tokens: list[str], completions: list[Completion]) -> tuple[Sequence[Any], Sequence[object]]:
        if tokens and completions:
            # A proxy's size limit or one outcome can spoil the request. Sent separately, the outcomes do not hold up the next tasks.
            with suppress(InvalidRequest, PayloadTooLarge):
                return finished(acknowledge_and_complete(self._broker.transport, tokens, completions))
        completed = self._broker.client.complete_many(completions) if completions else ()
        return self._broker.client.acknowledge_many(tokens) if tokens else (), completed

    def _send_releases(self) -> bool:
        """Send a batch of releases, and return whether all have ended. Each thread stops at its first failure."""
        with self._lock:
            unsent = deque(_take(self._background.releases))
        failed = []

        def send() -> None:
            with suppress(IndexError):
                while self._try_release(*(release := unsent.popleft())):
                    pass
                failed.append(release)

        threads = []
        with suppress(RuntimeError):  # No thread can be started while the interpreter exits.
            for _ in range(min(len(unsent), _RELEASE_THREADS_MAX) - 1):
                (thread := threading.Thread(target=send, name="wheelsched releases", daemon=True)).start()
                threads.append(thread)
        send()
        for thread in threads:
            thread.join()
        with self._lock:
            self._background.releases += (*unsent, *failed)
        return not failed

    def _try_release(self, token: str, delay_s: float | None, reason: ReleaseReason | None) -> bool:
        failure = None
        try:
            with self._broker.patiently():
                self._broker.client.release(token, delay_s=delay_s, reason=reason)
        except Exception as error:
            if is_temporary(failure := _as_failure(error)):
                return False
        self._end(token, None if is_lost(failure) else failure)  # If the lease is lost, the node has already taken the job back.
        return True

    def _repeat(self, queue: deque[T], item: T) -> None:
        with self._lock:
            queue.append(item)
            self._background.filled.notify()

    def _end(self, token: str, response: object) -> None:
        _call_guarded(self._on_reported, token, response)
        with self._lock:
            self._pending_count -= 1
            self._progressed.notify_all()


def _take(queue: deque[T]) -> list[T]:
    return [queue.popleft() for _ in range(min(len(queue), _BATCH_MAX))]


def _call_guarded(function: Callable[..., None], *args: object) -> None:
    try:
        function(*args)
    except Exception as error:
        _as_failure(error)


def _as_failure(error: Exception) -> WheelschedError:
    """Log an unexpected exception, and return a temporary error in its place. It must not end a thread that every task depends on."""
    if isinstance(error, WheelschedError):
        return error
    with suppress(Exception):
        log.error("Unexpected error while reporting to wheelsched", exc_info=error)
    return WheelschedError(type(error).__name__)
