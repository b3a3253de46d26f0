"""Parses the jobs of a batch, or of a group of single creates, into `ValidatedJobCreate` commands.

The jobs are first offered to the compiled code in `fast_path.py`. Whatever that declines is parsed job by job, with the same result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Mapping
from functools import partial
from typing import Any, Final

import msgspec
from msgspec import Raw, UnsetType
from msgspec.structs import astuple, replace

from wheelsched.api.codec import backdating, blob_ref_checks, credential_detection, fan_out, fast_path, job_keys
from wheelsched.api.codec.batch_items import decode_envelope, slices
from wheelsched.api.codec.idempotency import checked_header_key, checked_key, digest, fingerprint, job_exists, lifetime_mark, unquoted_key
from wheelsched.api.codec.job_keys import create_in_order
from wheelsched.api.codec.job_spec import PLAIN, ParsedJobSpec, ValidatedJobCreate, check_queues, content_of, time_of
from wheelsched.api.context import strict_queues
from wheelsched.api.context.request import Request
from wheelsched.cluster.routing.list_order import order_key
from wheelsched.core import ids, limits
from wheelsched.core.errors import Forbidden, PayloadTooLarge, WheelschedError
from wheelsched.core.held_back import error_of_later_items
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_item_count, ms_of
from wheelsched.core.schemas.callbacks import omits_payload
from wheelsched.core.schemas.jobs import BatchJob, JobBatch, JobCreate
from wheelsched.core.schemas.problem import Fault, refuse
from wheelsched.core.tracebacks import without_frames
from wheelsched.model.blobs import named_by
from wheelsched.model.commands import Create, CreateFlow
from wheelsched.model.flows import decode_graph
from wheelsched.model.rows import encode_spec
from wheelsched.node import Node

# A job of a request: its command that has yet to be proposed, or its error.
Draft = ValidatedJobCreate | WheelschedError

# The number of items to process before yielding to the event loop. They take about a millisecond.
ITEMS_AT_ONCE: Final = 100
_LARGE_ITEM_BYTES: Final = 64 * 1024
_UNPARSED: Final = frozenset({bytes})
_BATCH_OPAQUE: Final = frozenset({"jobs"})
# Caches recent specs by the JSON of the fields that they came from, so that each is decoded and encoded only once.
_specs: dict[bytes, ParsedJobSpec] = {b"": PLAIN}
_SPECS_MAX: Final = 4_096
_usual_jobs: Final = fast_path.UsualJobReader(_specs, digest)


class JobGroup(msgspec.Struct):
    """The jobs that one caller creates together, either in a batch or with one request each.

    Attributes:
        bodies: The JSON of each job.
        header_keys: The `Idempotency-Key` header of each job's request. It is None for a batch, whose keys are in its items.
        traceparents: The valid `traceparent` of each job's request, or an empty string.
    """

    bodies: list[bytes] | list[Raw]
    header_keys: list[str | None] | None
    traceparents: list[str]
    spread_ms: int = 0


async def open_batch(request: Request) -> JobGroup:
    """Decode the envelope of a batch create, and return its jobs."""
    strict_json.check_utf8(request.body)
    batch = await decode_envelope(JobBatch, request.body, _BATCH_OPAQUE)
    check_item_count(batch.jobs, "jobs")
    return JobGroup(batch.jobs, None, [request.traceparent] * len(batch.jobs), ms_of(batch.spread_s, 0))


async def parse_jobs(node: Node, request: Request, group: JobGroup) -> list[Draft]:
    """Validate the jobs of a group, and return a draft for each. `request` names the caller, and its body has the size of all the jobs."""
    order = request.shared.orders.take(len(group.bodies))
    with_job_key = partial(_with_job_key, node, request)
    drafts: list[Any] = []
    runs: list[list[Any]] = [group.bodies] if group.header_keys else slices(group.bodies, len(request.body))
    for run in runs:
        if drafts:
            await asyncio.sleep(0)
        drafts += _usual_jobs.read(node, request.tenant, run, group.header_keys, group.spread_ms, order + len(drafts), with_job_key)
    if credential_detection.needs_check(node, request):
        drafts = [b""] * len(drafts)
    if request.caller.queues is not None:
        _check_queue_names(request, drafts)
    if not _UNPARSED.isdisjoint(map(type, drafts)):
        await _parse_unusual(node, request, group, drafts, order)
    if any(group.traceparents):
        _add_traces(drafts, group.traceparents)
    return drafts


def _with_job_key(node: Node, request: Request, command: Create, job_key: str, idempotency_key: str) -> Create:
    return create_in_order(node, job_keys.keyed(request, command, job_key, idempotency_key))


def _check_queue_names(request: Request, drafts: list[Any]) -> None:
    """Replace each parsed job with an error if the caller's token may not access its queue."""
    for index, draft in enumerate(drafts):
        if type(draft) is ValidatedJobCreate:
            try:
                request.check_queue(draft.command.queue)
            except Forbidden as error:
                drafts[index] = without_frames(error)


async def _parse_unusual(node: Node, request: Request, group: JobGroup, drafts: list[Any], order: int) -> None:
    """Parse the jobs that the compiled code has declined, in place. Each is marked with the key for caching its options, if any."""
    specs_with_blobs: dict[int, bytes] = {}
    for count, index in enumerate([index for index, draft in enumerate(drafts) if type(draft) is bytes], 1):
        body, cache_key = bytes(group.bodies[index]), drafts[index]
        if group.header_keys is None:
            draft = _parse_item(node, request, body, group.spread_ms, order + index)
        else:
            draft = await _parse_single(node, request, body, group.header_keys[index], order + index)
        drafts[index] = draft
        if isinstance(draft, ValidatedJobCreate):
            if cache_key:
                _cache_spec(cache_key, draft.spec)
            elif named_by(draft.spec.row):
                specs_with_blobs[index] = draft.spec.row
        # Parsing a flow costs as much as many jobs.
        if len(drafts) > 1 and (count % ITEMS_AT_ONCE == 0 or len(body) > _LARGE_ITEM_BYTES or b'"tasks"' in body):
            await asyncio.sleep(0)
    if specs_with_blobs:
        errors = await blob_ref_checks.errors_by_spec(node, request, list(specs_with_blobs.values()))
        reject_items(drafts, {index: errors[spec] for index, spec in specs_with_blobs.items() if spec in errors})


