"""Keeps the leases of the messages that a connection holds, and reports how each one ended."""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from wheelsched.celery.broker import Broker
from wheelsched.celery.lease_keeper import LeaseKeeper
from wheelsched.celery.messages import Message, job_key_of
from wheelsched.celery.native_thread import NativeThread
from wheelsched.celery.reports import ReportSender
from wheelsched.client import ClaimedJob, Client, Completion, Heartbeat
from wheelsched.core.errors import WheelschedError
from wheelsched.core.schemas.enums import OutcomeName, ReleaseReason
from wheelsched.leasing.clock import mono_ms
from wheelsched.leasing.lease import HeldLease, LeaseState, Renewal, judge_renewal, needs_confirmation

log = logging.getLogger("wheelsched.celery")

_OVERLONG_MARGIN_S: Final = 30.0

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
        has_failed_chord: The job was redriven after a failure that Celery has reported to the task's chord.
        cancel_seen_s: When a heartbeat first showed that the job was cancelled.
    """

    job: ClaimedJob
    queue: str
    message: Message
    lease: HeldLease
    claimed_s: float = field(default_factory=time.monotonic)
    is_delivered: bool = False
    is_dispatched: bool = False
    may_be_running: bool = False
    is_acknowledged: bool = False
    is_settled: bool = False
    has_failed_chord: bool = False
    cancel_seen_s: float | None = None

    @property
    def job_key(self) -> str:
        """The key under which the task is revoked. A job that was not sent by Celery has none of its own."""
        return job_key_of(self.message.headers.get("id") or self.job.job_key)


class Leases:
    """Renews leases from a thread, and settles each exactly once. The threads end after `close`, once every delivery has been reported."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._held: dict[str, Delivery] = {}  # by lease token
        self._lock = threading.RLock()
        self._is_closed = False
        self._keeper: LeaseKeeper | None = None
        self._heartbeat_error: Exception | None = None
        self.reports = ReportSender(broker, self._on_reported, self._is_done)
        self.pid = os.getpid()
        self._heartbeats = NativeThread(self._send_heartbeats)
        self._heartbeats.start()
        _all.add(self)

    def share_with(self, keeper: LeaseKeeper) -> None:
        """Let another process renew the later leases too."""
        self._keeper = keeper

    def hold(self, jobs: Sequence[ClaimedJob], queues: Mapping[str, str], sent_at_ms: int) -> list[Delivery]:
        """Keep the leases of a claim that was sent at `sent_at_ms`, and return the deliveries of those that are still valid."""
        lease_ms = round(self._broker.lease_s * 1000)
        held = [Delivery(job, queues[job.queue], Message(), HeldLease(job.lease_token, lease_ms, sent_at_ms + lease_ms)) for job in jobs]
        if held and needs_confirmation(mono_ms() - sent_at_ms, lease_ms):
            with self._broker.briefly():
                _renew(self._broker.client, held)
        now_ms = mono_ms()
        for delivery in held:
            self._held[delivery.job.lease_token] = delivery
            if not delivery.lease.is_held(now_ms):
                self.release(delivery)
            elif self._keeper is not None:
                self._keeper.keep(delivery.job.lease_token)
        return [delivery for delivery in held if not delivery.is_settled]

    def _forget(self, token: str) -> Delivery:
        delivery = self._held.pop(token)
        if self._keeper is not None:
            self._keeper.forget(token)
        return delivery

    def deliveries(self) -> list[Delivery]:
        """Return the deliveries whose outcome is still open."""
        return [delivery for delivery in list(self._held.values()) if not delivery.is_settled]

    def begin(self, delivery: Delivery) -> bool:
        """Note that a delivery's task is about to start. Return False if it must not, because its job was cancelled, lost or given up."""
        with self._lock:
            delivery.may_be_running = not delivery.is_settled and delivery.lease.may_start(mono_ms())
            return delivery.may_be_running

    def acknowledge(self, delivery: Delivery, then: Callable[[bool], None]) -> None:
        """Acknowledge an attempt. Another thread calls `then` with whether its task may start, unless its job has been returned."""

        def on_response(renewal: Renewal) -> None:
            delivery.is_acknowledged |= renewal.state is LeaseState.RENEWED
            then(renewal.state is LeaseState.RENEWED and not renewal.cancel_requested)

        self.reports.acknowledge(delivery.job.lease_token, lambda: not delivery.is_settled, on_response)

    def complete(self, delivery: Delivery, outcome: OutcomeName, *, error: Mapping[str, str] | None = None, result: Any = None) -> None:
        """Report a delivery's outcome, unless it already has one. A job that may be retried is due again at once."""
        if self._settle(delivery):
            retry_after_s = 0 if outcome == "retryable_failure" else None
            self.reports.complete(Completion(delivery.job.lease_token, outcome, error, result, retry_after_s))

    def release(self, delivery: Delivery, delay_s: float | None = None, reason: ReleaseReason | None = None) -> None:
        """Return a job to its queue without using up an attempt, unless it already has an outcome."""
        if self._settle(delivery):
            self.reports.release(delivery.job.lease_token, delay_s, reason)

    def release_unless_running(self, delivery: Delivery) -> None:
        if self._settle(delivery, unless_running=True):
            self.reports.release(delivery.job.lease_token, None)

    def abandon(self, delivery: Delivery) -> None:
        """Let a lease expire. The node then knows from the acknowledgement whether the job may run again."""
        if self._settle(delivery):
            self._forget(delivery.job.lease_token)

    def _settle(self, delivery: Delivery, *, unless_running: bool = False) -> bool:
        with self._lock:
            if delivery.is_settled or (unless_running and delivery.may_be_running):
                return False
            delivery.is_settled = True
            return True

    def _on_reported(self, token: str, response: object) -> None:
        delivery = self._forget(token)
        if isinstance(response, WheelschedError):
            log.warning("The outcome of task %s (%s) was not recorded: %s", delivery.message.task_id, delivery.job.job_id, response.detail)
        if (error := self._heartbeat_error) is not None:
            self._heartbeat_error = None
            log.error("Unexpected error while renewing leases", exc_info=error)

    def flush(self) -> None:
        if self.pid == os.getpid():
            self.reports.flush()

    def close(self) -> None:
        self.flush()
        self._is_closed = True

    def _is_done(self) -> bool:
        return self._is_closed and not self._held

    def _send_heartbeats(self) -> None:
        """Renew each lease when that is due. This takes no lock and logs nothing, since gevent's locks belong to one thread."""
        lease_s = self._broker.lease_s
        with self._broker.new_client(timeout_s=max(lease_s / 4, 1.0), retries=0) as client:
            while not self._is_done() and self._heartbeats.sleep(min(lease_s / 10, 1.0)):
                try:
                    now_ms = mono_ms()
                    _renew(client, [each for each in list(self._held.values()) if each.lease.is_renewal_due(now_ms)])
                    self._acknowledge_overlong(client)
                except Exception as error:  # Without this thread, every lease would be lost.
                    self._heartbeat_error = error

    def _acknowledge_overlong(self, client: Client) -> None:
        """Acknowledge running tasks whose attempts are about to time out, so that they are not delivered again and can still succeed."""
        soon_s = time.monotonic() + min(self._broker.lease_s, _OVERLONG_MARGIN_S)
        running = [each for each in self.deliveries() if each.may_be_running and each.lease.state is not LeaseState.LOST]
        overlong = [each for each in running if not each.is_acknowledged and 0 < (each.job.timeout_s or 0) <= soon_s - each.claimed_s]
        for delivery, response in zip(overlong, client.acknowledge_many(each.job.lease_token for each in overlong), strict=True):
            delivery.is_acknowledged |= judge_renewal(response).state is LeaseState.RENEWED


def _renew(client: Client, deliveries: list[Delivery]) -> None:
    sent_at_ms = mono_ms()
    for delivery, response in zip(deliveries, client.heartbeat_many(Heartbeat(each.job.lease_token) for each in deliveries), strict=True):
        if delivery.lease.on_renewal(judge_renewal(response), sent_at_ms):
            delivery.cancel_seen_s = time.monotonic()


@atexit.register
def _finish_at_exit() -> None:
    for leases in list(_all):
        if not leases._is_closed:
            leases.flush()
        leases._heartbeats.stop()
