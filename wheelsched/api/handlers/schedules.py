"""Schedules: create, replace, change, preview, pause, run by hand, backfill; their runs; and the time-zone data they run by."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, cast

from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import replace

from wheelsched.api.codec import credentials, cursors, job_spec, preconditions, redaction, responses
from wheelsched.api.codec.batch_items import decode_envelope, in_turns, refused
from wheelsched.api.codec.idempotency import fingerprint, header_key, job_exists, lifetime_mark, unquoted_key
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.api.handlers import blobs, create_jobs, jobs
from wheelsched.api.handlers.earlier import format_0_fingerprint
from wheelsched.cluster.routing.paging import ANSWER_BYTES_MAX
from wheelsched.core import instants, limits
from wheelsched.core.errors import (
    IdempotencyKeyReused,
    InvalidRequest,
    InvalidSchedule,
    NameTaken,
    NotFound,
    QuotaExceeded,
    Unavailable,
    VersionMismatch,
    WheelschedError,
)
from wheelsched.core.ids import keyed_run_id
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_item_count, check_name, given, ms_of
from wheelsched.core.schemas.callbacks import check_payload_allowed
from wheelsched.core.schemas.problem import Fault, inside, invalid, refusal, refuse
from wheelsched.core.schemas.queues import PauseRequest
from wheelsched.core.schemas.schedules import (
    BackfillInfo,
    BackfillRequest,
    Interval,
    MissedRuns,
    RunCreate,
    RunPage,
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
from wheelsched.cron import jitter_of, parse
from wheelsched.cron.holidays import parse_day
from wheelsched.model.flows import task_queues
from wheelsched.model.rows import decode_spec
from wheelsched.model.schedules import Definition, Missed, Overlap
from wheelsched.node import Node
from wheelsched.services.views import ScheduleRecord

_BATCH_OPAQUE: Final = frozenset({"schedules"})

_OVERLAPS: Final = {overlap.name.lower(): int(overlap) for overlap in Overlap}
_POLICIES: Final = {missed.name.lower(): int(missed) for missed in Missed}
# A schedule that somebody else changes as often between our read and our write is not for this call to win.
_TRIES: Final = 5
# So many items of a batch are decoded, or checked for their next runs, before other connections get their turn: a millisecond or two.
_DECODED_AT_ONCE, _CHECKED_AT_ONCE = 100, 10
_SHOWN_AT_ONCE: Final = 25

Item = tuple[str, bytes]  # name and body of one schedule among many
Model = ScheduleCreate | SchedulePut | SchedulePatch | SchedulePreview


# --- create, replace, change ----------------------------------------------------------------------------------------------------


async def create(node: Node, request: Request) -> Response:
    model = strict_json.decode(ScheduleCreate, request.body)
    check_name(model.name, "/name", "schedule")
    definition = _definition(node, request, model, _empty(request.tenant, model.name))

    async def is_in_use(key: str) -> bool:
        found = await node.schedules.read(request.tenant, model.name)
        return found is not None and found.definition.key_digest == _digest(key)

    if key := await unquoted_key(node, header_key(request), is_in_use):
        definition = replace(definition, key_digest=_digest(key), fingerprint=fingerprint(request.body))
    definition = _anchored(definition, node.clock.wall_ms())
    await _check(node, definition)
    put = partial(node.schedules.put, create=True, paused=_paused(model), author=request.author)
    try:
        record, is_new = await put(definition)
    except IdempotencyKeyReused:
        record, is_new = await put(replace(definition, fingerprint=format_0_fingerprint(request.body)))
    location = b"Location: /v1/schedules/%b\r\n" % record.definition.name.encode()
    if is_new:
        return _answer(node, request, 201, record, location)
    return _answer(node, request, 200, record, location, b"Idempotent-Replayed: true\r\n")


def _digest(key: str) -> bytes:
    return hashlib.blake2b(key.encode(), digest_size=16, person=b"ws-idem-key").digest()


async def put(node: Node, request: Request) -> Response:
    name = name_of(request)
    model = strict_json.decode(SchedulePut, request.body)
    _check_same_name(model.name, name)
    record, is_new = await _put(node, request, name, model)
    return _answer(node, request, 201 if is_new else 200, record, *((b"Location: /v1/schedules/%b\r\n" % name.encode(),) if is_new else ()))


async def _put(node: Node, request: Request, name: str, model: SchedulePut | ScheduleCreate) -> tuple[ScheduleRecord, bool]:
    """Create or replace; True where it was created."""
    wanted = _definition(node, request, model, _empty(request.tenant, name))
    is_conditional = preconditions.IF_MATCH in request.headers or preconditions.IF_NONE_MATCH in request.headers
    if not is_conditional and not _lacks_anchor(wanted):
        # Whatever there is, this takes its place: nothing to read first.
        await _check(node, wanted)
        return await node.schedules.put(wanted, paused=_paused(model), author=request.author)

    def change(existing: Definition | None) -> Definition:
        return wanted if existing is None else _keep_anchor(wanted, existing)

    return await _change(node, request, name, change, paused=_paused(model))


async def patch(node: Node, request: Request) -> Response:
    name = name_of(request)
    model = strict_json.decode(SchedulePatch, request.body)
    _check_same_name(model.name, name)

    def change(existing: Definition | None) -> Definition:
        if existing is None:
            raise missing(name)
        return _definition(node, request, model, existing)

    record, _ = await _change(node, request, name, change, paused=_paused(model))
    return _answer(node, request, 200, record)


async def _change(
    node: Node, request: Request, name: str, change: Callable[[Definition | None], Definition], *, paused: bool | None
) -> tuple[ScheduleRecord, bool]:
    """Read, change, write what was read; again where another write came between."""
    for _ in range(_TRIES):
        found = await node.schedules.read(request.tenant, name)
        existing = None if found is None else found.definition
        if existing is not None or request.method == "PUT" or preconditions.versions_in(request, preconditions.IF_MATCH) is not None:
            preconditions.check(request, f"schedule {name}", None if existing is None else existing.version)
        definition = _anchored(change(existing), node.clock.wall_ms())
        await _check(node, definition, existing)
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
    async for _, body in in_turns(batch.schedules, _DECODED_AT_ONCE):
        items.append(_item(body))
    if any(type(item) is tuple for item in items):
        await node.audit.note(request.author, request.tenant, f"{len(items)} schedules")
    return ok(ScheduleResults(results=await _put_all(request, items)))


def _item(body: bytes) -> Item | WheelschedError:
    # Too deep is a fault of the request, as it is with a body that the parser gave up on; all else is the item's own.
    strict_json.check_depth(body, around=2)
    try:
        model = strict_json.decode_part(ScheduleCreate, body)
        check_name(model.name, "/name", "schedule")
    except WheelschedError as error:
        return error
    return model.name, body


async def _put_all(request: Request, items: Sequence[Item | WheelschedError]) -> list[ScheduleResult]:
    """All at once, so that they share the waits for the disk; the items of one name one after the other."""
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
        return refused(ScheduleResult, item, request.request_id)
    if before is not None:
        await asyncio.wait((before,))
    try:
        response: Response = await request.front.ask(request, "PUT", f"/v1/schedules/{item[0]}", item[1])
    except WheelschedError as error:
        return refused(ScheduleResult, error, request.request_id)
    return ScheduleResult(status=response.status, schedule=cast(Any, Raw(response.body)))


# --- a definition from a body ---------------------------------------------------------------------------------------------------


def _empty(tenant: str, name: str) -> Definition:
    """All defaults."""
    return Definition(b"", tenant, name, "")


def _definition(node: Node, request: Request, model: Model, base: Definition) -> Definition:
    """`base` with what the body gives; null is the default. The anchor of a new interval is left out: see `_anchored`."""
    faults: list[Fault] = []
    changes = _timing(model, base, faults)
    changes |= _bounds(model, base, faults)
    changes |= _skip_days(model, faults)
    changes |= _policies(model, base, faults)
    if not isinstance(model.job_template, UnsetType):
        template_faults: list[Fault] = []
        with inside("/job_template"):
            # No trace: a request's would differ each time and make every replacement a new version.
            priority, payload, spec = job_spec.content_of(node, request.tenant, model.job_template, "", template_faults)
            spec = job_spec.with_default_retry(spec, node.queues.settings(request.tenant, model.job_template.queue).retry)
            credentials.check(node, request, model.job_template)
            job_spec.check_queues(request, model.job_template.queue, spec.row)
        faults += [fault | {"pointer": "/job_template" + fault["pointer"]} for fault in template_faults]
        changes |= {
            "queue": model.job_template.queue,
            "priority": priority,
            "window_ms": spec.window_ms,
            "spec": spec.row,
            "payload": payload,
        }
    if faults:
        raise refuse(faults)
    definition = replace(base, **changes)
    if definition.max_concurrency >= 0 and task_queues(definition.spec):
        node.upgrade.require(2, "max_concurrency for a schedule of flows")
    return definition


def _timing(model: Model, base: Definition, faults: list[Fault]) -> dict[str, object]:
    """Cron in a zone, or elapsed time from an anchor, or neither: one of them given takes the other's place."""
    gives_cron, gives_every = _is_given(model.cron), _is_given(model.every_s)
    if model.cron == "":
        detail = "cron is empty; write five fields (minute hour day-of-month month day-of-week), or omit it"
        raise InvalidSchedule(detail, errors=({"pointer": "/cron", "detail": detail},))
    if gives_cron and gives_every:
        _contradict("cron", "every_s", faults)
    cron = base.cron
    if gives_cron or gives_every or model.cron is None:
        cron = model.cron if isinstance(model.cron, str) else ""
    every_ms = base.every_ms
    if isinstance(model.every_s, float):
        every_ms = instants.to_ms(model.every_s)
    elif gives_cron or model.every_s is None:
        every_ms = 0
    if _is_given(model.time_zone) and not cron:
        _misplaced("time_zone", "cron", "every_s" if every_ms else "", faults)
    if _is_given(model.anchor_at) and not every_ms:
        _misplaced("anchor_at", "every_s", "cron" if cron else "", faults)
    zone = base.zone if model.time_zone is UNSET and cron and base.cron else "UTC"
    if cron and isinstance(model.time_zone, str):
        zone = model.time_zone
    anchor_ms = base.anchor_ms if model.anchor_at is UNSET and every_ms and every_ms == base.every_ms else -1
    if every_ms and isinstance(model.anchor_at, str):
        anchor_ms = _instant(model.anchor_at, "anchor_at", faults, latest_ms=limits.RUN_MS_MAX)
    return {"cron": cron, "zone": zone, "every_ms": every_ms, "anchor_ms": anchor_ms}


