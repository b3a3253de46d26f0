"""Describes the job that an idempotency key has already created. A client with a codec cannot rely on the comparison of payloads."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from wheelsched.api.context.request import Request
from wheelsched.core import ids
from wheelsched.core.errors import Forbidden, IdempotencyKeyReused, NotFound
from wheelsched.core.json_lone_surrogates import decode_with_halves
from wheelsched.model.commands import Create


class _ExistingJob(msgspec.Struct):
    queue: str
    labels: dict[str, str] = {}


_decode = msgspec.json.Decoder(_ExistingJob).decode


async def reused_key_error(request: Request, create: Create, labels: Mapping[str, str], detail: str) -> IdempotencyKeyReused:
    """Return the error for a rejected create. It names neither the queue nor the task, because the caller may not be allowed to read."""
    error, job_id = IdempotencyKeyReused(detail), ids.format_job_id(create.job_id)
    try:
        response = await request.shared.subrequest(request, "GET", f"/v1/jobs/{job_id}")
    except (Forbidden, NotFound):
        # The caller may use the request's queue, so a job that is hidden from it is in another. A key that kept a job has created none.
        if job_id in detail:
            error.job_id, error.same_queue = job_id, False
        return error
    job = decode_with_halves(_decode, response.body)
    error.job_id = job_id
    error.same_queue = job.queue == create.queue
    error.same_task = job.labels.get("task") == labels.get("task")
    return error
