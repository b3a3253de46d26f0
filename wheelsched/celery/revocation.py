"""Keeps Celery's revocations and wheelsched's cancellations in step.

Celery keeps revocations in its workers' memory. The producer therefore also cancels the task's jobs, and stores the revocation itself, as
a job in `QUEUE` that waits until the revocation expires and is then skipped. From those jobs, workers learn which later messages to
discard, such as a retry or the rest of a chain, and whether to terminate a running task.

A job that is cancelled while it waits never reaches a worker, but Celery still has work to do: it stores the state REVOKED, fails the
task's chord and sends `task_revoked`. So workers look for cancellations in the event feed, and enqueue a *notice* for each. A notice is a
copy of the job whose label `revoked` has the task's id, which one worker receives and discards as a revoked task. It goes to the
job's own queue or, if it would use up that queue's rate, to a separate one.
"""

from __future__ import annotations

import hashlib
import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, Final
from urllib.parse import urlencode

import msgspec
from kombu.serialization import dumps, loads, registry
from kombu.utils.functional import maybe_list

from wheelsched.celery.broker import Broker
from wheelsched.celery.messages import Envelope, is_published_task, job_key_of
from wheelsched.celery.polling import Poller
from wheelsched.client import Client, FeedEvent, Job, NewJob, QueueSettings
from wheelsched.client.encoding import format_instant
from wheelsched.core.errors import CursorExpired, Forbidden, IdempotencyKeyReused, InvalidRequest, NotFound, QuotaExceeded, WheelschedError
from wheelsched.core.limits import BATCH_ITEMS_MAX
from wheelsched.core.names import valid_name

log = logging.getLogger("wheelsched.celery")

QUEUE: Final = "celery.revocations"
_KEPT: Final = timedelta(days=7)
_KEYS_PER_JOB: Final = 50
# This many ids of the usual length fill about half a broadcast.
_IDS_PER_BROADCAST: Final = 10_000
# As many as Celery itself remembers.
_KEYS_MAX: Final = 50_000
# Each read overlaps the previous one by this much, because the nodes' clocks differ and a write takes time.
_OVERLAP: Final = timedelta(seconds=10)
_CHECK_S: Final = 2.0
# How far back a worker looks if no other worker of its queues has been running.
_LOOK_BACK: Final = timedelta(hours=1)
# After any other outcome, a worker has already told Celery how the task ended.
_UNHANDLED: Final = ("released", "lease_expired", "timed_out")


class Revocation(msgspec.Struct):
    """The payload of a stored revocation."""

    job_keys: list[str]
    terminate: bool = False
    signal: str | int | None = None


def _revocation_in(command: Envelope) -> dict[str, Any] | None:
    """Return the body of a remote control command if it revokes tasks by their ids."""
    content_type = command["content-type"]
    body = loads(command["body"], content_type, command["content-encoding"], accept=[content_type])
    return body if isinstance(body, dict) and body.get("method") in ("revoke", "terminate") else None


def split(command: Envelope) -> list[Envelope]:
    """Divide a large revocation into commands that each fit in a broadcast. Only the last asks for replies."""
    if (body := _revocation_in(command)) is None or len(
        task_ids := list(maybe_list(body["arguments"].get("task_id")) or ())
    ) <= _IDS_PER_BROADCAST:
        return [command]
    parts = []
    for start in range(0, len(task_ids), _IDS_PER_BROADCAST):
        end = start + _IDS_PER_BROADCAST
        part = body | {"arguments": body["arguments"] | {"task_id": task_ids[start:end]}}
        if end < len(task_ids):
            part.pop("reply_to", None)
        parts.append(command | {"body": dumps(part, registry.type_to_name[command["content-type"]])[2]})
    return parts


def cancel_jobs(client: Client, job_keys: list[str]) -> None:
    """Cancel the jobs that have these keys."""
    for start in range(0, len(job_keys), BATCH_ITEMS_MAX):
        client.jobs.change_many("cancel", job_keys=job_keys[start : start + BATCH_ITEMS_MAX])