def _is_given(value: object) -> bool:
    return value is not UNSET and value is not None


def _contradict(one: str, other: str, faults: list[Fault]) -> None:
    detail = f"{one} and {other} cannot be combined; send cron with time_zone, or every_s with anchor_at, or neither"
    faults += ({"pointer": f"/{one}", "detail": detail}, {"pointer": f"/{other}", "detail": detail})


def _misplaced(field: str, belongs_to: str, there_is: str, faults: list[Fault]) -> None:
    if there_is:
        _contradict(field, there_is, faults)
    else:
        detail = f"{field} requires {belongs_to}; send both or neither"
        faults.append({"pointer": f"/{field}", "detail": detail})


def _bounds(model: Model, base: Definition, faults: list[Fault]) -> dict[str, object]:
    start_ms, end_ms = base.start_ms, base.end_ms
    if not isinstance(model.start_at, UnsetType):
        start_ms = -1 if model.start_at is None else _instant(model.start_at, "start_at", faults, latest_ms=limits.RUN_MS_MAX)
    if not isinstance(model.end_at, UnsetType):
        end_ms = -1 if model.end_at is None else _instant(model.end_at, "end_at", faults)
    if 0 <= end_ms <= start_ms:
        start, end = instants.format_instant(start_ms), instants.format_instant(end_ms)
        detail = f"start_at {start} must be before end_at {end}"
        faults += ({"pointer": "/start_at", "detail": detail}, {"pointer": "/end_at", "detail": detail})
    return {"start_ms": start_ms, "end_ms": end_ms}


