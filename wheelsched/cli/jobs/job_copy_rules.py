"""Decides which jobs can be copied and what a copy keeps, and builds the requests of a bulk copy."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import msgspec
from msgspec import Raw

from wheelsched.core import ids
from wheelsched.core.celery_jobs import without_envelope
from wheelsched.core.instants import parse_instant
from wheelsched.core.json_lone_surrogates import decode_with_halves
from wheelsched.core.target_secrets import MASKED_TARGET, has_mask

DEFAULT_KEY: Final = "copy"
# A job in one of these statuses has done its work, or may be doing it. It is copied only if `--status` names that status.
_WORKED: Final = ("SUCCEEDED", "RUNNING", "CANCEL_REQUESTED")
# The fields that mark a job which cannot stand alone, and what to do instead.
_NOT_COPIED: Final = {
    "tasks": "a flow; create it again, or rerun its tasks with `jobs clear`",
    "flow_run": "a flow's task; rerun it with `jobs clear`",
    "children": "a parent, and a copy would have no children; use `jobs redrive` if it is DEAD",
    "schedule": "a schedule's run; use `schedules run`",
}
# A bulk copy stands in for its original, so it leaves these jobs out too.
_NOT_REPRODUCIBLE: Final = {
    "parent": "a child, and its parent would not wait for a copy",
    "checkpoint": "partly done, and a copy would repeat the work before its checkpoint",
}
_KEPT: Final = (
    "queue",
    "timing",
    "priority",
    "target",
    "payload",
    "retry",
    "timeout_s",
    "retention_s",
    "dead_retention_s",
    "labels",
    "job_key",
)
_decode_members: Final = msgspec.json.Decoder(dict[str, Raw]).decode


class OriginalJob:
    """A job as `GET /v1/jobs/{id}` returned it. Its fields are decoded only on request, so that a payload keeps every byte."""

    def __init__(self, response: bytes) -> None:
        self.raw: dict[str, Raw] = decode_with_halves(_decode_members, response)

    def __contains__(self, name: str) -> bool:
        return name in self.raw

    def __getitem__(self, name: str) -> Any:
        """Return a field's value, or None if the job lacks it."""
        return msgspec.json.decode(self.raw[name]) if name in self.raw else None

    @property
    def was_replaced(self) -> bool:
        """Whether the job was cancelled in favour of a newer one with its job key."""
        error = self["last_error"]
        return self["status"] == "CANCELLED" and isinstance(error, dict) and error.get("type") == "replaced"

    def obstacle(self) -> str | None:
        """Return why no copy of this job can be made, in words that follow "it is", or None if one can."""
        if reason := next((reason for field, reason in _NOT_COPIED.items() if field in self), None):
            return reason
        if "payload" not in self and "payload_ref" not in self:
            return "in a private queue; use a token with the operate scope"
        return MASKED_TARGET if has_mask(self["target"]) else None

    def kept_fields(self) -> list[str]:
        """Return the names of the fields that a copy gets from this job."""
        defaulted = self["defaulted"] or ()  # The copy's function or queue decides these, as for the original.
        deadline = () if "started_at" in self else ("start_deadline_s",)  # A job that has started has met its deadline.
        return [name for name in (*_KEPT, *deadline) if name in self and name not in defaulted]

    def due_at(self, *, is_ordered: bool = False) -> str:
        """Return the `run_at` that makes a copy due when this job is or was. A flexible job's `fire_at` is a point inside its window.

        If the job `is_ordered` within its key, its copy does not wait for the next attempt, because a job that is not due holds no key.
        """
        first = self["run_at" if self["timing"]["class"] == "flexible" else "fire_at"]
        return str(first if is_ordered else self["next_attempt_at"] or first)


@dataclass(frozen=True, slots=True)
class CopyRules:
    """The options of a bulk copy that apply to each job. `statuses` are those of `--status`, and `key` starts every idempotency key."""

    statuses: tuple[str, ...]
    keep_time: bool | None  # None if the user has not chosen
    key: str
    has_source: bool

    def obstacle(self, job: OriginalJob) -> str | None:
        """Return why a job must not be copied, in words that follow "it is", or None if it can be."""
        status = job["status"]
        if "finished_at" not in job and not self.has_source:
            return f"still {status}, so it would run twice"
        if status in _WORKED and status not in self.statuses:
            return f"{status}; add --status {status} to run it again"
        return job.obstacle() or next((reason for field, reason in _NOT_REPRODUCIBLE.items() if field in job), None)

    def request(self, job: OriginalJob, due_at: str) -> bytes:
        """Return the batch item that creates a job's copy. It lacks the `payload_ref`, because a blob must be uploaded again."""
        item: dict[str, object] = {name: job.raw[name] for name in job.kept_fields()}
        if self.keep_time:
            item["run_at"] = due_at
            if "start_deadline_s" in item:
                # Without this, a deadline that has passed would start again.
                item["requested_at"] = min(job["created_at"], job["fire_at"], key=parse_instant)
        return msgspec.json.encode(item | {"idempotency_key": _idempotency_key(self.key, job)})


def may_be_finished_celery_task(job: OriginalJob) -> bool:
    """Return whether `celery_obstacle` applies to a job. Every Celery task has a job key."""
    return job["status"] in ("DEAD", "SUCCEEDED") and "job_key" in job


def celery_obstacle(payload: bytes) -> str | None:
    """Return why a job that has run must not be copied with its envelope, which would report to its chain or chord a second time."""
    return None if without_envelope(payload) is None else "a Celery task that has run; copy it alone, which gives it a new task id"


def copy_id(job: OriginalJob, tenant: str, key: str) -> str:
    """Return the id that the server gives a job's copy, which follows from its idempotency key."""
    idempotency_key = _idempotency_key(key, job)
    if "job_key" not in job:
        return ids.format_job_id(ids.keyed_job_id(tenant, idempotency_key))
    return ids.format_job_id(ids.job_id_for_key(ids.key_digest(tenant, job["queue"], job["job_key"]), idempotency_key, b""))


def _idempotency_key(key: str, job: OriginalJob) -> str:
    return f"{key}-{job['job_id']}"