def _cache_spec(cache_key: bytes, spec: ParsedJobSpec) -> None:
    if omits_payload(spec.spec.target):
        return  # the compiled code would not reject a payload that comes with such a target
    if len(_specs) >= _SPECS_MAX:
        _specs.clear()
        _specs[b""] = PLAIN
    _specs[cache_key] = spec


def _add_traces(drafts: list[Draft], traceparents: list[str]) -> None:
    """Store each job's `traceparent` with its options, in place."""
    plain, traced = None, PLAIN
    for draft, traceparent in zip(drafts, traceparents, strict=True):
        if traceparent and type(draft) is ValidatedJobCreate:
            if draft.spec is not plain or traceparent != traced.spec.traceparent:
                plain, spec = draft.spec, replace(draft.spec.spec, traceparent=traceparent)
                traced = plain._replace(row=encode_spec(spec), spec=spec)
            draft.spec, draft.command = traced, replace(draft.command, spec=traced.row)


async def check_linked_jobs(node: Node, request: Request, drafts: list[Draft]) -> None:
    """Replace each create with an error if it would join or replace a job that the caller's restricted token may not change."""
    creates = {index: draft.command for index, draft in enumerate(drafts) if isinstance(draft, ValidatedJobCreate)}
    errors: dict[int, WheelschedError] = {
        **await strict_queues.replacement_errors(node, request, creates),
        **await fan_out.parent_errors(node, request, drafts),
    }
    for index, error in errors.items():
        drafts[index] = error


def reject_items(items: list[Draft], errors: Mapping[int, WheelschedError]) -> None:
    """Replace a batch's items with their `errors`, by index. A temporary error also holds back the later items of its job key."""
    held_back: dict[Hashable, WheelschedError] = {}
    for index, item in enumerate(items) if errors else ():
        if isinstance(item, ValidatedJobCreate):
            key = order_key(item.command)
            items[index] = errors.get(index) or held_back.get(key) or item
            if key is not None and (later := error_of_later_items(errors.get(index))) is not None:
                held_back.setdefault(key, later)


async def _parse_single(node: Node, request: Request, body: bytes, header_key: str | None, order: int) -> Draft:
    """Parse the body of a single create, and return its draft."""
    try:
        key = checked_header_key(header_key)
        if key.startswith('"'):
            key = await unquoted_key(key, lambda quoted: job_exists(request, ids.keyed_job_id(request.tenant, quoted)))
        return _from_model(node, request, strict_json.decode(JobCreate, body), body, key, spread_ms=0, order=order)
    except WheelschedError as error:
        return without_frames(error)


def _parse_item(node: Node, request: Request, body: bytes, spread_ms: int, order: int) -> Draft:
    """Parse one item of a batch, and return its draft."""
    if len(body) > limits.REQUEST_BYTES_MAX:
        # Reject the item unread, as it would be if it were sent alone.
        return PayloadTooLarge(f"the job has {len(body)} bytes, but the limit is {limits.REQUEST_BYTES_MAX}; store its payload elsewhere")
    # Excessive nesting fails the whole request, as it does when the parser gives up. Any other error fails only this item.
    strict_json.check_depth(body, around=2)
    try:
        model = strict_json.decode_part(BatchJob, body)
        key = (
            ""
            if isinstance(model.idempotency_key, UnsetType)
            else checked_key(model.idempotency_key, "/idempotency_key", "idempotency_key")
        )
        return _from_model(node, request, model, body, key, spread_ms=spread_ms, order=order)
    except WheelschedError as error:
        return without_frames(error)


def _from_model(node: Node, request: Request, model: JobCreate, body: bytes, key: str, *, spread_ms: int, order: int) -> ValidatedJobCreate:
    """Validate a decoded job and build its create command. Checks that need stored state are left for later.

    `key` is the idempotency key, if any, and `body` is the JSON to fingerprint for it. `order` is the job's creation sequence number.
    """
    faults: list[Fault] = []
    priority, payload, spec = content_of(node, request.tenant, model, "", faults)
    spec = fan_out.with_parent_rule(model, spec)
    credential_detection.check(node, request, model)
    run_at_ms, delay_ms = time_of(node, model.run_at, model.delay_s, faults)
    if faults:
        raise refuse(faults)
    check_queues(request, model.queue, spec.row)
    tenant = request.tenant
    command = Create(
        ids.keyed_job_id(tenant, key) if key else node.new_job_ids(tenant, 1)[0],
        tenant,
        model.queue,
        priority,
        run_at_ms,
        delay_ms,
        spec.window_ms,
        spread_ms,
        spec.row,
        payload,
        fingerprint(backdating.body_to_fingerprint(model, body)) + lifetime_mark(key) if key else b"",
        order,
    )
    if spec.spec.graph:
        command = replace(CreateFlow(*astuple(command)), width=decode_graph(spec.spec.graph).width)
    command = fan_out.with_fan_out(node, model, job_keys.with_key(request, model, command, key), key)
    return ValidatedJobCreate(create_in_order(node, backdating.backdated(node, model, command), None if delay_ms else run_at_ms), spec)
