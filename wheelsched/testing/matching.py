"""Decides whether a stored job has the payload that a test expects."""

from __future__ import annotations

from typing import Any

from wheelsched.client import Job
from wheelsched.client.codec import unseal_or_keep
from wheelsched.client.encoding import decode_json
from wheelsched.worker import Task
from wheelsched.worker.payloads.stored_details import split_details
from wheelsched.worker.tasks.arguments import ArgumentsSchema


def readable_payload(task: Task[Any] | None, job: Job, raw: bytes) -> Any:
    """Return the payload `raw` as the app's hooks decode it for `job`. A function's call becomes its arguments by name, with defaults."""
    if task is None:
        return decode_json(raw)
    raw = unseal_or_keep(task._producer.codec, raw)
    if (reader := task._producer.reader) is not None:
        raw = reader.payload_blocking(job, raw)
    raw, _ = split_details(raw, {})
    if isinstance(schema := task._types.payload, ArgumentsSchema):
        try:
            return schema.by_name(raw)
        except (TypeError, ValueError):  # Another producer has sent a call that the function cannot take.
            pass
    return decode_json(raw)
