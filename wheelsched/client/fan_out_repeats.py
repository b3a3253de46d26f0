"""Lets a fan-out continue after a deployment has changed the options in a task's decorator.

The server then rejects each repeated idempotency key, although the caller has passed nothing different.
"""

from __future__ import annotations

from typing import Protocol

from wheelsched.client.calls import Calls
from wheelsched.client.codec import unseal_or_keep
from wheelsched.client.codec_repeats import is_same_json
from wheelsched.client.error_facts import existing_job_id
from wheelsched.client.job_options import NewJob
from wheelsched.client.types import Job, is_payload_absent
from wheelsched.core.errors import Forbidden, IdempotencyKeyReused, NotFound


class JobReader(Protocol):
    """The part of `client.jobs` that reads a job."""

    _calls: Calls

    async def get(self, job_id: str) -> Job: ...


async def job_with_same_work(jobs: JobReader, new: NewJob, error: IdempotencyKeyReused) -> Job | None:
    """Return the job that has the idempotency key of `new`, a task's parent or child, if it has the same queue, task and payload."""
    if not new._is_from_task or not (new.parent or new.wait_for_children) or new.tasks or new.target:
        return None
    if (job_id := existing_job_id(error)) is None:
        return None
    try:
        job = await jobs.get(job_id)
    except NotFound:
        return None
    except Forbidden:
        error.add_note("if only the options in the task's decorator have changed, a token with the scope read can continue the fan-out")
        return None
    stored = (job.queue, job.labels.get("task"), job.parent, job.children is not None)
    if stored != (new.queue, (new.labels or {}).get("task"), new.parent, bool(new.wait_for_children)) or job.tasks or "url" in job.target:
        return None
    if new.payload_ref is not None:
        return job if job.payload_ref == new.payload_ref else None
    if is_payload_absent(job):
        return None
    codec = new._codec or jobs._calls.codec
    return job if is_same_json(unseal_or_keep(codec, bytes(job.payload_raw)), unseal_or_keep(codec, new.payload_raw)) else None
