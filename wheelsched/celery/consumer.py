"""Receives the jobs of one kombu channel: limits prefetching, and turns kombu's acknowledgements and rejections into outcomes."""

from __future__ import annotations

import logging
import os
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from wheelsched.celery import messages
from wheelsched.celery.broker import Broker
from wheelsched.celery.compatibility import UnsupportedFeature
from wheelsched.celery.lease_keeper import LeaseKeeper
from wheelsched.celery.leases import Delivery, Leases
from wheelsched.celery.messages import Message, describe_failure
from wheelsched.celery.polling import Claim, Claimer, Inbox, call_outside_hub, control_subscriptions
from wheelsched.client import blobs
from wheelsched.client.blocking_transport import finished
from wheelsched.core.errors import NotFound, WheelschedError
from wheelsched.core.limits import CLAIM_JOBS_MAX
from wheelsched.core.names import valid_name
from wheelsched.core.schemas.attempts import CLAIM_QUEUES_MAX
from wheelsched.leasing.clock import mono_ms

log = logging.getLogger("wheelsched.celery")

# While tasks are waiting in the worker anyway, a claim waits this long for room for a larger batch.
_LINGER_S: Final = 0.02
# After a claim has emptied its queues, the next waits this long for the tasks to start, so that it does not delay their acknowledgement.
_START_S: Final = 0.005
_POSTPONE_S: Final = 5.0

Callback = Callable[[Message], object]


@dataclass(frozen=True, slots=True)
class AttachedWorker:
    """The Celery worker that a channel consumes for. Its acknowledgement does not mean success, because outcomes come from its pool.

    Attributes:
        name: The name under which jobs are claimed.
        keeper: The process that also renews the leases, if the pool needs one.
        own_strategies: The tasks that run and acknowledge their messages themselves, as in celery-batches.
        free_slots: Returns how many more tasks could start now, or None if tasks may be prefetched.
        after_claim: Called in the claiming thread with each batch of deliveries. It may release them.
        before_delivery: Called with each delivery before its consumer gets it.
        after_failure: Called with a delivery whose consumer has raised, to free its slot.
        handle_notice: Takes the revocation notices for `own_strategies`, which might run them as tasks.
    """

    name: str
    keeper: LeaseKeeper | None
    own_strategies: set[str]
    free_slots: Callable[[], int | None]
    after_claim: Callable[[list[Delivery]], None]
    before_delivery: Callable[[Delivery], None]
    after_failure: Callable[[Delivery], None]
    handle_notice: Callback


