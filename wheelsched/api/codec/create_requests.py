"""Parses the body of a single or batch create into `ValidatedJobCreate` commands.

A body is first offered to the scanner in `fast_path.py`. Whatever that declines is decoded item by item, with the same result.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Hashable, Iterable, Mapping
from typing import Any, Final

from msgspec import UnsetType
from msgspec.structs import astuple, replace

from wheelsched.api.codec import backdating, blob_ref_checks, credential_detection, fan_out, fast_path, job_keys
from wheelsched.api.codec.batch_items import decode_envelope, enumerate_yielding
from wheelsched.api.codec.idempotency import checked_key, digest, fingerprint, header_key, job_exists, lifetime_mark, unquoted_key
from wheelsched.api.codec.job_keys import create_in_order
from wheelsched.api.codec.job_spec import (
    DELAY_MS_MAX,
    PLAIN,
    ParsedJobSpec,
    ValidatedJobCreate,
    check_queues,
    content_of,
    parsed_spec,
    time_of,
)
from wheelsched.api.context import strict_queues
from wheelsched.api.context.request import Request
from wheelsched.cluster.routing.list_order import order_key
from wheelsched.core import ids, limits
from wheelsched.core.errors import PayloadTooLarge, WheelschedError
from wheelsched.core.held_back import error_of_later_items
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_item_count, ms_of
from wheelsched.core.schemas.callbacks import has_body
from wheelsched.core.schemas.jobs import BatchJob, JobBatch, JobCreate
from wheelsched.core.schemas.problem import Fault, refuse
from wheelsched.core.tracebacks import without_frames
from wheelsched.model.blobs import named_by
from wheelsched.model.commands import Create, CreateFlow
from wheelsched.model.flows import decode_graph
from wheelsched.node import Node

# The number of items to process before yielding to the event loop. They take about a millisecond.
ITEMS_AT_ONCE: Final = 100
_BATCH_OPAQUE: Final = frozenset({"jobs"})
# Caches recent specs by the JSON of the fields that they came from, so that each is decoded and encoded only once.
_specs: dict[bytes, ParsedJobSpec] = {b"": PLAIN}
_SPECS_MAX: Final = 4_096
# A valid idempotency key that needs no decoding, and then the end of its item.
_match_last_key: Final = re.compile(rb'([\w:-]{1,100})"}').fullmatch


async def parse_job(node: Node, request: Request) -> ValidatedJobCreate:
    """Parse and validate the body of a single create."""
    body, order, item, key = request.body, request.shared.orders.take(), None, header_key(request)
    if key.startswith('"'):
        key = await unquoted_key(key, lambda quoted: job_exists(request, ids.keyed_job_id(request.tenant, quoted)))
    if not request.traceparent and not credential_detection.needs_check(node, request):
        item = fast_path.scan_job(body, node.settings.limits.payload_bytes, node.clock.wall_ms() + DELAY_MS_MAX, _specs)
        if item is not None and len(item) == 6:
            return _from_fields(node, request, item, body, key, 0, order)
        if item is not None and len(item) == 7:
            draft = _from_fields(node, request, item[:6], body, key, 0, order)
            draft.command = create_in_order(node, job_keys.keyed(request, draft.command, item[6], key))
            return draft
    model = strict_json.decode(JobCreate, body)
    draft = _from_model(node, request, model, body, key, spread_ms=0, order=order)
    await blob_ref_checks.check(node, request.tenant, draft.spec.row)
    if request.caller.queues is not None and (errors := await _queue_errors(node, request, [draft])):
        raise errors[0]
    if item is not None and item[1]:
        _cache_spec(item[1], draft.spec)
    return draft


async def parse_batch(node: Node, request: Request) -> list[ValidatedJobCreate | WheelschedError]:
    """Parse the body of a batch create. Return a pending create or an error for each item, in order."""
    return await _scan_batch(node, request) or await _decode_batch(node, request)


async def _scan_batch(node: Node, request: Request) -> list[ValidatedJobCreate | WheelschedError] | None:
    """Parse a batch create with the compiled scanner, decoding only unusual items in Python.

    Return a pending create or an error for each item, or None if the caller must use `_decode_batch` instead.
    """
    if request.caller.queues is not None or credential_detection.needs_check(node, request):
        return None
    now_ms = node.clock.wall_ms()
    scanned = fast_path.scan_jobs(request.body, node.settings.limits.payload_bytes, now_ms + DELAY_MS_MAX, _specs)
    if scanned is None:
        return None
    items: list[Any] = scanned[0]
    spread_ms = scanned[1]
    if request.traceparent:
        _add_trace(items, request.traceparent)
    order = request.shared.orders.take(len(items))
    sizes = [*map(len, items)]
    unparsed = [(index, item) for index, item in enumerate(items) if len(item) == 2] if 2 in sizes else []
    for count, (index, (body, key)) in enumerate(unparsed):
        if count % ITEMS_AT_ONCE == ITEMS_AT_ONCE - 1:
            await asyncio.sleep(0)
        keyed = _scan_keyed_item(node, request, body, spread_ms, order + index)
        if isinstance(keyed, ValidatedJobCreate):
            items[index] = keyed
            continue
        key = key or keyed
        draft = items[index] = _parse_item(node, request, body, spread_ms, order + index)
        if b'"tasks"' in body:
            await asyncio.sleep(0)  # parsing a flow costs as much as many jobs
        elif key and isinstance(draft, ValidatedJobCreate) and not request.traceparent:
            _cache_spec(key, draft.spec)
    if unparsed:
        await _check_blobs(node, request, items, [index for index, _ in unparsed])
    new_ids = node.new_job_ids(request.tenant, sizes.count(6))
    fast_path.build_creates(items, new_ids, request.tenant, spread_ms, order, digest, lifetime_mark(limits.RETRY_KEY_PREFIX))
    return items


def _scan_keyed_item(node: Node, request: Request, body: bytes, spread_ms: int, order: int) -> ValidatedJobCreate | bytes:
    """Scan a batch item that has a job key and ends with an SDK's idempotency key. The scanner reads job keys only in single creates.

    If the decoder must read the item, return the cache key of its missing spec, or empty bytes.
    """
    job, _, tail = body.rpartition(b',"idempotency_key":"')
    if request.traceparent or len(body) > limits.REQUEST_BYTES_MAX or b'"job_key"' not in job or not (last := _match_last_key(tail)):
        return b""
    if not lifetime_mark(key := last[1].decode()):  # The mark also shows that the cluster's format has job keys.
        return b""
    item = fast_path.scan_job(job + b"}", node.settings.limits.payload_bytes, node.clock.wall_ms() + DELAY_MS_MAX, _specs)
    if item is None or len(item) != 7:
        return bytes(item[1]) if item is not None and len(item) == 2 else b""
    draft = _from_fields(node, request, item[:6], body, key, spread_ms, order)
    draft.command = create_in_order(node, job_keys.keyed(request, draft.command, item[6], key))
    return draft


def _cache_spec(cache_key: bytes, spec: ParsedJobSpec) -> None:
    if has_body(spec.spec.target):
        return  # the scanner would not reject a payload that comes with a target body
    if len(_specs) >= _SPECS_MAX:
        _specs.clear()
        _specs[b""] = PLAIN
    _specs[cache_key] = spec


def _add_trace(items: list[Any], traceparent: str) -> None:
    """Set the request's `traceparent` on every scanned item, in place."""
    traced: dict[tuple[bytes, bool], ParsedJobSpec] = {}
    for index, item in enumerate(items):
        if len(item) != 2:
            spec = item[5]
            if (key := (spec.row, spec.names_retry)) not in traced:
                traced[key] = parsed_spec(replace(spec.spec, traceparent=traceparent))._replace(names_retry=spec.names_retry)
            items[index] = (*item[:5], traced[key], *item[6:])