def _skip_days(model: Model, faults: list[Fault]) -> dict[str, object]:
    if isinstance(model.skip_dates, UnsetType):
        return {}
    days = set()
    for index, text in enumerate(model.skip_dates or ()):
        try:
            days.add(parse_day(text))
        except ValueError as error:
            faults.append({"pointer": f"/skip_dates/{index}", "detail": f"{strict_json.shown(text)} in skip_dates {error}"})
            break
    return {"skip_days": tuple(sorted(days))}


def _policies(model: Model, base: Definition, faults: list[Fault]) -> dict[str, object]:
    changes: dict[str, object] = {}
    if not isinstance(model.jitter_s, UnsetType):
        jitter_ms = ms_of(model.jitter_s, 0)
        changes |= {"jitter_ms": jitter_ms, "offset_ms": jitter_of(base.name, jitter_ms)}
    if not isinstance(model.missed_runs, UnsetType):
        missed = model.missed_runs or MissedRuns()
        changes |= {"missed": _POLICIES[given(missed.policy, "run_latest")], "starting_deadline_ms": ms_of(missed.starting_deadline_s, -1)}
    if not isinstance(model.overlap, UnsetType):
        changes["overlap"] = _OVERLAPS[model.overlap or "allow"]
    if not isinstance(model.max_concurrency, UnsetType):
        changes["max_concurrency"] = given(model.max_concurrency, -1)
    if not isinstance(model.shadow, UnsetType):
        changes["shadow"] = bool(model.shadow)
    return changes