class JobConsumer:
    """The jobs that one channel has claimed."""

    def __init__(self, channel: Any, broker: Broker, inbox: Inbox, order: str | None) -> None:
        self._channel = channel
        self._broker = broker
        self._inbox = inbox
        self._order = order
        self.leases = Leases(broker)
        self._worker: AttachedWorker | None = None
        self._callbacks: dict[str, tuple[Callback, bool]] = {}  # by queue: the callback, and whether it sends no acknowledgements
        self._unacknowledged: dict[str, Delivery] = {}  # by delivery tag
        self._prefetch_count = 0
        self._room_changed = threading.Condition()
        self._claimer: Claimer | None = None
        self._claimed_as = ""  # the name in its claims, once it has made one
        self._awaited: list[Callable[[], bool]] = []  # what claimers are waiting for; waking one in vain costs two thread switches
        self._last_tag: str | None = None  # the last message of a claim that has emptied its queues

    def attach(self, worker: AttachedWorker) -> None:
        self._worker = worker
        if worker.keeper is not None:
            self.leases.share_with(worker.keeper)

    def _free_slots(self) -> int | None:
        return None if self._worker is None else self._worker.free_slots()

    def _has_own_strategy(self, delivery: Delivery) -> bool:
        return self._worker is not None and delivery.job.labels.get("task") in self._worker.own_strategies

    @property
    def queues(self) -> list[str]:
        """Celery's names for the queues that are being consumed."""
        return list(self._callbacks)

    def set_prefetch_count(self, count: int) -> None:
        with self._room_changed:
            self._prefetch_count = count
            self._room_changed.notify_all()

    def consume(self, queue: str, callback: Callback, *, no_ack: bool) -> None:
        if len(self._callbacks) >= CLAIM_QUEUES_MAX and queue not in self._callbacks:
            raise UnsupportedFeature(f"a worker can consume at most {CLAIM_QUEUES_MAX} queues; divide them between workers with --queues")
        self._callbacks[queue] = callback, no_ack
        self._restart_claims()

    def cancel(self, queue: str) -> None:
        self._callbacks.pop(queue, None)
        self._restart_claims()

    def reconsider_claim(self) -> None:
        """Replace the open claim, because it may ask for more jobs than there is now room for. Any thread may call this."""
        self._inbox.put([self._restart_claims])

    def _restart_claims(self) -> None:
        if self._claimer is not None:
            self._claimer.stop()
            self._claimer = None
        # Claims begin when the connection is next drained. By then it has all its queues, and is ready for their tasks.
        self._inbox.put([self._start_claims])

    def _start_claims(self) -> None:
        if self._claimer is None and self._callbacks:
            names = {valid_name(queue): queue for queue in (sorted(self._callbacks) if self._order == "sorted" else self._callbacks)}
            self._claimed_as = valid_name(self._worker.name.replace("@", ".") if self._worker else f"{socket.gethostname()}-{os.getpid()}")
            self._claimer = Claimer(
                self._broker,
                list(names),
                is_ordered=self._order in ("priority", "sorted"),
                worker=self._claimed_as,
                wait_for_room=self._wait_for_room,
                on_jobs=partial(self._on_jobs, names),
            )
            self._claimer.start()

    def _room(self) -> int:
        room = min(self._prefetch_count - len(self._unacknowledged), CLAIM_JOBS_MAX) if self._prefetch_count else CLAIM_JOBS_MAX
        if (free_slots := self._free_slots()) is None:
            return room
        return min(room, free_slots - sum(not each.is_delivered for each in self._unacknowledged.values()))

    def _wait_for_room(self) -> int:
        with self._room_changed:
            if (tag := self._last_tag) is not None:
                self._last_tag = None
                self._wait_until(lambda: tag not in self._unacknowledged, _START_S)
            if not self._wait_until(lambda: self._room() > 0, 1.0):
                return 0
            batch = min(self._prefetch_count // 2, CLAIM_JOBS_MAX) if self._free_slots() is None else 1
            self._wait_until(lambda: self._room() >= batch or all(each.may_be_running for each in self._unacknowledged.values()), _LINGER_S)
            return max(self._room(), 0)

    def _wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        self._awaited.append(condition)
        try:
            return self._room_changed.wait_for(condition, timeout_s)
        finally:
            self._awaited.remove(condition)

    def _on_jobs(self, names: dict[str, str], claim: Claim) -> None:
        held = self.leases.hold(claim.jobs, names, claim.sent_at_ms)  # Downloading their blobs may take longer than a lease.
        deliveries = [delivery for delivery in held if self._receive(delivery)]
        if deliveries and self._worker is not None:
            self._worker.after_claim(deliveries)
            if len(claim.jobs) < claim.jobs_max:
                self._last_tag = deliveries[-1].message.delivery_tag
        for delivery in deliveries:
            # `_deliver` would do this too, but a worker that is shutting down no longer drains its inbox.
            if delivery.queue not in self._callbacks:
                self.release(delivery)
        if any(delivery.message.headers.get("stamped_headers") for delivery in deliveries):
            # A revocation by header is only a broadcast. It must not be overtaken by a task that was sent after it.
            for subscription in list(control_subscriptions):
                subscription.catch_up()
        self._inbox.put([partial(self._deliver, delivery) for delivery in deliveries])

    def _receive(self, delivery: Delivery) -> Delivery | None:
        """Give a delivery its message and return it, or return None if it is not to be delivered now."""
        job, queue = delivery.job, delivery.queue
        is_worker, is_notice = self._worker is not None, "revoked" in job.labels
        if is_notice and not is_worker:  # `celery migrate` would turn it into a task that runs.
            self.leases.complete(delivery, "cancelled")
            return None
        try:
            if job.payload_ref is not None:
                job = blobs.holding(job, self._broker.client.get_blob(job.payload_ref))
            delivery.message = message = messages.from_job(job, queue, self._channel)
        except Exception as error:  # kombu's JSON decoder runs the application's code for custom types.
            if isinstance(error, WheelschedError) and not isinstance(error, NotFound):
                self.leases.release(delivery, delay_s=5.0, reason="payload-unavailable")
            else:
                self.leases.complete(delivery, "fatal_failure", error=describe_failure("InvalidMessage", str(error)))
            return None
        if message.staged_until is not None and is_worker and not is_notice:
            # The node's clock decides, as it does for every other delay.
            left_s = (message.staged_until - job.lease_expires_at).total_seconds() + self._broker.lease_s
            if left_s > 0:
                self.leases.release(delivery, delay_s=min(left_s + 0.001, messages.STAGE_S))
                return None
        message.delivery_tag = message.properties["delivery_tag"] = f"{job.job_id}.{job.fencing_token}"
        message.delivery = delivery
        message.delivery_info["redelivered"] = job.redelivered
        with self._room_changed:
            self._unacknowledged[message.delivery_tag] = delivery
        if self._channel.closed:
            self.release(delivery)
        return delivery

    def _deliver(self, delivery: Delivery) -> bool:
        if delivery.is_settled or delivery.queue not in self._callbacks:
            self.release(delivery)
            return False
        callback, no_ack = self._callbacks[delivery.queue]
        if self._worker is not None:
            self._worker.before_delivery(delivery)
            if "revoked" in delivery.job.labels and self._has_own_strategy(delivery):
                callback = self._worker.handle_notice
        elif no_ack:
            self.acknowledge(delivery.message.delivery_tag)
        try:
            callback(delivery.message)
        except (AttributeError, LookupError, TypeError, ValueError):
            if self._worker is None or delivery.is_dispatched:
                raise
            # Celery lets the errors of a malformed message through, which would stop each worker in turn.
            log.exception("Rejected job %s, because Celery cannot read its message", delivery.job.job_id)
            self.reject(delivery.message.delivery_tag, requeue=False)
        except Exception as error:
            if self._worker is None or delivery.is_dispatched or isinstance(error, MemoryError):
                raise
            self.postpone(delivery)
            self._worker.after_failure(delivery)
        finally:
            with self._room_changed:
                delivery.is_delivered = True
                if self._free_slots():
                    self._room_changed.notify_all()
        return True

    def get(self, queue: str, *, no_ack: bool) -> Message | None:
        """Claim one message without waiting."""
        names = {valid_name(queue): queue}
        while (claim := self._claim_now(names, 1)).jobs:
            for delivery in filter(self._receive, self.leases.hold(claim.jobs, names, claim.sent_at_ms)):
                if no_ack:
                    self.acknowledge(delivery.message.delivery_tag)
                return delivery.message
        return None

    def receive_notices(self, names: dict[str, str]) -> None:
        """Claim revocation notices, which need no slot, unless the last are still waiting. `names` maps their queues to Celery's."""
        if not any(delivery.job.queue in names for delivery in self.leases.deliveries()):
            self._on_jobs(names, self._claim_now(names, CLAIM_JOBS_MAX, slots=0))

    def _claim_now(self, names: dict[str, str], jobs_max: int, *, slots: int | None = None) -> Claim:
        sent_at_ms, broker = mono_ms(), self._broker
        jobs = broker.client.claim(list(names), jobs_max=jobs_max, lease_s=broker.lease_s, fetch_blobs=False, slots=slots)
        return Claim(sent_at_ms, jobs_max, jobs)

    def make_room(self, delivery_tag: str) -> Delivery | None:
        """Stop counting a message against the prefetch limit. Return its delivery, or None if it was no longer counted."""
        with self._room_changed:
            delivery = self._unacknowledged.pop(delivery_tag, None)
            for condition in self._awaited:
                if condition():
                    self._room_changed.notify_all()
            return delivery

    def acknowledge(self, delivery_tag: str) -> None:
        if (delivery := self.make_room(delivery_tag)) is None or delivery.is_dispatched:
            return
        if self._worker is None:
            self.leases.complete(delivery, "succeeded")
            return
        # A worker acknowledges a task without running it if the task cannot be decoded, has expired or was revoked.
        try:
            if delivery.message.errors:
                raise delivery.message.errors[0][1]
            delivery.message.decode()
        except Exception as error:
            self.leases.complete(delivery, "fatal_failure", error=describe_failure(type(error).__name__, str(error)))
        else:
            is_handled = delivery.job.labels.get("revoked") or self._has_own_strategy(delivery)
            self.leases.complete(delivery, "succeeded" if is_handled else "cancelled")

    def reject(self, delivery_tag: str, *, requeue: bool) -> None:
        if (delivery := self.make_room(delivery_tag)) is None or delivery.is_dispatched:
            return
        error = describe_failure("Rejected", "the consumer rejected the message")
        # A worker rejects a message while it handles the exception that says why.
        if (cause := sys.exception()) is not None:
            name = delivery.job.labels.get("task", delivery.message.headers.get("task"))
            if isinstance(cause, KeyError) and cause.args == (name,):
                error = describe_failure("NotRegistered", f"the worker does not know the task {name}")
            else:
                error = describe_failure(type(cause).__name__, str(cause), "".join(traceback.format_exception(cause)))
        self.leases.complete(delivery, "retryable_failure" if requeue else "fatal_failure", error=error)

    def release(self, delivery: Delivery, delay_s: float | None = None) -> None:
        self.make_room(delivery.message.delivery_tag)
        self.leases.release(delivery, delay_s)

    def postpone(self, delivery: Delivery) -> None:
        """Log the current exception, and return a job that has not started. Celery uses the result backend even to discard a task."""
        log.exception("Job %s will be delivered again in %g s, because Celery could not handle it", delivery.job.job_id, _POSTPONE_S)
        self.release(delivery, _POSTPONE_S)

    def release_waiting(self, *, except_own_strategies: bool = False) -> None:
        """Return every job whose task has not started. The others keep their leases until they end."""
        for delivery in self.leases.deliveries():
            if except_own_strategies and delivery.is_delivered and self._has_own_strategy(delivery):
                continue
            self.leases.release_unless_running(delivery)
            if delivery.is_settled:
                self.make_room(delivery.message.delivery_tag)

    def release_expiring(self) -> None:
        """Return the jobs that have waited for half of their timeout. One with a single attempt would otherwise die without running."""
        now_s = time.monotonic()
        for delivery in self.leases.deliveries():
            job = delivery.job
            if job.timeout_s and now_s - delivery.claimed_s > job.timeout_s / 2 and not self._has_own_strategy(delivery):
                self.leases.release_unless_running(delivery)  # It counts against the prefetch limit until Celery tries to start it.

    def close(self) -> None:
        self._callbacks.clear()
        self._restart_claims()
        self.release_waiting()
        self.leases.close()
        if self._worker and self._claimed_as:
            call_outside_hub(self._report_stop)

    def _report_stop(self) -> None:
        with self._broker.new_client() as client:
            finished(client._noun._transport.report_stop(self._claimed_as))