def store(client: Client, command: Envelope) -> list[str]:
    """Store what a remote control command revokes, unless it is meant only for certain workers. Return the job keys of those tasks."""
    if (body := _revocation_in(command)) is None or body.get("destination") or body.get("pattern"):
        return []
    arguments = body["arguments"]
    job_keys = [job_key_of(task_id) for task_id in maybe_list(arguments.get("task_id")) or ()]
    terminate = body["method"] == "terminate" or bool(arguments.get("terminate"))
    parts = [job_keys[start : start + _KEYS_PER_JOB] for start in range(0, len(job_keys), _KEYS_PER_JOB)]
    payloads = [msgspec.json.encode(Revocation(part, terminate, arguments.get("signal"))) for part in parts]
    timing: dict[str, Any] = {"delay_s": _KEPT, "start_deadline_s": 1}
    try:
        if len(payloads) > 1:
            results = client.jobs.create_many([NewJob(QUEUE, payload, **timing) for payload in payloads], return_errors=True)
            payloads = [payload for payload, result in zip(payloads, results, strict=True) if isinstance(result, WheelschedError)]
        for payload in payloads:  # Unlike an item of a batch, this outlasts an outage in a task. A duplicate does no harm.
            client.jobs.create(QUEUE, payload, **timing)
    except (Forbidden, QuotaExceeded) as error:  # A tenant that is over its quota must still be able to cancel jobs.
        log.warning("The revocation was not stored, so it reaches only existing jobs and running workers: %s", error.detail)
    return job_keys


class StoredRevocations:
    """A worker's copy of the stored revocations. It has all that were made before `read_s`, a time on the monotonic clock."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._by_key: dict[str, tuple[Revocation, datetime]] = {}  # with their expiry, oldest first
        self._from_at: datetime | None = None
        self._reading = threading.Lock()
        self._has_warned = False
        self.read_s = -math.inf

    def get(self, job_key: str) -> Revocation | None:
        found = self._by_key.get(job_key)
        return found[0] if found and (self._from_at is None or found[1] > self._from_at - _KEPT) else None

    def read(self, since_s: float, node_time: datetime | None = None) -> None:
        """Fetch new revocations, unless that was done after `since_s`. `node_time` is a time that the node's clock has passed."""
        with self._reading:
            if self.read_s > since_s:
                return
            began_s = time.monotonic()
            for job in reversed(self._newest_jobs()):
                with suppress(msgspec.DecodeError):  # Anyone can put a job in the queue.
                    self._add(msgspec.json.decode(job.payload_raw, type=Revocation), job.fire_at)
            for job_key in list(islice(self._by_key, max(len(self._by_key) - _KEYS_MAX, 0))):
                del self._by_key[job_key]
            self.read_s = began_s
            if node_time is not None:
                self._from_at = node_time + _KEPT - _OVERLAP

    def _newest_jobs(self) -> list[Job]:
        jobs = self._broker.client.jobs.iterate(queue=QUEUE, status="SCHEDULED", from_at=self._from_at, order="desc")
        try:
            with self._broker.patiently():
                return list(islice(jobs, _KEYS_MAX))
        except Forbidden as error:
            if not self._has_warned:
                log.warning("Stored revocations cannot be read, so they apply only to jobs that existed at the time: %s", error.detail)
            self._has_warned = True
            return []

    def _add(self, revocation: Revocation, expires_at: datetime) -> None:
        for job_key in revocation.job_keys:
            earlier = self.get(job_key)
            self._by_key[job_key] = earlier if earlier and earlier.terminate and not revocation.terminate else revocation, expires_at


def _notice_queue_of(queue: str) -> str:
    return valid_name(queue, prefix="celery.revoked.")


class _FeedPage(msgspec.Struct):
    events: list[FeedEvent]
    next_cursor: str
    has_more: bool = False


