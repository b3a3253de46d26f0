"""Keeps requests idempotent although a codec may encode the same payload differently each time.

The server compares bytes, and sending it a digest of the plain text would let anyone test guesses. So the client reads what is stored,
compares the decoded payloads, and sends the stored envelope in place of its own. The server then compares everything else, as usual.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from wheelsched.client.blobs import download
from wheelsched.client.calls import Calls
from wheelsched.client.codec import MARK, Codec, CodecError, fields_of, is_envelope, seal_work, unseal
from wheelsched.client.encoding import decode_json, encode_json
from wheelsched.client.insight import JobMatches
from wheelsched.client.types import Job
from wheelsched.core.errors import Forbidden, IdempotencyKeyReused, NotFound

_JOB_ID: Final = re.compile(r"job_[0-9a-f]{32}")


async def original_job(
    calls: Calls, codec: Codec | None, body: bytes, error: IdempotencyKeyReused, resend: Callable[[bytes], Awaitable[Job]]
) -> Job:
    """Return the job that the rejected request `body` repeats, or raise if they differ. What the client cannot read counts as equal."""
    wanted = fields_of(body)
    has_encoded_tasks = any(is_envelope(_payload(fields_of(task))) for task in fields_of(wanted.get("tasks")).values())
    if not has_encoded_tasks and not is_envelope(_payload(wanted)):
        raise error
    if (named := _JOB_ID.match(error.detail)) is None:
        return await _kept_job(calls, wanted, error)
    path, queue = f"/v1/jobs/{named[0]}", _field(wanted, "queue")
    try:
        stored = await _read(calls, path)
        payload = await _stored_payload(calls, stored)
    except NotFound:
        raise error from None
    except Forbidden:
        return Job(job_id=named[0], queue=queue or "", status="SCHEDULED", fire_at=datetime.now(UTC), parent=_field(wanted, "parent"))
    if queue not in (None, _field(stored, "queue")):
        raise error
    if queue is not None and fields_of(wanted.get("tasks")).keys() != fields_of(stored.get("tasks")).keys():
        raise error
    with suppress(CodecError):
        if payload is not None and not is_same_json(unseal(codec, payload), unseal(codec, _payload(wanted))):
            raise error
    # The server does not show the payloads of a flow's tasks, and a payload from before the codec must not be sent again.
    if has_encoded_tasks or payload is None or not is_envelope(payload):
        return await calls.ask("GET", path, Job)
    return await resend(msgspec.json.encode(_with_payload_of(wanted, stored)))


async def _kept_job(calls: Calls, wanted: Mapping[str, Any], error: IdempotencyKeyReused) -> Job:
    """Return the newest job with the request's job key. The first request stored no payload, because it kept another job."""
    if _field(wanted, "on_conflict") == "keep":
        with suppress(Forbidden, NotFound):
            key = _field(wanted, "job_key")
            found = await calls.ask("GET", "/v1/jobs:search", JobMatches, query=[("text", key), ("queue", _field(wanted, "queue"))])
            if jobs := [job for job in found.jobs if job.job_key == key]:
                newest = max(jobs, key=lambda job: job.created_at or job.fire_at)
                return replace(await calls.ask("GET", f"/v1/jobs/{newest.job_id}", Job), conflict="kept")
    raise error


async def keep_unchanged_payloads(calls: Calls, path: str, body: bytes) -> bytes:
    """Return an encoded schedule with the envelopes that are stored at `path`, wherever they hold the same payloads."""
    if calls.codec is None or MARK not in body:
        return body
    try:
        stored = fields_of((await _read(calls, path))["job_template"])
    except (NotFound, Forbidden):
        return body
    wanted = fields_of(body)
    template = await _keep_unchanged(calls, fields_of(wanted["job_template"]), stored)
    if tasks := fields_of(template.get("tasks")):
        before = fields_of(stored.get("tasks"))
        template["tasks"] = {
            name: await _keep_unchanged(calls, fields_of(task), fields_of(before.get(name))) for name, task in tasks.items()
        }
    return msgspec.json.encode({**wanted, "job_template": template})


async def seal_new_payload(calls: Calls, path: str, body: bytes) -> bytes:
    """Encode a request that gives the job or schedule at `path` another payload. Only what is stored says whether it is a callback."""
    if calls.codec is None or (_payload(wanted := fields_of(body)) == b"null" and "payload_ref" not in wanted):
        return body
    try:
        stored = await _read(calls, path)
    except Forbidden as error:
        raise Forbidden(f"a client with a codec must first read whether this payload is for a callback: {error.detail}") from error
    work = fields_of(stored.get("job_template", stored))
    sealed = seal_work(calls.codec, {**wanted, "target": work.get("target"), "tasks": work.get("tasks")})
    # A job would lose its checkpoint if the same payload arrived in another envelope.
    return msgspec.json.encode(await _keep_unchanged(calls, {name: sealed[name] for name in wanted}, stored))


def is_same_json(first: bytes, second: bytes) -> bool:
    """Compare two values as the server does: the order of fields does not matter, and numbers are compared as they are written."""
    try:
        one, other = (json.loads(raw, parse_int=str.encode, parse_float=str.encode) for raw in (first, second))
    except (ValueError, RecursionError):
        return first == second
    return bool(one == other)


async def _keep_unchanged(calls: Calls, wanted: dict[str, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
    with suppress(CodecError, NotFound, Forbidden):
        if is_envelope(new := _payload(wanted)) and is_envelope(old := await _stored_payload(calls, stored) or b""):
            return _with_payload_of(wanted, stored) if is_same_json(unseal(calls.codec, old), unseal(calls.codec, new)) else wanted
    return wanted


async def _read(calls: Calls, path: str) -> dict[str, Any]:
    return fields_of((await calls.raw_transport.call("GET", path)).body)


async def _stored_payload(calls: Calls, stored: Mapping[str, Any]) -> bytes | None:
    """Return a payload as it is stored, or None if a private queue hides it."""
    if payload_ref := _field(stored, "payload_ref"):
        return await download(calls, payload_ref)
    return _payload(stored) if "payload" in stored else None


def _with_payload_of(wanted: Mapping[str, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
    kept = "payload_ref" if _field(stored, "payload_ref") else "payload"
    return {**{name: value for name, value in wanted.items() if name != "payload"}, kept: stored[kept]}


def _payload(work: Mapping[str, Any]) -> bytes:
    return encode_json(work.get("payload"))


def _field(work: Mapping[str, Any], name: str) -> Any:
    return decode_json(work.get(name, b"null"))
