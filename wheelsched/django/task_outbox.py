"""How the Tasks API's backend adds a task to the outbox, and finds its result.

A job's id depends on its tenant, which only a node can tell from a token, and enqueueing must work without a node. So the result has an id
of its own, which is the row's idempotency key. That finds the row, and after the relay the job's id follows from it. The job has the
result's id as a label, for the worker.
"""

from __future__ import annotations

import hashlib
import re
import uuid
from datetime import UTC, datetime
from typing import Any, Final

from django.apps import apps
from msgspec import Raw

from wheelsched.client import AsyncClient, Job, NewJob
from wheelsched.client.blocking_transport import finished
from wheelsched.client.codec import fields_of, unseal
from wheelsched.client.encoding import decode_json, encode_json
from wheelsched.core.errors import RunAtTooFar
from wheelsched.core.ids import format_job_id, keyed_job_id
from wheelsched.core.limits import DELAY_S_MAX
from wheelsched.django.conf import get_client, get_outbox_databases
from wheelsched.django.outbox import create_on_commit, get_outbox
from wheelsched.django.transactions import choose_database

RESULT_ID_LABEL: Final = "django.result_id"
ENQUEUED_AT_LABEL: Final = "django.enqueued_at"
_PREFIX: Final = "outbox_"
_RESULT_ID: Final = re.compile(_PREFIX + "[0-9a-f]{32}")


def add_task(new: NewJob, run_after: datetime | None) -> tuple[str, datetime]:
    """Add a task's job to the outbox that is in the current transaction. Return the result's id and the time."""
    database = choose_database()
    if run_after is not None and (run_after - get_outbox(database)._now()).total_seconds() > DELAY_S_MAX:
        raise RunAtTooFar(f"run_after {run_after.isoformat()} is more than 366 days ahead; use a schedule, or enqueue the task later")
    now = datetime.now(UTC)
    if new.idempotency_key is None:
        result_id = _PREFIX + uuid.uuid4().hex
        labels = {RESULT_ID_LABEL: result_id, ENQUEUED_AT_LABEL: now.isoformat()}
    else:  # A hook has made the task unique, so a repeat must be the same request.
        result_id = _PREFIX + hashlib.sha256(new.idempotency_key.encode()).hexdigest()[:32]
        labels = {RESULT_ID_LABEL: result_id}
    create_on_commit(new.replace(idempotency_key=result_id, labels={**(new.labels or {}), **labels}), using=database)
    return result_id, now


def is_outbox_id(result_id: Any) -> bool:
    """Return whether `result_id` has the form that `add_task` returns."""
    return isinstance(result_id, str) and _RESULT_ID.fullmatch(result_id) is not None


def find_waiting(sdk: AsyncClient, result_id: str) -> Job | None:
    """Return the row of a result as the job that it will become, or None if there is no such row. A rejected row is DEAD.

    Call this before looking for the job, because a row is deleted only after its job exists.
    """
    for alias in get_outbox_databases():
        rows = apps.get_model("wheelsched", "OutboxRow").objects.using(alias).filter(idempotency_key=result_id)
        if (row := rows.values_list("body", "error", "created_at").first()) is not None:
            return _as_job(sdk, result_id, *row)
    return None


def _as_job(sdk: AsyncClient, result_id: str, body: str, error: str | None, created_at: datetime) -> Job:
    fields, created_at = fields_of(body.encode()), created_at.astimezone(UTC)  # naive if USE_TZ is off
    if "payload_ref" in fields:  # A hook has moved the payload to a blob.
        payload = finished(sdk.get_blob(decode_json(fields["payload_ref"])))
    else:
        payload = unseal(sdk._calls.codec, bytes(fields["payload"]))
    return Job(
        job_id=result_id,
        queue=decode_json(fields["queue"]),
        status="SCHEDULED" if error is None else "DEAD",
        fire_at=created_at,
        created_at=created_at,
        labels=decode_json(fields["labels"]),
        payload_raw=Raw(payload),
        last_error_raw=Raw(encode_json(error)),
    )


def derive_job_id(sdk: AsyncClient, result_id: str) -> str:
    """Return the id of the job that the relay has made of a result's row."""
    # The session names the tenant of a tenant's token. Any other caller acts in the tenant that it has chosen, or in the default one.
    tenant = sdk._transport._access._tenant or decode_json(get_client().request("GET", "/v1/session"))["tenant"] or "default"
    return format_job_id(keyed_job_id(tenant, result_id))