class CancellationWatcher(Poller):
    """Enqueues a notice for each task that was cancelled in a worker's queues.

    Workers with the same queues broadcast how far they have read the feed, so that together they read it about once.
    """

    def __init__(self, broker: Broker, queues: Callable[[], list[str]], receive_notices: Callable[[dict[str, str]], None]) -> None:
        super().__init__(broker, "cancellations")
        self._queues = queues
        self._receive_notices = receive_notices
        self._separated: set[str] = set()  # the queues that have had notices in a separate queue
        self._channel = ""
        self._feed_cursor: str | None = None
        self._channel_cursor: str | None = None

    def _poll(self) -> None:
        if queues := sorted(map(valid_name, self._queues())):
            try:
                self._check(queues)
                if names := {_notice_queue_of(name): queue for queue in self._queues() if (name := valid_name(queue)) in self._separated}:
                    self._receive_notices(names)
            except (CursorExpired, InvalidRequest):  # A restore also makes a cursor invalid.
                self._feed_cursor = None
            except Forbidden as error:
                log.warning("Tasks that are cancelled while they wait will not be recorded as revoked: %s", error.detail)
                self._stopped.wait(3_600)
        self._stopped.wait(_CHECK_S)

    def _check(self, queues: list[str]) -> None:
        channel = "celery.cancellations." + hashlib.sha256(" ".join(queues).encode()).hexdigest()[:16]
        if channel != self._channel:
            self._separated.update(queue for queue in queues if self._settings_of(_notice_queue_of(queue)) is not None)
            self._channel, self._feed_cursor, self._channel_cursor = channel, None, None
        shared = self._client.broadcasts.poll(channel, cursor=self._channel_cursor, limit=1_000)
        self._channel_cursor = shared.next_cursor
        if shared.messages:
            self._feed_cursor = str(shared.messages[-1].payload)
        while self._read_page(queues):
            self._stopped.wait(0.01)
        self._client.broadcasts.publish(channel, self._feed_cursor)

    def _read_page(self, queues: list[str]) -> bool:
        """Handle the next cancellations, and return whether there may be more."""
        start = ("cursor", self._feed_cursor) if self._feed_cursor else ("from", format_instant(datetime.now(UTC) - _LOOK_BACK))
        query = urlencode([start, ("type", "cancelled"), ("limit", 100), *(("queue", queue) for queue in queues)])
        page = msgspec.json.decode(self._client.request("GET", f"/v1/events?{query}"), type=_FeedPage)
        for queue in {event.data["queue"] for event in page.events} - self._separated:
            if (settings := self._settings_of(queue)) is not None and settings.rate_per_s is not None:
                self._separated.add(queue)
        for event in page.events:
            self._enqueue_notice(event.data)
        self._feed_cursor = page.next_cursor
        return page.has_more or len(page.events) == 100

    def _settings_of(self, queue: str) -> QueueSettings | None:
        try:
            return self._client.queues.get(queue).settings
        except NotFound:
            return None

    def _enqueue_notice(self, event: dict[str, Any]) -> None:
        if "job_key" not in event:
            return  # The job is a notice itself, or was not sent by Celery.
        jobs, job_id = self._client.jobs, event["job_id"]
        try:
            if event["from"] in ("RUNNING", "CANCEL_REQUESTED") and jobs.attempts(job_id)[-1].outcome not in _UNHANDLED:
                return
            job = jobs.get(job_id)
            if is_published_task(job):
                labels = {"task": job.labels.get("task", ""), "revoked": event["job_key"]}
                queue = _notice_queue_of(job.queue) if job.queue in self._separated else job.queue
                jobs.create(queue, bytes(job.payload_raw), priority="critical", labels=labels, idempotency_key=f"revoked:{job_id}")
        except (NotFound, IdempotencyKeyReused):
            pass  # The job was purged, or its notice was discarded.