def _paused(model: Model) -> bool | None:
    """None: as it is."""
    return None if isinstance(model.paused, UnsetType) else bool(model.paused)


def _instant(text: str, field: str, faults: list[Fault], *, latest_ms: int = instants.INSTANT_MS_MAX) -> int:
    try:
        at_ms = instants.parse_instant(text)
        if at_ms > latest_ms:
            raise ValueError(f"is later than the maximum of {instants.format_instant(latest_ms)}; omit it or choose an earlier time")
    except ValueError as error:
        faults.append({"pointer": f"/{field}", "detail": f"{field} {strict_json.shown(text)} {error}"})
        return -1
    return at_ms


def _lacks_anchor(definition: Definition) -> bool:
    return definition.every_ms > 0 and definition.anchor_ms < 0


def _keep_anchor(wanted: Definition, existing: Definition) -> Definition:
    """Replaced by the same interval it runs on at its instants, so that an identical PUT changes nothing."""
    if _lacks_anchor(wanted) and wanted.every_ms == existing.every_ms:
        return replace(wanted, anchor_ms=existing.anchor_ms)
    return wanted


def _anchored(definition: Definition, now_ms: int) -> Definition:
    """An interval counts from when it was set, unless the client says from when."""
    return replace(definition, anchor_ms=now_ms) if _lacks_anchor(definition) else definition


async def _check(node: Node, definition: Definition, existing: Definition | None = None) -> None:
    """Raise what is wrong with its times or its blobs, or that its tenant has no room for another schedule."""
    node.schedules.preview(definition, after_ms=node.clock.wall_ms(), count=1)
    if definition.skip_days:
        node.upgrade.require(2, "skip_dates")
    try:
        await node.quotas.check_new_schedule(definition.tenant)
    except QuotaExceeded:
        if await node.schedules.read(definition.tenant, definition.name) is None:
            raise
    if existing is None or existing.spec != definition.spec:
        with inside("/job_template"):
            await blobs.check(node, definition.tenant, definition.spec)