async def _decode_batch(node: Node, request: Request) -> list[ValidatedJobCreate | WheelschedError]:
    """Parse a batch by decoding its items one at a time. This works for any body."""
    batch = await decode_envelope(JobBatch, request.body, _BATCH_OPAQUE)
    check_item_count(batch.jobs, "jobs")
    spread_ms = ms_of(batch.spread_s, 0)
    drafts: list[ValidatedJobCreate | WheelschedError] = []
    async for _, body in enumerate_yielding(batch.jobs, ITEMS_AT_ONCE):
        drafts.append(_parse_item(node, request, body, spread_ms, request.shared.orders.take()))
        if b'"tasks"' in body:
            await asyncio.sleep(0)
    await _check_blobs(node, request, drafts, range(len(drafts)))
    if request.caller.queues is not None:
        for index, error in (await _queue_errors(node, request, drafts)).items():
            drafts[index] = error
    return drafts


async def _queue_errors(node: Node, request: Request, drafts: list[ValidatedJobCreate | WheelschedError]) -> dict[int, WheelschedError]:
    """Return an error, by index, for each create that would join or replace a job which a restricted token may not change."""
    creates = {index: draft.command for index, draft in enumerate(drafts) if isinstance(draft, ValidatedJobCreate)}
    return {**await strict_queues.replacement_errors(node, request, creates), **await fan_out.parent_errors(node, request, drafts)}


