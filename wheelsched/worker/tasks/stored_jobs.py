"""Reads jobs that are not running through the `around` hooks that decode payloads."""

from __future__ import annotations

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Final

import structlog
from msgspec import Raw
from msgspec.structs import replace

from wheelsched.client import AsyncClient, ClaimedJob, Job, NewJob
from wheelsched.client.blocking_transport import BlockingTransport
from wheelsched.client.codec import unseal_or_keep
from wheelsched.client.codec_repeats import continues_fan_out
from wheelsched.client.encoding import decode_json
from wheelsched.core.errors import Forbidden, IdempotencyKeyReused, NotFound
from wheelsched.worker.attempt.hooks import GetLoop, Hooks
from wheelsched.worker.payloads.hook_checkpoints import as_payload, encoded_part
from wheelsched.worker.tasks.task import NAME_LABEL

log = structlog.get_logger("wheelsched.worker")

_CLAIM_FIELDS: Final = (
    "job_id",
    "queue",
    "attempt",
    "labels",
    "job_key",
    "parent",
    "schedule",
    "flow_run",
    "flow_task",
    "run_at",
    "fire_at",
)


def decoded_job(hooks: Hooks, job: Job, get_loop: GetLoop) -> Job:
    """Return `job` with its payload and checkpoint as a handler would see them. What cannot be decoded stays as it is stored."""
    claimed, checkpoint = _as_claimed(job), bytes(job.checkpoint_raw)
    encoded = {"payload_raw": (claimed, bytes(job.payload_raw))}
    if encoded_part(checkpoint) is not None:
        encoded["checkpoint_raw"] = as_payload(claimed, checkpoint)
    for field, (claimed, raw) in encoded.items():
        try:
            if hooks.replacing:
                job = replace(job, **{field: Raw(hooks.decoding().decode_blocking(claimed, raw, get_loop))})
        except Exception as error:  # This may be why the job has died.
            log.warning("dead_job_not_decoded", dead_job=job.job_id, field=field.removesuffix("_raw"), error_type=type(error).__name__)
    return job


class StoredJobs:
    """Compares new jobs with stored ones, whose payloads a hook may have encrypted before the app had a codec."""

    def __init__(self, hooks: Hooks) -> None:
        self._hooks = hooks

    async def original_of(self, client: AsyncClient, new: NewJob, error: IdempotencyKeyReused) -> Job | None:
        """Return the job that has the idempotency key of `new`, if `error` is only due to the encoding. Otherwise return None."""
        if not self._hooks.replacing or (job_id := error.job_id) is None:
            return None
        try:
            job = await client.jobs.get(job_id)
        except NotFound:
            return None
        except Forbidden:
            if not continues_fan_out(error, is_in_fan_out=bool(new.parent or new.wait_for_children)):
                return None
            return Job(job_id=job_id, queue=new.queue, status="SCHEDULED", fire_at=datetime.now(UTC), parent=new.parent)
        if (job.queue, job.labels.get(NAME_LABEL)) != (new.queue, (new.labels or {}).get(NAME_LABEL)):
            return None
        payload = unseal_or_keep(client._calls.codec, new.payload_raw)
        if bytes(job.payload_raw) == payload and not new.tasks:  # The requests differ in an option.
            return None
        if bytes(job.payload_raw) == b"null" and (await client.queues.get(job.queue)).settings.private:
            return job if continues_fan_out(error, is_in_fan_out=bool(new.parent or new.wait_for_children)) else None
        is_blocking = isinstance(client._transport, BlockingTransport)
        stored, wanted = [
            self.payload_blocking(each, raw) if is_blocking else await self._payload(each, raw)
            for each, raw in ((job, bytes(job.payload_raw)), (replace(job, labels=dict(new.labels or {})), payload))
        ]
        return job if _value_of(stored) == _value_of(wanted) else None

    def replaces_payloads(self) -> bool:
        """Return whether a hook may give a handler another payload than the stored one."""
        return bool(self._hooks.replacing)

    def payload_blocking(self, job: Job, raw: bytes) -> bytes:
        """Return what a handler would see if `job` had the payload `raw`, or `raw` itself if the hooks cannot decode it."""
        if not self._hooks.replacing:
            return raw
        with ThreadPoolExecutor(1) as thread:  # A hook may be async, and this thread may already have an event loop.
            return thread.submit(contextvars.copy_context().run, asyncio.run, self._payload(job, raw)).result()

    async def _payload(self, job: Job, raw: bytes) -> bytes:
        try:
            return await self._hooks.decoding().decode(_as_claimed(job), raw)
        except Exception:
            return raw


def _value_of(raw: bytes) -> object:
    """Return the value of a payload, or its bytes if it is a blob that is not JSON."""
    try:
        return decode_json(raw)
    except ValueError:
        return raw


def _as_claimed(job: Job) -> ClaimedJob:
    fields = {name: getattr(job, name) for name in _CLAIM_FIELDS}
    return ClaimedJob(**fields, lease_token="", lease_expires_at=job.fire_at, idempotency_key=job.job_id, fencing_token=0)
