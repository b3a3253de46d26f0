"""`current_job`: the job that the calling code runs for, or a local one for code that runs in place."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any, Final, Literal, overload

import msgspec

from wheelsched.client import ClaimedJob, NewJob
from wheelsched.client.encoding import encode_json
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.links import LocalLink
from wheelsched.worker.attempt.scope import running_job
from wheelsched.worker.attempt.state import Signs

# Set where a job runs without a scope of its own: in eager mode, or when a test calls a function's task.
CURRENT: Final[ContextVar[Job[Any] | None]] = ContextVar("wheelsched_current_job", default=None)
# Not empty while this process does nothing but run jobs. A thread without `_HAS_CONTEXT` was then started by the application.
_dedications: Final[list[object]] = []
_HAS_CONTEXT: Final = ContextVar("wheelsched_has_context", default=False)


@contextmanager
def dedicated_to_jobs() -> Iterator[None]:
    """Declare that this process is only a worker, unlike a web server that also runs one."""
    _dedications.append(token := _HAS_CONTEXT.set(True))
    try:
        yield
    finally:
        _dedications.pop()
        _HAS_CONTEXT.reset(token)


@overload
def current_job(*, or_local: Literal[True]) -> Job[Any]: ...
@overload
def current_job(*, or_local: bool = False) -> Job[Any] | None: ...
def current_job(*, or_local: bool = False) -> Job[Any] | None:
    """Return the job that the calling function, handler or hook is running for, or None outside any job.

    Args:
        or_local: Outside any job, return a new local one, so that a function with steps can also be called in place. Its steps always
            run, its waits time out at once, and nothing is stored. In a thread that a handler has started, this raises RuntimeError,
            because a retry would get another idempotency key.
    """
    job = CURRENT.get() or running_job()
    if job is not None or not or_local:
        return job
    if _dedications and not _HAS_CONTEXT.get():
        raise RuntimeError("this thread belongs to no job; pass the job to it, or call its function with contextvars.copy_context().run")
    job = local_job(local_claim(NewJob("local")))
    job._signs.is_direct_call = True
    return job


def local_job(claimed: ClaimedJob) -> Job[Any]:
    """Return a job that has no node."""
    signs = Signs(None, lambda _: None, LocalLink())
    signs.is_stored = False
    return Job(claimed, signs)


def local_claim(new: NewJob) -> ClaimedJob:
    """Return the first attempt of `new`, as a node would hand it out."""
    job_id, now = f"job_{uuid.uuid4().hex}", datetime.now(UTC)
    return ClaimedJob(
        job_id=job_id,
        queue=new.queue,
        attempt=1,
        max_attempts=1,
        lease_token="att_eager",
        lease_expires_at=now,
        idempotency_key=f"{job_id}@{now:%Y-%m-%dT%H:%M:%SZ}",
        fencing_token=1,
        payload_raw=msgspec.Raw(encode_json(new.payload)),
        run_at=now,
        fire_at=now,
        labels=dict(new.labels or {}),
        job_key=new.job_key,
        parent=new.parent,
    )
