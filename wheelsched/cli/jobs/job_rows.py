"""Describes a job's arguments and error in a table's cells. The job may come from the full view or from the preview."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from wheelsched.cli.shared.output import short, short_error
from wheelsched.core import exact_json
from wheelsched.core.celery_jobs import retry_reason


def arguments_of(job: dict[str, Any]) -> str | None:
    """Return a call's arguments, as in `7, locale="de"`, or else the start of the payload, the blob or the callback's URL."""
    payload = job.get("payload")
    if preview := job.get("payload_preview"):
        with suppress(ValueError):  # a truncated preview is not JSON, and is shown as it is
            payload = exact_json.read(preview)
    if isinstance(payload, dict) and payload.keys() & {"args", "kwargs"} and payload.keys() <= {"task", "args", "kwargs", "celery"}:
        args, kwargs = payload.get("args", []), payload.get("kwargs", {})
        if isinstance(args, list) and isinstance(kwargs, dict):
            payload = ", ".join([*map(exact_json.write, args), *(f"{name}={exact_json.write(value)}" for name, value in kwargs.items())])
    if payload is None:
        payload = preview or job.get("payload_ref") or job["target"].get("url")
    return short(payload, 100)


def error_of(job: dict[str, Any]) -> str | None:
    reason = job.get("retry_reason", retry_reason(exact_json.encode(job.get("result"))))
    if reason is not None:
        return short(f"Celery retries it: {reason}", 100)
    return short(job.get("error_summary"), 100) or (None if "result_size" in job else short_error(job.get("last_error"), 100))
