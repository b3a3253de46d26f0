"""Lets a fan-out continue after a deployment has changed the options in a task's decorator.

The server then rejects each repeated idempotency key, although the caller has passed nothing different.
"""

from __future__ import annotations

from typing import Final, Protocol

from wheelsched.client.calls import Calls
from wheelsched.client.codec import unseal_or_keep
from wheelsched.client.codec_repeats import is_same_json
from wheelsched.client.job_options import NewJob, time_of
from wheelsched.client.types import Job, is_payload_absent
from wheelsched.core.errors import Forbidden, IdempotencyKeyReused, NotFound
from wheelsched.core.instants import parse_instant

# A job does not store its delay, which counts from when a node received it. That is this close to its `created_at`.
_DELAY_ERROR_S: Final = 5


class JobReader(Protocol):
    """The part of `client.jobs` that reads a job."""

    _calls: Calls

    async def get(self, job_id: str) -> Job: ...


async def job_with_same_work(jobs: JobReader, new: NewJob, error: IdempotencyKeyReused) -> Job | None:
    """Return the job that has the idempotency key of `new`, a task's parent or child, if only its decorator's options differ."""
    if new._decorator_options is None or not (new.parent or new.wait_for_children) or new.tasks or new.target:
        return None
    if (job_id := error.job_id) is None:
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
    if job.job_key != new.job_key or not _has_time_of(job, new) or not _has_callers_labels(job, new):
        return None
    if new.payload_ref is not None:
        return job if job.payload_ref == new.payload_ref else None
    if is_payload_absent(job):
        return None
    codec = new._codec or jobs._calls.codec
    return job if is_same_json(unseal_or_keep(codec, bytes(job.payload_raw)), unseal_or_keep(codec, new.payload_raw)) else None


def _has_time_of(job: Job, new: NewJob) -> bool:
    if job.run_at is None or job.created_at is None:
        return False
    if "run_at" in (time := time_of(new.run_at, new.delay_s)):
        return bool(parse_instant(time["run_at"]) == round(job.run_at.timestamp() * 1_000))
    return bool(abs((job.run_at - job.created_at).total_seconds() - time.get("delay_s", 0)) <= _DELAY_ERROR_S)


def _has_callers_labels(job: Job, new: NewJob) -> bool:
    of_decorator = (new._decorator_options or {}).get("labels") or {}
    given = {name: value for name, value in (new.labels or {}).items() if not name.startswith("wheelsched.")}
    return all(value in (job.labels.get(name), of_decorator.get(name)) for name, value in given.items())
