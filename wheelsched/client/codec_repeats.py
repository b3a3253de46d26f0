"""Keeps requests idempotent although a codec may encode the same payload differently each time.

The server compares bytes, and sending it a digest of the plain text would let anyone test guesses. So the client reads what is stored,
compares the decoded payloads, and sends the stored envelope in place of its own. The server then compares everything else, as usual.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from wheelsched.client.blobs import download
from wheelsched.client.calls import Calls, decoded, paging
from wheelsched.client.codec import Codec, CodecError, fields_of, seal_work, unseal
from wheelsched.client.creating import create_in_batches
from wheelsched.client.encoding import decode_json, encode_json
from wheelsched.client.insight import JobMatches
from wheelsched.client.types import Job
from wheelsched.core.envelopes import MARK, is_envelope
from wheelsched.core.errors import Forbidden, IdempotencyKeyReused, NotFound, WheelschedError
from wheelsched.core.limits import PAGE_MAX

# A page of jobs costs about as much as this many single reads.
_READS_PER_PAGE: Final = 50


class _StoredPage(msgspec.Struct):
    jobs: list[dict[str, msgspec.Raw]]
    next_cursor: str | None = None


async def original_job(
    calls: Calls, codec: Codec | None, body: bytes, error: IdempotencyKeyReused, resend: Callable[[bytes], Awaitable[Job]]
) -> Job:
    """Return the job that the rejected request `body` repeats, or raise if they differ."""
    found = await _compare(calls, codec, body, error, {})
    return await resend(found) if isinstance(found, bytes) else found


async def resolve_repeats(
    calls: Calls, results: list[Job | WheelschedError], requests: Sequence[tuple[bytes, str | None, Codec | None]], tail: bytes
) -> None:
    """Do `original_job` for a batch, in place and with few requests. `requests` has each job's body, idempotency key and codec."""
    rejected = {index: each for index, each in enumerate(results) if isinstance(each, IdempotencyKeyReused) and MARK in requests[index][0]}
    known = await _read_siblings(calls, [(requests[index][0], error) for index, error in rejected.items()])
    again: dict[int, bytes] = {}
    for index, error in rejected.items():
        body, _, codec = requests[index]
        try:
            found = await _compare(calls, codec, body, error, known)
        except WheelschedError as failure:
            results[index] = failure
            continue
        if isinstance(found, bytes):
            again[index] = found
        else:
            results[index] = found
    resent = await create_in_batches(calls, list(again.values()), [requests[index][1] for index in again], tail)
    for index, result in zip(again, resent, strict=True):
        results[index] = result


