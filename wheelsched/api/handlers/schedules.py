"""Handlers that create, read, update, delete, pause and preview schedules, and that reload the time zone data.

`codec/schedule_spec.py` parses the request bodies, and `schedule_runs.py` handles a schedule's runs.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, cast

from msgspec import Raw, UnsetType
from msgspec.structs import replace

from wheelsched.api.codec import blob_ref_checks, cursors, preconditions, redaction, responses
from wheelsched.api.codec.batch_items import decode_envelope, enumerate_yielding, error_result
from wheelsched.api.codec.idempotency import fingerprint, header_key, unquoted_key
from wheelsched.api.codec.legacy_fingerprints import earlier_fingerprint
from wheelsched.api.codec.query_params import name_in
from wheelsched.api.codec.schedule_spec import (
    check_default_zone,
    check_keeps_times,
    check_steps,
    default_zone_of,
    empty_definition,
    has_times,
    keep_anchor,
    lacks_anchor,
    long_step_of,
    parse_definition,
    parse_instant_field,
    paused_of,
    with_anchor,
)
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.core import limits
from wheelsched.core.errors import (
    IdempotencyKeyReused,
    InvalidRequest,
    NameTaken,
    NotFound,
    QuotaExceeded,
    Unavailable,
    VersionMismatch,
    WheelschedError,
)
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_item_count, check_name, given
from wheelsched.core.schemas.problem import Fault, inside, invalid, refuse
from wheelsched.core.schemas.queues import PauseRequest
from wheelsched.core.schemas.schedules import (
    ScheduleBatch,
    ScheduleCreate,
    SchedulePage,
    SchedulePatch,
    SchedulePreview,
    SchedulePut,
    ScheduleResult,
    ScheduleResults,
    ZonesInfo,
)
from wheelsched.core.schemas.strict_json import encode
from wheelsched.core.tracebacks import without_frames
from wheelsched.cron import parse
from wheelsched.model.schedules import Definition
from wheelsched.node import Node
from wheelsched.services.result_types import ScheduleRecord

_BATCH_OPAQUE: Final = frozenset({"schedules"})

# How many times to try a read-modify-write that conflicts with concurrent changes, before returning 503.
_TRIES: Final = 5
# The numbers of batch items to decode, or to check for their next runs, before yielding to the event loop. Each takes 1 to 2 ms.
_DECODED_AT_ONCE, _CHECKED_AT_ONCE = 100, 10
_RENDERED_AT_ONCE: Final = 25

Item = tuple[str, bytes]  # the name and JSON of one schedule in a batch


# --- create, replace, change ----------------------------------------------------------------------------------------------------


async def create(node: Node, request: Request) -> Response:
    model = strict_json.decode(ScheduleCreate, request.body)
    check_name(model.name, "/name", "schedule")
    definition = parse_definition(node, request, model, empty_definition(request.tenant, model.name))

    async def is_in_use(key: str) -> bool:
        found = await node.schedules.read(request.tenant, model.name)
        return found is not None and found.definition.key_digest == _digest(key)

    if key := await unquoted_key(header_key(request), is_in_use):
        definition = replace(definition, key_digest=_digest(key), fingerprint=fingerprint(request.body))
    definition = with_anchor(definition, node.clock.wall_ms())
    await _check(node, request, definition)
    put = partial(node.schedules.put, create=True, paused=paused_of(model), author=request.author)
    try:
        record, is_new = await put(definition)
    except IdempotencyKeyReused:
        record, is_new = await put(replace(definition, fingerprint=earlier_fingerprint(request.body)))
    if not request.may_name(record.definition.queue):  # the schedule that this key created has been moved since
        raise NameTaken(f"schedule {model.name} exists in a queue that the token cannot access; choose another name")
    location = b"Location: /v1/schedules/%b\r\n" % record.definition.name.encode()
    if is_new:
        return _schedule_response(node, request, 201, record, location, was_sent=True)
    return _schedule_response(node, request, 200, record, location, b"Idempotent-Replayed: true\r\n")


def _digest(key: str) -> bytes:
    return hashlib.blake2b(key.encode(), digest_size=16, person=b"ws-idem-key").digest()


async def put(node: Node, request: Request) -> Response:
    name = name_of(request)
    model = strict_json.decode(SchedulePut, request.body)
    _check_same_name(model.name, name)
    record, is_new = await _put(node, request, name, model)
    location = (b"Location: /v1/schedules/%b\r\n" % name.encode(),) if is_new else ()
    return _schedule_response(node, request, 201 if is_new else 200, record, *location, was_sent=True)


async def _put(node: Node, request: Request, name: str, model: SchedulePut | ScheduleCreate) -> tuple[ScheduleRecord, bool]:
    """Create or replace a schedule. Return it, and whether it was created."""
    wanted = parse_definition(node, request, model, empty_definition(request.tenant, name))
    is_conditional = preconditions.IF_MATCH in request.headers or preconditions.IF_NONE_MATCH in request.headers
    has_default_zone = default_zone_of(model) not in (None, "UTC")
    if not is_conditional and not has_default_zone and has_times(wanted) and not lacks_anchor(wanted) and not long_step_of(wanted):
        # The result does not depend on the existing schedule, so there is no need to read it first.
        await _check(node, request, wanted)
        return await node.schedules.put(wanted, paused=paused_of(model), author=request.author)

    def change(existing: Definition | None) -> Definition:
        if existing is None:
            return wanted
        check_keeps_times(wanted, existing)
        if has_default_zone:
            check_default_zone(node, wanted, existing)
        return keep_anchor(wanted, existing)

    return await _change(node, request, name, change, paused=paused_of(model))


async def patch(node: Node, request: Request) -> Response:
    name = name_of(request)
    model = strict_json.decode(SchedulePatch, request.body)
    _check_same_name(model.name, name)

    def change(existing: Definition | None) -> Definition:
        if existing is None:
            raise missing(name)
        return parse_definition(node, request, model, existing)

    record, _ = await _change(node, request, name, change, paused=paused_of(model))
    return _schedule_response(node, request, 200, record)


async def _change(
    node: Node, request: Request, name: str, change: Callable[[Definition | None], Definition], *, paused: bool | None
) -> tuple[ScheduleRecord, bool]:
    """Read a schedule, apply `change` to its definition and write it back. Start over if another request wrote it in the meantime.

    `change` receives None if the schedule does not exist. Return the stored schedule, and whether it was newly created.
    """
    for _ in range(_TRIES):
        found = await node.schedules.read(request.tenant, name)
        existing = None if found is None else found.definition
        if existing is not None or request.method == "PUT" or preconditions.versions_in(request, preconditions.IF_MATCH) is not None:
            preconditions.check(request, f"schedule {name}", None if existing is None else existing.version)
        definition = with_anchor(change(existing), node.clock.wall_ms())
        await _check(node, request, definition, existing)
        try:
            return await node.schedules.put(
                definition,
                create=existing is None,
                if_version=0 if existing is None else existing.version,
                paused=paused,
                author=request.author,
            )
        except (NameTaken, NotFound, VersionMismatch):
            continue
    raise Unavailable(f"schedule {name} is being changed concurrently; this change was not applied, so retry it", retry_after_s=1)


async def put_batch(node: Node, request: Request) -> Response:
    if "Idempotency-Key" in request.headers:
        raise InvalidRequest(
            "the Idempotency-Key header does not apply to a batch of schedules; omit it, because the request is already idempotent"
        )
    strict_json.check_utf8(request.body)
    batch = await decode_envelope(ScheduleBatch, request.body, _BATCH_OPAQUE)
    check_item_count(batch.schedules, "schedules")
    items: list[Item | WheelschedError] = []
    async for _, body in enumerate_yielding(batch.schedules, _DECODED_AT_ONCE):
        items.append(_item(body))
    if any(type(item) is tuple for item in items):
        await node.audit.note(request.author, request.tenant, f"{len(items)} schedules")
    return ok(ScheduleResults(results=await _put_all(request, items)))


def _item(body: bytes) -> Item | WheelschedError:
    # Excessive nesting fails the whole request, as it does when the parser gives up. Any other error fails only this item.
    strict_json.check_depth(body, around=2)
    try:
        model = strict_json.decode_part(ScheduleCreate, body)
        check_name(model.name, "/name", "schedule")
    except WheelschedError as error:
        return without_frames(error)
    return model.name, body


async def _put_all(request: Request, items: Sequence[Item | WheelschedError]) -> list[ScheduleResult]:
    """Put a batch of schedules concurrently, so that they share fsyncs. Items with the same name are applied in order."""
    tasks: list[asyncio.Task[ScheduleResult]] = []
    last: dict[str, asyncio.Task[ScheduleResult]] = {}
    async with asyncio.TaskGroup() as group:
        for index, item in enumerate(items):
            if index % _CHECKED_AT_ONCE == _CHECKED_AT_ONCE - 1:
                await asyncio.sleep(0)
            name = "" if isinstance(item, WheelschedError) else item[0]
            last[name] = group.create_task(_put_item(request, item, last.get(name)), name="schedule")
            tasks.append(last[name])
    return [task.result() for task in tasks]


async def _put_item(request: Request, item: Item | WheelschedError, before: asyncio.Task[ScheduleResult] | None) -> ScheduleResult:
    if isinstance(item, WheelschedError):
        return error_result(ScheduleResult, item, request.request_id)
    if before is not None:
        await asyncio.wait((before,))
    try:
        response: Response = await request.shared.subrequest(request, "PUT", f"/v1/schedules/{item[0]}", item[1])
    except WheelschedError as error:
        return error_result(ScheduleResult, error, request.request_id)
    return ScheduleResult(status=response.status, schedule=cast(Any, Raw(response.body)))


async def _check(node: Node, request: Request, definition: Definition, existing: Definition | None = None) -> None:
    """Raise if the schedule's timing is invalid, if it refers to a missing blob, or if it would exceed the tenant's quota."""
    node.schedules.preview(definition, after_ms=node.clock.wall_ms(), count=1)
    check_steps(definition, existing)
    try:
        await node.quotas.check_new_schedule(definition.tenant)
    except QuotaExceeded:
        if await node.schedules.read(definition.tenant, definition.name) is None:
            raise
    if existing is None or existing.spec != definition.spec:
        with inside("/job_template"):
            await blob_ref_checks.check(node, request, definition.spec)


# --- read, delete, pause --------------------------------------------------------------------------------------------------------


def name_of(request: Request) -> str:
    """Return the validated schedule name from the path or, for a create request, from the body."""
    if request.name or request.path != "/v1/schedules":
        check_name(request.name, "", "schedule")
        return request.name
    name = strict_json.decode(ScheduleCreate, request.body).name
    check_name(name, "/name", "schedule")
    return name


def _check_same_name(given: str | UnsetType, name: str) -> None:
    if not isinstance(given, UnsetType) and given != name:
        raise invalid(
            "/name", f"name {strict_json.shown(given)} does not match {name} in the path; omit it, because a schedule cannot be renamed"
        )


def missing(name: str) -> NotFound:
    """Return the error for a schedule that does not exist."""
    return NotFound(f"schedule {name} not found")


def _schedule_response(
    node: Node, request: Request, status: int, record: ScheduleRecord, *headers: bytes, was_sent: bool = False
) -> Response:
    body = encode(redaction.schedule(node, request, record, was_sent=was_sent))
    return Response(status, body, headers=(*headers, responses.etag(record.definition.version)))


async def get(node: Node, request: Request) -> Response:
    name = name_of(request)
    record = await node.schedules.read(request.tenant, name)
    if record is None:
        raise missing(name)
    return _schedule_response(node, request, 200, record)


async def list_schedules(node: Node, request: Request) -> Response:
    queue, prefix = name_in(request, "queue"), name_in(request, "prefix")
    limit = cursors.limit_of(request.query)
    recent = _recent_of(request)
    # Names cannot contain spaces, so a space is a safe separator.
    codec = cursors.CursorCodec(node.settings.cluster.name, "schedules", f"{request.tenant} {queue} {prefix}")
    position = cursors.position_of(request.query, codec)
    records, after = await node.schedules.page(
        request.tenant, queue=queue, prefix=prefix, after=position.decode() if position else "", limit=limit, recent=recent
    )
    next_cursor = codec.cursor(after.encode() if after is not None else None)
    rendered = []
    for record in records:
        rendered.append(redaction.schedule(node, request, record))
        if recent:
            rendered[-1].recent_runs = [
                responses.recent_run(run) for run in record.recent_runs if not run.job_id or request.may_name(run.queue)
            ]
        if len(rendered) % _RENDERED_AT_ONCE == 0:
            await asyncio.sleep(0)
    return ok(SchedulePage(schedules=rendered, next_cursor=next_cursor))


def _recent_of(request: Request) -> int:
    text = request.query.get("recent", ["0"])[0]
    if text not in map(str, range(limits.RECENT_RUNS_MAX + 1)):
        raise invalid("?recent", f"recent {strict_json.shown(text)} must be an integer from 0 to {limits.RECENT_RUNS_MAX}")
    return int(text)


async def delete(node: Node, request: Request) -> Response:
    await node.schedules.drop(request.tenant, name_of(request), author=request.author)
    return Response(204, b"")


async def pause(node: Node, request: Request) -> Response:
    return await _pause(node, request, True, given(strict_json.decode(PauseRequest, request.body).note, ""))


async def resume(node: Node, request: Request) -> Response:
    return await _pause(node, request, False)


async def _pause(node: Node, request: Request, paused: bool, note: str = "") -> Response:
    name = name_of(request)
    return _schedule_response(
        node, request, 200, await node.schedules.pause(request.tenant, name, paused, note=note, author=request.author)
    )


async def preview(node: Node, request: Request) -> Response:
    model = strict_json.decode(SchedulePreview, request.body)
    name = ""
    if not isinstance(model.name, UnsetType):
        name = model.name
        check_name(name, "/name", "schedule")
    now_ms = node.clock.wall_ms()
    faults: list[Fault] = []
    after_ms = (
        now_ms if isinstance(model.after, UnsetType) else parse_instant_field(model.after, "after", faults, latest_ms=limits.RUN_MS_MAX)
    )
    if faults:
        raise refuse(faults)
    definition = with_anchor(parse_definition(node, request, model, empty_definition(request.tenant, name)), now_ms)
    if not name and definition.cron:
        # Parsing without a name rejects hashed fields, whose values depend on the schedule's name.
        parse(definition.cron)
    count = given(model.count, limits.NEXT_RUNS)
    return ok(responses.preview(node.schedules.preview(definition, after_ms=after_ms, count=count)))


# --- time zones -----------------------------------------------------------------------------------------------------------------


async def reload_zones(node: Node, request: Request) -> Response:
    found = await node.zones.reload_everywhere()
    await node.audit.note(request.author, "", found.version)
    return ok(ZonesInfo(version=found.version, zones=list(found.zones), moved=found.moved))
