"""Keeps the leases of the messages that a connection holds, and reports how each one ended."""

from __future__ import annotations

import _thread
import atexit
import logging
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from wheelsched.celery.broker import TEMPORARY, Broker
from wheelsched.celery.lease_keeper import LeaseKeeper
from wheelsched.celery.messages import Message, job_key_of
from wheelsched.client import ClaimedJob, Client, Completion, Heartbeat
from wheelsched.core.errors import NotFound, QuotaExceeded, StaleLease, Unauthenticated, WheelschedError
from wheelsched.core.schemas.enums import OutcomeName

log = logging.getLogger("wheelsched.celery")

_FLUSH_S: Final = 10.0
# The pause after each request of completions, in which a busy worker collects the next batch.
_LINGER_S: Final = 0.01
_OVERLONG_MARGIN_S: Final = 30.0
_REPEATABLE: Final = (*TEMPORARY, QuotaExceeded, Unauthenticated)

_all: weakref.WeakSet[Leases] = weakref.WeakSet()


@dataclass(eq=False, slots=True)
class Delivery:
    """A claimed job on its way through a consumer. Times are on the monotonic clock.

    Attributes:
        queue: Celery's name for the job's queue.
        is_delivered: Its consumer has received it.
        is_dispatched: The task was given to the worker's pool, so its outcome comes from there and not from kombu's acknowledgement.
        may_be_running: The task may have started, so the job must not be given to another worker.
        is_acknowledged: The node will not deliver the job again by itself.
        is_settled: Its outcome or release has been decided.
        is_lost: The node has said that the lease has ended.
        is_unconfirmed: The last heartbeat failed.
        has_failed_chord: The job was redriven after a failure that Celery has reported to the task's chord.
        cancel_seen_s: When a heartbeat first showed that the job was cancelled.
    """

    job: ClaimedJob
    queue: str
    message: Message
    claimed_s: float = field(default_factory=time.monotonic)
    renewed_s: float = field(default_factory=time.monotonic)
    is_delivered: bool = False
    is_dispatched: bool = False
    may_be_running: bool = False
    is_acknowledged: bool = False
    is_settled: bool = False
    is_lost: bool = False
    is_unconfirmed: bool = False
    has_failed_chord: bool = False
    cancel_seen_s: float | None = None

    @property
    def job_key(self) -> str:
        """The key under which the task is revoked. A job that was not sent by Celery has none of its own."""
        return job_key_of(self.message.headers.get("id") or self.job.job_key)