async def _check_blobs(node: Node, request: Request, items: list[ValidatedJobCreate | WheelschedError], indexes: Iterable[int]) -> None:
    """Replace each item at `indexes` with an error if it refers to a blob that is missing or cannot be checked."""
    specs = {index: item.spec.row for index in indexes if isinstance(item := items[index], ValidatedJobCreate) and named_by(item.spec.row)}
    if specs:
        errors = await blob_ref_checks.errors_by_spec(node, request.tenant, list(specs.values()))
        reject_items(items, {index: errors[spec] for index, spec in specs.items() if spec in errors})


def reject_items(items: list[ValidatedJobCreate | WheelschedError], errors: Mapping[int, WheelschedError]) -> None:
    """Replace a batch's items with their `errors`, by index. A temporary error also holds back the later items of its job key."""
    held_back: dict[Hashable, WheelschedError] = {}
    for index, item in enumerate(items) if errors else ():
        if isinstance(item, ValidatedJobCreate):
            key = order_key(item.command)
            items[index] = errors.get(index) or held_back.get(key) or item
            if key is not None and (later := error_of_later_items(errors.get(index))) is not None:
                held_back.setdefault(key, later)


def _parse_item(node: Node, request: Request, body: bytes, spread_ms: int, order: int) -> ValidatedJobCreate | WheelschedError:
    """Parse one item of a batch, and return its pending create or its error."""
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
    priority, payload, spec = content_of(node, request.tenant, model, request.traceparent, faults)
    credential_detection.check(node, request, model)
    run_at_ms, delay_ms = time_of(node, model.run_at, model.delay_s, faults)
    if faults:
        raise refuse(faults)
    body = backdating.body_to_fingerprint(model, body)
    draft = _from_fields(node, request, (model.queue, priority, run_at_ms, delay_ms, payload, spec), body, key, spread_ms, order)
    draft.command = fan_out.with_fan_out(model, job_keys.with_key(request, model, draft.command, key), key)
    draft.command = create_in_order(node, backdating.backdated(node, model, draft.command), None if delay_ms else run_at_ms)
    return draft


def _from_fields(
    node: Node, request: Request, item: tuple[str, int, int, int, bytes, ParsedJobSpec], body: bytes, key: str, spread_ms: int, order: int
) -> ValidatedJobCreate:
    """Build the create command from a job's parsed fields, and assign the job's id."""
    queue, priority, run_at_ms, delay_ms, payload, spec = item
    check_queues(request, queue, spec.row)
    tenant = request.tenant
    job_id = ids.keyed_job_id(tenant, key) if key else node.new_job_ids(tenant, 1)[0]
    command = Create(
        job_id,
        tenant,
        queue,
        priority,
        run_at_ms,
        delay_ms,
        spec.window_ms,
        spread_ms,
        spec.row,
        payload,
        fingerprint(body) + lifetime_mark(key) if key else b"",
        order,
    )
    if spec.spec.graph:
        command = replace(CreateFlow(*astuple(command)), width=decode_graph(spec.spec.graph).width)
    return ValidatedJobCreate(command, spec)