# --- read, delete, pause --------------------------------------------------------------------------------------------------------


def name_of(request: Request) -> str:
    """Of the schedule that a path names, or the body of one that is to be made."""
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
    return NotFound(f"schedule {name} not found")


def _answer(node: Node, request: Request, status: int, record: ScheduleRecord, *headers: bytes) -> Response:
    return Response(
        status, encode(redaction.schedule(node, request, record)), headers=(*headers, responses.etag(record.definition.version))
    )


async def get(node: Node, request: Request) -> Response:
    name = name_of(request)
    record = await node.schedules.read(request.tenant, name)
    if record is None:
        raise missing(name)
    return _answer(node, request, 200, record)


async def list_schedules(node: Node, request: Request) -> Response:
    queue, prefix = jobs.name_in(request, "queue"), jobs.name_in(request, "prefix")
    limit = cursors.limit_of(request.query)
    recent = _recent_of(request)
    # No name holds a blank.
    seal = cursors.CursorCodec(node.settings.cluster.name, "schedules", f"{request.tenant} {queue} {prefix}")
    position = cursors.position_of(request.query, seal)
    records, after = await node.schedules.page(
        request.tenant, queue=queue, prefix=prefix, after=position.decode() if position else "", limit=limit, recent=recent
    )
    next_cursor = seal.cursor(after.encode() if after is not None else None)
    shown = []
    for record in records:
        shown.append(redaction.schedule(node, request, record))
        if recent:
            shown[-1].recent_runs = [
                responses.recent_run(run) for run in record.recent_runs if not run.job_id or request.may_name(run.queue)
            ]
        if len(shown) % _SHOWN_AT_ONCE == 0:
            await asyncio.sleep(0)
    return ok(SchedulePage(schedules=shown, next_cursor=next_cursor))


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
    return _answer(node, request, 200, await node.schedules.pause(request.tenant, name, paused, note=note, author=request.author))


async def preview(node: Node, request: Request) -> Response:
    model = strict_json.decode(SchedulePreview, request.body)
    name = ""
    if not isinstance(model.name, UnsetType):
        name = model.name
        check_name(name, "/name", "schedule")
    now_ms = node.clock.wall_ms()
    faults: list[Fault] = []
    after_ms = now_ms if isinstance(model.after, UnsetType) else _instant(model.after, "after", faults, latest_ms=limits.RUN_MS_MAX)
    if faults:
        raise refuse(faults)
    definition = _anchored(_definition(node, request, model, _empty(request.tenant, name)), now_ms)
    if not name and definition.cron:
        # What is hashed from a name is not to be shown as hashed from none.
        parse(definition.cron)
    count = given(model.count, limits.NEXT_RUNS)
    return ok(responses.preview(node.schedules.preview(definition, after_ms=after_ms, count=count)))


# --- runs -----------------------------------------------------------------------------------------------------------------------