async def _read_siblings(calls: Calls, rejected: Sequence[tuple[bytes, IdempotencyKeyReused]]) -> dict[str, dict[str, Any]]:
    """Return the stored jobs, by id, that the first pages of their parent's children have. Any others must be read one at a time."""
    found: dict[str, dict[str, Any]] = {}
    if not rejected or (parent := _field(first := fields_of(rejected[0][0]), "parent")) is None:
        return found
    missing, cursor = {error.job_id for _, error in rejected}, None
    with suppress(WheelschedError):
        for _ in range(len(rejected) // _READS_PER_PAGE):
            query = [("parent", parent), ("queue", _field(first, "queue")), *paging(PAGE_MAX, cursor)]
            page = decoded((await calls.raw_transport.call("GET", "/v1/jobs", query=query)).body, _StoredPage)
            found |= {job_id: job for job in page.jobs if (job_id := _field(job, "job_id")) in missing and "payload" in job}
            missing -= found.keys()
            if not missing or (cursor := page.next_cursor) is None:
                break
    return found


def continues_fan_out(error: IdempotencyKeyReused, *, is_in_fan_out: bool) -> bool:
    """Return whether a create whose payload cannot be compared counts as a repeat. Otherwise add the reason to `error`.

    Only a fan-out's parent or child does. Its handler repeats every key after a crash, and could never finish if that were an error.
    """
    if error.same_queue is False or error.same_task is False:
        return False
    if not is_in_fan_out:
        error.detail += (
            "; the encoded payloads could not be compared, which needs the scope read and is impossible for a flow's tasks, "
            f"so this may be a repeat of {error.job_id}"
        )
        error.args = (error.detail,)
    return is_in_fan_out


async def _compare(
    calls: Calls, codec: Codec | None, body: bytes, error: IdempotencyKeyReused, known: Mapping[str, dict[str, Any]]
) -> Job | bytes:
    """Return the job that `body` repeats, or a request with which the server can decide that. Raise `error` if they differ."""
    wanted = fields_of(body)
    has_encoded_tasks = any(is_envelope(_payload(fields_of(task))) for task in fields_of(wanted.get("tasks")).values())
    if not has_encoded_tasks and not is_envelope(_payload(wanted)):
        raise error
    if (job_id := error.job_id) is None:
        return await _kept_job(calls, wanted, error)
    path, queue = f"/v1/jobs/{job_id}", _field(wanted, "queue")
    is_in_fan_out = bool(_field(wanted, "parent") or _field(wanted, "wait_for_children"))
    try:
        is_listed = job_id in known and "tasks" not in wanted  # A listing omits the tasks of a flow.
        stored = known[job_id] if is_listed else await _read(calls, path)
        payload = await _stored_payload(calls, stored)
    except NotFound:
        raise error from None
    except Forbidden:
        if not continues_fan_out(error, is_in_fan_out=is_in_fan_out):
            raise error from None
        return Job(job_id=job_id, queue=queue or "", status="SCHEDULED", fire_at=datetime.now(UTC), parent=_field(wanted, "parent"))
    if queue not in (None, _field(stored, "queue")):
        raise error
    if queue is not None and fields_of(wanted.get("tasks")).keys() != fields_of(stored.get("tasks")).keys():
        raise error
    is_same = None
    with suppress(CodecError):
        if payload is not None:
            is_same = is_same_json(unseal(codec, payload), unseal(codec, _payload(wanted)))
    if is_same is False:
        raise error
    if (is_same is None or has_encoded_tasks) and not continues_fan_out(error, is_in_fan_out=is_in_fan_out):
        raise error
    # The server does not show the payloads of a flow's tasks, and a payload from before the codec must not be sent again.
    if has_encoded_tasks or payload is None or not is_envelope(payload):
        return await calls.ask("GET", path, Job)
    return msgspec.json.encode(_with_payload_of(wanted, stored))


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


async def keep_unchanged_payloads(calls: Calls, codec: Codec, path: str, body: bytes) -> bytes:
    """Return an encoded schedule with the envelopes that are stored at `path`, wherever they hold the same payloads."""
    if MARK not in body:
        return body
    try:
        stored = fields_of((await _read(calls, path))["job_template"])
    except (NotFound, Forbidden):
        return body
    wanted = fields_of(body)
    template = await _keep_unchanged(calls, codec, fields_of(wanted["job_template"]), stored)
    if tasks := fields_of(template.get("tasks")):
        before = fields_of(stored.get("tasks"))
        template["tasks"] = {
            name: await _keep_unchanged(calls, codec, fields_of(task), fields_of(before.get(name))) for name, task in tasks.items()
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
    changes = {name: sealed[name] for name in wanted}
    # A job would lose its checkpoint if the same payload arrived in another envelope. Any other job moves to the current key.
    if _field(stored, "checkpoint") is not None:
        changes = await _keep_unchanged(calls, calls.codec, changes, stored)
    return msgspec.json.encode(changes)


def is_same_json(first: bytes, second: bytes) -> bool:
    """Compare two values as the server does: the order of fields does not matter, and numbers are compared as they are written."""
    try:
        one, other = (json.loads(raw, parse_int=str.encode, parse_float=str.encode) for raw in (first, second))
    except (ValueError, RecursionError):
        return first == second
    return bool(one == other)


async def _keep_unchanged(calls: Calls, codec: Codec, wanted: dict[str, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
    with suppress(CodecError, NotFound, Forbidden):
        if is_envelope(new := _payload(wanted)) and is_envelope(old := await _stored_payload(calls, stored) or b""):
            return _with_payload_of(wanted, stored) if is_same_json(unseal(codec, old), unseal(codec, new)) else wanted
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
