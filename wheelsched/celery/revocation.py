"""Keeps Celery's revocations and wheelsched's cancellations in step.

Celery keeps revocations in its workers' memory. The producer therefore also cancels the task's jobs, which is durable.

A job that is cancelled while it waits never reaches a worker, but Celery still has work to do: it stores the state REVOKED, fails the
task's chord and sends `task_revoked`. So workers look for cancellations in the event feed, and enqueue a *notice* for each. A notice is a
copy of the job whose label `revoked` has the task's id, which one worker receives and discards as a revoked task.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from urllib.parse import urlencode

import msgspec
from kombu.serialization import loads
from kombu.utils.functional import maybe_list

from wheelsched.celery.broker import Broker
from wheelsched.celery.messages import Envelope, is_published_task, job_key_of
from wheelsched.celery.polling import Poller
from wheelsched.client import Client, FeedEvent
from wheelsched.client.encoding import format_instant
from wheelsched.core.errors import CursorExpired, Forbidden, IdempotencyKeyReused, InvalidRequest, NotFound
from wheelsched.core.names import valid_name

log = logging.getLogger("wheelsched.celery")

_CHECK_S: Final = 2.0
# How far back a worker looks if no other worker of its queues has been running.
_LOOK_BACK: Final = timedelta(hours=1)
# After any other outcome, a worker has already told Celery how the task ended.
_UNHANDLED: Final = ("released", "lease_expired", "timed_out")


def cancel_revoked(client: Client, command: Envelope) -> None:
    """Cancel the jobs of the tasks that a remote control command revokes, unless it is meant only for certain workers."""
    content_type = command["content-type"]
    body = loads(command["body"], content_type, command["content-encoding"], accept=[content_type])
    if isinstance(body, dict) and body.get("method") in ("revoke", "terminate") and not (body.get("destination") or body.get("pattern")):
        for task_id in maybe_list(body["arguments"].get("task_id")) or ():
            client.jobs.change_many("cancel", job_key=job_key_of(task_id))


class _FeedPage(msgspec.Struct):
    events: list[FeedEvent]
    next_cursor: str
    has_more: bool = False


class CancellationWatcher(Poller):
    """Enqueues a notice for each task that was cancelled in a worker's queues.

    Workers with the same queues broadcast how far they have read the feed, so that together they read it about once.
    """

    def __init__(self, broker: Broker, queues: Callable[[], list[str]]) -> None:
        super().__init__(broker, "cancellations")
        self._queues = queues
        self._channel = ""
        self._feed_cursor: str | None = None
        self._channel_cursor: str | None = None

    def _poll(self) -> None:
        if queues := sorted(map(valid_name, self._queues())):
            try:
                self._check(queues)
            except (CursorExpired, InvalidRequest):  # A restore also makes a cursor invalid.
                self._feed_cursor = None
            except Forbidden as error:
                log.warning("Tasks that are cancelled while they wait will not be recorded as revoked: %s", error.detail)
                self._stopped.wait(3_600)
        self._stopped.wait(_CHECK_S)

    def _check(self, queues: list[str]) -> None:
        channel = "celery.cancellations." + hashlib.sha256(" ".join(queues).encode()).hexdigest()[:16]
        if channel != self._channel:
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
        for event in page.events:
            self._enqueue_notice(event.data)
        self._feed_cursor = page.next_cursor
        return page.has_more or len(page.events) == 100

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
                jobs.create(job.queue, bytes(job.payload_raw), priority="critical", labels=labels, idempotency_key=f"revoked:{job_id}")
        except (NotFound, IdempotencyKeyReused):
            pass  # The job was purged, or its notice was discarded.