async def start_run(node: Node, request: Request) -> Response:
    name = name_of(request)
    model = strict_json.decode(RunCreate, request.body)
    key = await unquoted_key(node, header_key(request), lambda quoted: job_exists(request, keyed_run_id(request.tenant, name, quoted)))
    faults: list[Fault] = []
    run_at_ms, delay_ms = job_spec.time_of(node, model.run_at, model.delay_s, faults)
    payload = job_spec.payload_of(node, model)
    credentials.check(node, request, model)
    if faults:
        raise refuse(faults)
    with inside("/data_interval"):
        interval = (-1, -1) if isinstance(model.data_interval, UnsetType) else _interval(model.data_interval)
    found = await node.schedules.read(request.tenant, name)
    if payload is not None and found:
        check_payload_allowed(decode_spec(found.definition.spec).target, payload)
        job_spec.check_queues(request, found.definition.queue, found.definition.spec)  # a flow's payload goes to its tasks
    if payload_ref := given(model.payload_ref, ""):
        await blobs.check_ref(node, request.tenant, payload_ref)
    await create_jobs.admit(node, request, [keyed_run_id(request.tenant, name, key) if key else None], _task_count(found))
    start = partial(
        node.schedules.start_run,
        request.tenant,
        name,
        run_at_ms=run_at_ms,
        delay_ms=delay_ms,
        payload=payload,
        payload_ref=payload_ref,
        key=key,
        actor=request.actor,
        interval=interval,
        traceparent=request.traceparent,
        minute_max=node.quotas.minute_max(request.tenant),
    )
    reply = await start(fingerprint=fingerprint(request.body) + lifetime_mark(node, key) if key else b"")
    if reply.refusal == IdempotencyKeyReused.code:
        reply = await start(fingerprint=format_0_fingerprint(request.body))
    if reply.refusal == QuotaExceeded.code:
        raise node.quotas.minute_is_full(request.tenant, reply.detail)
    if reply.refusal:
        raise refusal(reply)
    assert reply.state is not None
    response = await create_jobs.made_before(request, reply.state.job_id)
    if not reply.replayed:
        response.status, response.headers = 201, response.headers[:-1]
    return response


def _task_count(found: ScheduleRecord | None) -> int:
    """Return how many tasks each run of a schedule has. Limits count a flow as one job plus its tasks."""
    return 0 if found is None else len(task_queues(found.definition.spec))


def _interval(model: Interval) -> tuple[int, int]:
    faults: list[Fault] = []
    from_ms, to_ms = _instant(model.from_, "from", faults), _instant(model.to, "to", faults)
    if not faults and from_ms >= to_ms:
        detail = f"from {model.from_} must be before to {model.to}; from is inclusive and to is exclusive"
        faults += ({"pointer": "/from", "detail": detail}, {"pointer": "/to", "detail": detail})
    if faults:
        raise refuse(faults)
    return from_ms, to_ms


async def backfill(node: Node, request: Request) -> Response:
    name = name_of(request)
    model = strict_json.decode(BackfillRequest, request.body)
    from_ms, to_ms = _interval(model)
    run = partial(node.schedules.backfill, request.tenant, name, from_ms=from_ms, to_ms=to_ms)
    counts = await run(dry_run=True)
    if model.dry_run is not True:
        if counts.created:
            await node.quotas.admit(request.tenant, counts.created * (1 + _task_count(await node.schedules.read(request.tenant, name))))
        counts = await run(author=request.author)
    return ok(BackfillInfo(created=counts.created, skipped=counts.skipped, existing=counts.existing))


async def list_runs(node: Node, request: Request) -> Response:
    name = name_of(request)
    limit = cursors.limit_of(request.query)
    seal = cursors.CursorCodec(node.settings.cluster.name, "runs", f"{request.tenant} {name}")
    position = cursors.position_of(request.query, seal)
    while True:
        page = await node.schedules.runs(request.tenant, name, cursor=position, limit=limit)
        if page is None:
            raise missing(name)
        jobs = [redaction.job(node, request, record) for record in page.jobs if request.may_name(record.state.queue)]
        skipped = [responses.skipped(row) for row in page.skipped]
        response = ok(RunPage(jobs=jobs, skipped=skipped, next_cursor=seal.cursor(page.cursor)))
        # The page was bounded as msgpack, but is forwarded to another node as JSON, which can be several times larger.
        if len(response.body) <= ANSWER_BYTES_MAX or len(page.jobs) <= 1:
            return response
        limit = len(page.jobs) // 2


# --- time zones -----------------------------------------------------------------------------------------------------------------


async def reload_zones(node: Node, request: Request) -> Response:
    found = await node.zones.reload_everywhere()
    await node.audit.note(request.author, "", found.version)
    return ok(ZonesInfo(version=found.version, zones=list(found.zones), moved=found.moved))
