"""Turn a `NewJob` into an outbox row."""

from __future__ import annotations

import hashlib
import uuid
from datetime import datetime, timedelta
from typing import Final

from wheelsched.client import NewJob
from wheelsched.client.encoding import encode_json, encode_object, format_instant, header_value
from wheelsched.core.errors import WheelschedError
from wheelsched.core.limits import DELAY_S_MAX, IDEMPOTENCY_KEY_LENGTH_MAX, REQUEST_BYTES_MAX
from wheelsched.outbox.job_checks import check_job
from wheelsched.outbox.storage import NewRow

BODY_BYTES_MAX: Final = REQUEST_BYTES_MAX


def build_row(job: NewJob, now: datetime) -> NewRow:
    """Return the row for `job`, with a delay fixed as a time. Raise ValueError or TypeError if the job is known to be invalid."""
    if not isinstance(job, NewJob):
        raise TypeError(f"the outbox takes a NewJob, such as task.new(payload), not a {type(job).__name__}")
    if job.parent is not None:
        raise ValueError(
            "a job with a parent cannot go through the outbox, because the parent would not wait for it; "
            "enqueue it after the commit, with an idempotency_key"
        )
    body = job.body()
    if (delay_s := body.pop("delay_s", None)) is not None:
        if isinstance(delay_s, bool) or not isinstance(delay_s, int | float):
            raise TypeError(f"delay_s must be a number of seconds or a timedelta, not {type(delay_s).__name__}")
        if not 0 <= delay_s <= DELAY_S_MAX:
            raise ValueError(f"delay_s {delay_s:g} is not between 0 and {DELAY_S_MAX}")
        if delay_s:
            body["run_at"] = format_instant(now + timedelta(seconds=delay_s))
    if body.get("start_deadline_s") is not None and not body.get("wait_for_children"):
        body["requested_at"] = format_instant(now)  # the deadline must not start again when the row is relayed
    key = str(uuid.uuid4()) if job.idempotency_key is None else job.idempotency_key
    if not isinstance(key, str):
        raise TypeError(f"idempotency_key must be a string, not {type(key).__name__}")
    encoded = encode_object(body)
    if len(encoded) > BODY_BYTES_MAX:
        raise ValueError(f"the job has {len(encoded)} bytes and the outbox allows {BODY_BYTES_MAX}; pass a payload_ref from put_blob")
    try:
        check_job(encoded, now)
    except WheelschedError as error:
        raise ValueError(error.detail) from None
    job_key = body.get("job_key")
    return NewRow(
        idempotency_key=header_value("idempotency_key", key, length_max=IDEMPOTENCY_KEY_LENGTH_MAX),
        ordering_key=None if job_key is None else hashlib.sha256(encode_json([job.queue, job_key])).hexdigest()[:32],
        body=encoded.decode(),
    )
