"""Adjusts the message of a job that was redriven, since Celery does not expect a task to run again after it has failed."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from wheelsched.celery.leases import Delivery
from wheelsched.client import Attempt, Client
from wheelsched.core.errors import Forbidden, NotFound

# After these failures, Celery has not told the task's chord, which is still waiting for it.
_UNREPORTED: Final = ("worker_lost", "NotRegistered", "InvalidMessage", "ContentDisallowed", "DecodeError")


def prepare(client: Client, delivery: Delivery) -> None:
    """If a job was redriven, remove its task's expiry, and note whether its chord has already counted it."""
    job = delivery.job
    with suppress(Forbidden, NotFound):
        if job.attempt > 1 and any(event.from_status == "DEAD" for event in client.jobs.events(job.job_id)):
            delivery.message.headers["expires"] = None
            delivery.has_failed_chord = any(map(_was_reported, client.jobs.attempts(job.job_id)))


def _was_reported(attempt: Attempt) -> bool:
    return attempt.outcome == "fatal_failure" and not (isinstance(attempt.error, dict) and attempt.error.get("type") in _UNREPORTED)


def without_chord(request: Any, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Take a task, and the rest of its chain, out of their chord. Return the new `arguments` for Celery's tracer."""
    name, task_id, headers, body, content_type, _ = arguments
    payload = request.message.payload if content_type else body
    canvas = payload[2] or {}
    chords = [options.pop("chord", None) for options in (headers, canvas, *(step["options"] for step in canvas.get("chain") or ()))]
    return (name, task_id, headers, payload, None, None) if any(chords) else arguments