class Leases:
    """Sends heartbeats from one thread, and outcomes from another. Both end after `close`, once every delivery has been reported."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._held: dict[str, Delivery] = {}  # by lease token
        self._completions: list[Completion] = []
        self._releases: list[tuple[str, float | None]] = []
        self._changed = threading.Condition()
        self._unreported = 0
        self._is_closed = False
        self.keeper: LeaseKeeper | None = None
        self.pid = os.getpid()
        _all.add(self)
        _start_native_thread(self._send_heartbeats)
        threading.Thread(target=self._send_reports, name="wheelsched reports", daemon=True).start()

    def add(self, delivery: Delivery) -> None:
        self._held[delivery.job.lease_token] = delivery
        if self.keeper is not None:
            self.keeper.keep(delivery.job.lease_token)

    def _forget(self, token: str) -> Delivery:
        if self.keeper is not None:
            self.keeper.forget(token)
        return self._held.pop(token)

    def deliveries(self) -> list[Delivery]:
        """Return the deliveries whose outcome is still open."""
        return [delivery for delivery in list(self._held.values()) if not delivery.is_settled]

    def begin(self, delivery: Delivery) -> bool:
        """Note that a delivery's task is about to start. Return False if it must not, because the job has been given up."""
        with self._changed:
            delivery.may_be_running = not delivery.is_settled
            return delivery.may_be_running

    def complete(self, delivery: Delivery, outcome: OutcomeName, *, error: Mapping[str, str] | None = None, result: Any = None) -> None:
        """Report a delivery's outcome, unless it already has one. A job that may be retried is due again at once."""
        with self._changed:
            if self._settle(delivery):
                retry_after_s = 0 if outcome == "retryable_failure" else None
                self._completions.append(Completion(delivery.job.lease_token, outcome, error, result, retry_after_s))

    def release(self, delivery: Delivery, delay_s: float | None = None) -> None:
        """Return a job to its queue without using up an attempt, unless it already has an outcome."""
        with self._changed:
            if self._settle(delivery):
                self._releases.append((delivery.job.lease_token, delay_s))

    def release_unless_running(self, delivery: Delivery) -> None:
        with self._changed:
            if not delivery.may_be_running:
                self.release(delivery)

    def abandon(self, delivery: Delivery) -> None:
        """Let a lease expire. The node then knows from the acknowledgement whether the job may run again."""
        with self._changed:
            if not delivery.is_settled:
                delivery.is_settled = True
                self._forget(delivery.job.lease_token)

    def _settle(self, delivery: Delivery) -> bool:
        if delivery.is_settled:
            return False
        delivery.is_settled = True
        self._unreported += 1
        self._changed.notify_all()
        return True

    def flush(self) -> None:
        """Wait a limited time until every outcome so far has reached the node."""
        if self.pid == os.getpid():
            with self._changed:
                if not self._changed.wait_for(lambda: not self._unreported, _FLUSH_S):
                    log.warning("The outcomes of %d tasks have not reached wheelsched, so their leases may expire", self._unreported)

    def close(self) -> None:
        if self.pid == os.getpid():
            self.flush()
            with self._changed:
                self._is_closed = True
                self._changed.notify_all()

    @property
    def _is_done(self) -> bool:
        return self._is_closed and not self._held

    def _send_heartbeats(self) -> None:
        """Renew each lease after a third of its length. This takes no lock and logs nothing, since gevent's locks belong to one thread."""
        lease_s = self._broker.lease_s
        with self._broker.new_client(timeout_s=max(lease_s / 4, 1.0), retries=0) as client:
            while not self._is_done:
                time.sleep(min(lease_s / 10, 1.0))
                now_s = time.monotonic()
                due = [each for each in list(self._held.values()) if not each.is_lost and now_s - each.renewed_s >= lease_s / 3]
                for delivery, lease in zip(due, client.heartbeat_many([Heartbeat(each.job.lease_token) for each in due]), strict=True):
                    delivery.is_unconfirmed = isinstance(lease, WheelschedError)
                    if isinstance(lease, WheelschedError):
                        delivery.is_lost = isinstance(lease, StaleLease | NotFound)
                        continue
                    delivery.renewed_s = now_s
                    if lease.cancel_requested and delivery.cancel_seen_s is None:
                        delivery.cancel_seen_s = time.monotonic()
                self._acknowledge_overlong(client)

    def _acknowledge_overlong(self, client: Client) -> None:
        """Acknowledge running tasks whose attempts are about to time out, so that they are not delivered again and can still succeed."""
        soon_s = time.monotonic() + min(self._broker.lease_s, _OVERLONG_MARGIN_S)
        running = [each for each in self.deliveries() if each.may_be_running and not (each.is_acknowledged or each.is_lost)]
        overlong = [each for each in running if each.job.timeout_s and soon_s - each.claimed_s >= each.job.timeout_s]
        for delivery, result in zip(overlong, client.acknowledge_many(each.job.lease_token for each in overlong), strict=True):
            delivery.is_acknowledged |= not isinstance(result, WheelschedError)

    def _send_reports(self) -> None:
        client = self._broker.client
        while True:
            with self._changed:
                while not (self._completions or self._releases):
                    if self._is_done:
                        return
                    self._changed.wait(5.0)
                completions, releases, self._completions, self._releases = self._completions, self._releases, [], []
            with self._broker.patiently():
                results = zip(completions, client.complete_many(completions), strict=True)
            completions = [completion for completion, result in results if not self._is_reported(completion.token, result)]
            while releases and self._try_release(*releases[-1]):
                releases.pop()
            with self._changed:
                self._completions += completions
                self._releases += releases
                self._changed.notify_all()
            time.sleep(0.5 if completions or releases else _LINGER_S)

    def _try_release(self, token: str, delay_s: float | None) -> bool:
        try:
            self._broker.client.release(token, delay_s=delay_s)
        except (StaleLease, NotFound):
            pass  # The node has already taken the job back.
        except WheelschedError as error:
            return self._is_reported(token, error)
        return self._is_reported(token, None)

    def _is_reported(self, token: str, result: object) -> bool:
        """Return False if a report must be sent again. Otherwise forget its lease."""
        if isinstance(result, _REPEATABLE):
            return False
        with self._changed:
            delivery = self._forget(token)
            self._unreported -= 1
        if isinstance(result, WheelschedError):
            log.warning("The outcome of task %s (%s) was not recorded: %s", delivery.message.task_id, delivery.job.job_id, result.detail)
        return True


def _start_native_thread(target: Callable[[], None]) -> None:
    """Start an operating system thread even under gevent or eventlet, where a task that never yields would stop a green thread."""
    start = _thread.start_new_thread
    if (monkey := sys.modules.get("gevent.monkey")) is not None and monkey.is_module_patched("threading"):
        start = monkey.get_original("_thread", "start_new_thread")
    elif (patcher := sys.modules.get("eventlet.patcher")) is not None and patcher.is_monkey_patched("thread"):
        start = patcher.original("_thread").start_new_thread
    start(target, ())


@atexit.register
def _flush_at_exit() -> None:
    for leases in list(_all):
        if not leases._is_closed:
            leases.flush()
