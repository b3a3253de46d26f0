"""Jobs: create, batch, read, change, cancel, list, run, redrive, discard."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable
from typing import Any, Final, NamedTuple, cast, get_args

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import astuple, replace

from wheelsched.api import answers, blobs, cursors, flows, history, privacy
from wheelsched.api.batches import BATCHES
from wheelsched.api.idempotency import checked_key, digest, fingerprint, header_key
from wheelsched.api.items import decode_envelope, in_turns, refused, results_json
from wheelsched.api.request import Request, Response, ok
from wheelsched.contract import bodies, shapes
from wheelsched.contract.bodies import encode
from wheelsched.contract.flows import FlowClear
from wheelsched.contract.names import StatusName
from wheelsched.contract.problem import Fault, invalid, refusal, refuse
from wheelsched.contract.shapes import Flexible, HttpTarget, JobCreate, given, ms_of
from wheelsched.contract.targets import store_target
from wheelsched.core import ids, instants, limits
from wheelsched.core.errors import (
    IdempotencyKeyReused,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    PayloadTooLarge,
    QuotaExceeded,
    RunAtTooFar,
    Unavailable,
    VersionMismatch,
    WheelschedError,
)
from wheelsched.core.surrogates import decode_with_halves
from wheelsched.leaders.pages import in_slices
from wheelsched.model.blobs import REF, cannot_be_named, named_by
from wheelsched.model.commands import Cancel, Clear, Create, CreateFlow, Discard, Redrive, Reply, RunNow, Update
from wheelsched.model.flows import TaskState, decode_graph, task_queues
from wheelsched.model.rows import AttemptRow, JobSpec, encode_spec
from wheelsched.model.states import Status, status_of
from wheelsched.node import Node
from wheelsched.work.views import JobFilter, JobPage, JobRecord

_PRIORITIES: Final = {"critical": 0, "default": 1, "bulk": 2}
_DAYS_MS: Final = limits.DELAY_S_MAX * 1000
# So many items are decoded before other connections get their turn: about a millisecond.
_ITEMS_AT_ONCE: Final = 100
_IF_MATCH: Final = re.compile(r'(W/)?"([^"]*)"')

_ONLY_JOB: Final = slice(len('{"results":[{"status":201,"job":'), -len("}]}"))  # of the answer to a batch of one
_BATCH_OPAQUE: Final = frozenset({"jobs"})
_decode_members: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class Spec(NamedTuple):
    """What most jobs of a queue share, and how an answer shows it: members `timing`, from `retry` to `labels`, and `target`."""

    window_ms: int
    row: bytes
    spec: JobSpec
    timing: bytes
    tail: bytes
    target: bytes


# A longer one is decoded item by item, other connections in between; a scan of this is about a millisecond.
_SCAN_BYTES_MAX: Final = 1024 * 1024
# Specs of jobs seen lately, by the bytes of the members they come from, so that each is decoded and encoded once.
_specs: dict[bytes, Spec] = {}
_SPECS_MAX: Final = 4_096


class Draft(msgspec.Struct, gc=False):
    """A create on its way to the log, and what its answer needs."""

    command: Create
    spec: Spec


# --- create ---------------------------------------------------------------------------------------------------------------------


async def create(node: Node, request: Request) -> Response:
    (draft,) = drafts = [await _lone_draft(node, request)]
    command = draft.command
    replies = await _propose(node, request, [command])
    if BATCHES is not None and type(command) is Create and (body := BATCHES.created_json(drafts, replies, None)) is not None:
        return Response(201, body[_ONLY_JOB], headers=(_location(ids.format_job_id(command.job_id)), answers.etag(1)))
    return await _created(node, request, draft, replies[0])


async def _lone_draft(node: Node, request: Request) -> Draft:
    """Read in one pass as an item of a batch is, where nothing about it is unusual."""
    body, order, item = request.body, request.front.orders.take(), None
    if BATCHES is not None and not request.traceparent:
        bodies.check_utf8(body)
        item = BATCHES.scan_job(body, node.settings.limits.payload_bytes, node.clock.wall_ms() + _DAYS_MS, _specs)
        if item is not None and len(item) == 6:
            return _new_draft(node, request, item, body, header_key(request), 0, order)
    model = bodies.decode(shapes.JobCreate, body)
    draft = _draft(node, request, model, body, header_key(request), spread_ms=0, order=order)
    await blobs.check(node, request.tenant, draft.spec.row)
    if item is not None and item[1]:
        _keep_spec(item[1], draft.spec)
    return draft


async def create_batch(node: Node, request: Request) -> Response:
    if "Idempotency-Key" in request.headers:
        raise InvalidRequest("the header Idempotency-Key does not apply to a batch; give each job its own idempotency_key")
    bodies.check_utf8(request.body)
    drafts = await _scanned(node, request) or await _decoded(node, request)
    good = [draft.command for draft in drafts if type(draft) is Draft]
    if CreateFlow in map(type, good):
        return await _batch_with_flows(node, request, drafts, good)
    replied = await _propose(node, request, good) if good else []
    if BATCHES is not None and len(replied) == len(drafts) and (body := BATCHES.created_json(drafts, replied, None)) is not None:
        return Response(200, body)
    given = iter(replied)
    replies: list[Reply | None] = []
    results: list[bytes | None] = []
    for index, draft in enumerate(drafts):
        reply = next(given) if type(draft) is Draft else None
        replies.append(reply)
        is_new = reply is not None and not reply.refusal and not reply.replayed
        if BATCHES is not None and is_new and type(draft) is Draft and draft.command.payload:
            results.append(None)  # written with its likes below
            continue
        if index % _ITEMS_AT_ONCE == _ITEMS_AT_ONCE - 1:
            await asyncio.sleep(0)
        results.append(encode(await _result(node, request, draft, reply)))
    return Response(200, results_json(results) if BATCHES is None else BATCHES.created_json(drafts, replies, results))


async def _propose(node: Node, request: Request, creates: list[Create], *, in_turns: bool = False) -> list[Reply]:
    await admit(node, request, [create.job_id if create.fingerprint else None for create in creates])
    creates = node.quotas.with_minute_max(request.tenant, creates)
    return await (flows.propose_in_turns(node, creates) if in_turns else node.propose_many(creates))


async def _batch_with_flows(node: Node, request: Request, drafts: list[Draft | WheelschedError], creates: list[Create]) -> Response:
    replies = iter(await _propose(node, request, creates, in_turns=True))
    results = []
    for draft in drafts:
        results.append(encode(await _result(node, request, draft, next(replies) if type(draft) is Draft else None)))
        await asyncio.sleep(0)
    return Response(200, results_json(results))


async def admit(node: Node, request: Request, keyed_ids: list[bytes | None]) -> None:
    """Let new jobs in, or raise `QuotaExceeded`. What their keys made before is answered whatever the limits say. `keyed_ids`: of each
    job, None without a key."""
    try:
        await node.quotas.admit(request.tenant, len(keyed_ids))
    except QuotaExceeded:
        if None in keyed_ids:
            raise
        for job_id in keyed_ids:
            assert job_id is not None
            try:
                await request.front.ask(request, "GET", f"/v1/jobs/{ids.format_job_id(job_id)}")
            except NotFound:
                break
        else:
            return
        raise


async def _scanned(node: Node, request: Request) -> list[Draft | WheelschedError] | None:
    """The items of a body in which nothing is unusual but single items; None for another body."""
    if BATCHES is None or len(request.body) > _SCAN_BYTES_MAX or request.caller.queues is not None:
        return None
    now_ms = node.clock.wall_ms()
    scanned = BATCHES.scan_jobs(request.body, node.settings.limits.payload_bytes, now_ms + _DAYS_MS, _specs)
    if scanned is None:
        return None
    items: list[Any] = scanned[0]
    spread_ms = scanned[1]
    if request.traceparent:
        _trace(items, request.traceparent)
    order = request.front.orders.take(len(items))
    odd = [(place, item) for place, item in enumerate(items) if len(item) == 2]
    for count, (place, (body, key)) in enumerate(odd):
        if count % _ITEMS_AT_ONCE == _ITEMS_AT_ONCE - 1:
            await asyncio.sleep(0)
        draft = items[place] = _item_draft(node, request, body, spread_ms, order + place)
        if b'"tasks"' in body:
            await asyncio.sleep(0)  # as much work as many jobs
        elif key and isinstance(draft, Draft) and not request.traceparent:
            _keep_spec(key, draft.spec)
    await _check_blobs(node, request, items, [place for place, _ in odd])
    new_ids = ids.new_job_ids(sum(type(item) is tuple and len(item) == 6 for item in items), now_ms, node.rng)
    BATCHES.draft_many(items, new_ids, request.tenant, spread_ms, order, Create, Draft, ids.keyed_job_id, digest)
    return items


def _keep_spec(members: bytes, spec: Spec) -> None:
    if len(_specs) >= _SPECS_MAX:
        _specs.clear()
        _specs[b""] = _PLAIN
    _specs[members] = spec


def _trace(items: list[Any], traceparent: str) -> None:
    """Give every job that was read its request's trace."""
    traced: dict[bytes, Spec] = {}
    for place, item in enumerate(items):
        if len(item) != 2:
            spec = item[5]
            if spec.row not in traced:
                traced[spec.row] = _shown(replace(spec.spec, traceparent=traceparent))
            items[place] = (*item[:5], traced[spec.row], *item[6:])


async def _decoded(node: Node, request: Request) -> list[Draft | WheelschedError]:
    """The items of any body, decoded one by one."""
    batch = await decode_envelope(shapes.JobBatch, request.body, _BATCH_OPAQUE)
    shapes.check_item_count(batch.jobs, "jobs")
    spread_ms = ms_of(batch.spread_s, 0)
    drafts: list[Draft | WheelschedError] = []
    async for _, body in in_turns(batch.jobs, _ITEMS_AT_ONCE):
        drafts.append(_item_draft(node, request, body, spread_ms, request.front.orders.take()))
        if b'"tasks"' in body:
            await asyncio.sleep(0)
    await _check_blobs(node, request, drafts, range(len(drafts)))
    return drafts


async def _check_blobs(node: Node, request: Request, items: list[Draft | WheelschedError], places: Iterable[int]) -> None:
    """Refuse those of these items that name a blob which is not there."""
    specs = {place: item.spec.row for place in places if isinstance(item := items[place], Draft) and named_by(item.spec.row)}
    if specs:
        refusals = await blobs.refusals(node, request.tenant, list(specs.values()))
        for place, spec in specs.items():
            items[place] = refusals.get(spec, items[place])


def _item_draft(node: Node, request: Request, body: bytes, spread_ms: int, order: int) -> Draft | WheelschedError:
    if len(body) > limits.REQUEST_BYTES_MAX:
        # As where it is sent alone: nothing of it is looked at.
        return PayloadTooLarge(f"the job has {len(body)} bytes, above {limits.REQUEST_BYTES_MAX}; store its payload elsewhere")
    # Too deep is a fault of the request, as it is with a body that the parser gave up on; all else is the item's own.
    bodies.check_depth(body, around=2)
    try:
        model = bodies.decode_part(shapes.BatchJob, body)
        key = (
            ""
            if isinstance(model.idempotency_key, UnsetType)
            else checked_key(model.idempotency_key, "/idempotency_key", "idempotency_key")
        )
        return _draft(node, request, model, body, key, spread_ms=spread_ms, order=order)
    except WheelschedError as error:
        return error


async def _result(node: Node, request: Request, draft: Draft | WheelschedError, reply: Reply | None) -> shapes.JobResult:
    """What became of an item: an error, or the job that was made, perhaps by its key before."""
    if isinstance(draft, WheelschedError):
        return refused(shapes.JobResult, draft, request.request_id)
    assert reply is not None
    try:
        response = await _created(node, request, draft, reply)
    except WheelschedError as error:
        request.front.refusals.note(error, request.request_id, "jobs_create_batch")
        return refused(shapes.JobResult, error, request.request_id)
    if draft.spec.spec.graph:
        members = decode_with_halves(_decode_members, response.body)
        response.body = encode({name: value for name, value in members.items() if name != "tasks"})
    return shapes.JobResult(status=response.status, job=cast(Any, msgspec.Raw(response.body)))


def _draft(node: Node, request: Request, model: JobCreate, body: bytes, key: str, *, spread_ms: int, order: int) -> Draft:
    """The command of one job, everything checked that can be without its group."""
    faults: list[Fault] = []
    priority, payload, spec = content_of(node, model, request.traceparent, faults)
    run_at_ms, delay_ms = time_of(node, model.run_at, model.delay_s, faults)
    if faults:
        raise refuse(faults)
    return _new_draft(node, request, (model.queue, priority, run_at_ms, delay_ms, payload, spec), body, key, spread_ms, order)


def _new_draft(
    node: Node, request: Request, item: tuple[str, int, int, int, bytes, Spec], body: bytes, key: str, spread_ms: int, order: int
) -> Draft:
    queue, priority, run_at_ms, delay_ms, payload, spec = item
    check_queues(request, queue, spec.row)
    tenant = request.tenant
    job_id = ids.keyed_job_id(tenant, key) if key else node.new_job_id()
    command = Create(
        job_id, tenant, queue, priority, run_at_ms, delay_ms, spec.window_ms, spread_ms, spec.row, payload,
        fingerprint(body) if key else b"", order,
    )  # fmt: skip
    if spec.spec.graph:
        command = replace(CreateFlow(*astuple(command)), width=decode_graph(spec.spec.graph).width)
    return Draft(command, spec)


def check_queues(request: Request, queue: str, spec: bytes) -> None:
    """Raise unless the caller may name a job's queue, and those of its tasks."""
    if request.caller.queues is not None:
        for name in (queue, *task_queues(spec)):
            request.check_queue(name)


def content_of(node: Node, model: shapes.JobTemplate, traceparent: str, faults: list[Fault]) -> tuple[int, bytes, Spec]:
    """(priority, payload, spec): what a job is, apart from its time."""
    shapes.check_name(model.queue, "/queue", "queue")
    priority, payload, spec = _content(node, model, traceparent, faults)
    if not isinstance(model.tasks, UnsetType):
        faults += flows.misplaced(model)
        spec = _shown(replace(spec.spec, graph=_graph(node, bytes(model.tasks))))
    return priority, payload, spec


def _graph(node: Node, tasks: bytes) -> bytes:
    if len(tasks) > limits.FLOW_BYTES_MAX:
        raise too_large("tasks", len(tasks), limits.FLOW_BYTES_MAX)

    def read_content(task: shapes.JobContent, faults: list[Fault]) -> tuple[int, bytes, bytes]:
        priority, payload, spec = _content(node, task, "", faults)
        return priority, payload, spec.row

    return flows.graph_of(tasks, read_content)


def _content(node: Node, model: shapes.JobContent, traceparent: str, faults: list[Fault]) -> tuple[int, bytes, Spec]:
    window_ms = instants.to_ms(model.timing.window_s) if isinstance(model.timing, Flexible) else 0
    payload = payload_of(node, model)
    priority = _PRIORITIES[given(model.priority, "default")]
    return priority, b"null" if payload is None else payload, _spec(model, window_ms, traceparent, faults)


def time_of(node: Node, run_at: str | UnsetType, delay_s: float | UnsetType, faults: list[Fault]) -> tuple[int, int]:
    """(run_at ms or -1, delay ms or 0)."""
    if isinstance(run_at, UnsetType):
        if isinstance(delay_s, UnsetType):
            return -1, 0
        if delay_s > limits.DELAY_S_MAX:
            raise _too_far(
                "/delay_s", f"delay_s {delay_s!r} is above {limits.DELAY_S_MAX} (366 days); use a schedule, or create the job later"
            )
        return -1, instants.to_ms(delay_s)
    if not isinstance(delay_s, UnsetType):
        detail = "run_at and delay_s are both given; send one of them"
        faults += ({"pointer": "/run_at", "detail": detail}, {"pointer": "/delay_s", "detail": detail})
        return -1, 0
    try:
        run_at_ms = instants.parse_instant(run_at)
    except ValueError as error:
        faults.append({"pointer": "/run_at", "detail": f"run_at {bodies.shown(run_at)} {error}"})
        return -1, 0
    if run_at_ms > node.clock.wall_ms() + _DAYS_MS:
        raise _too_far("/run_at", f"run_at {run_at} is more than 366 days ahead; use a schedule, or create the job later")
    return run_at_ms, 0


def _too_far(pointer: str, detail: str) -> RunAtTooFar:
    return RunAtTooFar(detail, errors=({"pointer": pointer, "detail": detail},))


def payload_of(node: Node, model: shapes.JobContent | shapes.JobPatch | shapes.RunCreate) -> bytes | None:
    """Empty where the body has a `payload_ref` instead, None where it has neither."""
    if not isinstance(model.payload_ref, UnsetType):
        if not isinstance(model.payload, UnsetType):
            raise invalid("/payload_ref", "payload and payload_ref are both given; send one of them")
        if REF.fullmatch(model.payload_ref) is None:
            raise invalid("/payload_ref", cannot_be_named(bodies.shown(model.payload_ref)[1:-1]))
        return b""
    if isinstance(model.payload, UnsetType):
        return None
    payload = bytes(model.payload)
    most = node.settings.limits.payload_bytes
    if len(payload) > most:
        raise too_large("payload", len(payload), most)
    return payload


def too_large(field: str, size: int, most: int) -> PayloadTooLarge:
    way_out = "upload it with POST /v1/blobs and send payload_ref" if field == "payload" else "store it elsewhere and send a reference"
    detail = f"{field} has {size} bytes, above {most}; {way_out}"
    return PayloadTooLarge(detail, errors=({"pointer": "/" + field, "detail": detail},))


def _shown(spec: JobSpec) -> Spec:
    """A spec with its row and its words in an answer."""
    return Spec(spec.window_ms, encode_spec(spec), spec, *answers.spec_words(spec))


_DEFAULTS: Final = JobSpec()
_PLAIN: Final = _specs.setdefault(b"", _shown(_DEFAULTS))


def _spec(model: shapes.JobContent, window_ms: int, traceparent: str, faults: list[Fault]) -> Spec:
    if (
        model.retry is UNSET
        and model.timeout_s is UNSET
        and model.start_deadline_s is UNSET
        and model.labels is UNSET
        and model.payload_ref is UNSET
        and not isinstance(model.target, HttpTarget)
        and not window_ms
        and not traceparent
    ):
        return _PLAIN
    payload_ref = given(model.payload_ref, "")
    return _shown(replace(_DEFAULTS, payload_ref=payload_ref, window_ms=window_ms, traceparent=traceparent, **_asked(model, faults)))


def _asked(model: shapes.JobContent | shapes.JobPatch, faults: list[Fault]) -> dict[str, Any]:
    """Members of `JobSpec` that a body gives, its window apart."""
    retry = given(model.retry, shapes.Retry())
    labels = given(model.labels, None)
    if labels:
        shapes.check_labels(labels, faults)
    timeout_s, target = model.timeout_s, None
    if isinstance(model, shapes.JobContent) and isinstance(model.target, HttpTarget):
        target, timeout_s = store_target(model.target, timeout_s, faults)
    members = {
        "max_attempts": given(retry.max_attempts, None),
        "initial_backoff_ms": ms_of(retry.initial_backoff_s, None),
        "max_backoff_ms": ms_of(retry.max_backoff_s, None),
        "timeout_ms": ms_of(timeout_s, None),
        "start_deadline_ms": ms_of(model.start_deadline_s, None) if isinstance(model, shapes.JobContent) else None,
        "labels": labels,
        "target": target,
    }
    return {name: value for name, value in members.items() if value is not None}


async def _created(node: Node, request: Request, draft: Draft, reply: Reply) -> Response:
    """The job: 201, or 200 where its key made it before. Raises what refused it."""
    if reply.refusal == QuotaExceeded.code:
        raise node.quotas.minute_is_full(request.tenant, reply.detail)
    if reply.refusal:
        raise refusal(reply)
    state = reply.state
    assert state is not None
    if reply.replayed:
        return await made_before(request, state.job_id)
    # Due at its acceptance: the Fire that follows in the same entry makes it QUEUED before this answer leaves.
    now_ms, spec = state.created_at_ms, draft.spec.spec
    job = answers.job_of(state, answers.STATUS_NAMES[status_of(state, now_ms)], spec, draft.command.payload)
    if spec.graph:
        job.tasks = answers.tasks(spec, [TaskState(status_of(task, now_ms), task.job_id) if task else TaskState() for task in reply.states])
    return Response(201, encode(job), headers=(_location(job.job_id), answers.etag(job.version)))


async def made_before(request: Request, job_id: bytes) -> Response:
    """The job that an Idempotency-Key made, as it is now."""
    name = ids.format_job_id(job_id)
    try:
        response: Response = await request.front.ask(request, "GET", f"/v1/jobs/{name}")
    except NotFound:
        # It was purged or discarded between the reply and the read; its key is free or refused from now on.
        raise IdempotencyKeyReused(f"{name}, made with this Idempotency-Key, is gone; use another key") from None
    response.headers = (_location(name), *response.headers, b"Idempotent-Replayed: true\r\n")
    return response


def _location(name: str) -> bytes:
    return b"Location: /v1/jobs/%b\r\n" % name.encode()


# --- read -----------------------------------------------------------------------------------------------------------------------


def job_id_of(request: Request) -> bytes:
    job_id = ids.parse_job_id(request.name)
    if job_id is None:
        raise NotFound(f"no job {bodies.shown(request.name)[1:-1]}")
    return job_id


async def record_of(node: Node, request: Request, job_id: bytes) -> JobRecord:
    record = await node.jobs.read(request.tenant, job_id)
    if record is None:
        raise NotFound(f"no job {ids.format_job_id(job_id)}")
    return record


async def _record_after(node: Node, request: Request, job_id: bytes) -> JobRecord:
    """The same of a job that was just changed: whoever does not hear of that is not to take it for refused."""
    try:
        return await record_of(node, request, job_id)
    except Unavailable as error:
        raise OutcomeUnknown(f"{ids.format_job_id(job_id)} was changed, and cannot be read at the moment: {error.detail}") from error


async def get(node: Node, request: Request) -> Response:
    return _answer(node, request, 200, await record_of(node, request, job_id_of(request)))


def _answer(node: Node, request: Request, status: int, record: JobRecord) -> Response:
    return Response(status, encode(privacy.job(node, request, record)), headers=(answers.etag(record.state.version),))


async def attempts(node: Node, request: Request) -> Response:
    record, rows = await _history(node, request)
    shown = history.attempts(record, rows)
    if privacy.hides(node, request, record.state.queue):
        for attempt in shown.attempts:
            attempt.error = msgspec.Raw(b"null")
    return ok(shown)


async def events(node: Node, request: Request) -> Response:
    return ok(history.events(*await _history(node, request)))


async def _history(node: Node, request: Request) -> tuple[JobRecord, list[tuple[int, AttemptRow]]]:
    job_id = job_id_of(request)
    found = await node.jobs.attempts(request.tenant, job_id)
    if found is None:
        raise NotFound(f"no job {ids.format_job_id(job_id)}")
    return found


async def list_jobs(node: Node, request: Request) -> Response:
    query = request.query
    wanted = _filter(request)
    limit = cursors.limit_of(query)
    seal = cursors.Seal(node.settings.cluster.name, "jobs", wanted)
    position = cursors.position_of(query, seal)
    found = await node.jobs.page(wanted, cursor=position, limit=limit)
    return await page_of(node, request, found, seal, is_basic=wanted.is_basic)


async def page_of(node: Node, request: Request, page: JobPage, seal: cursors.Seal, *, is_basic: bool = False) -> Response:
    shown = [privacy.job(node, request, job, is_basic=is_basic) async for some in in_slices(page.jobs, _ITEMS_AT_ONCE) for job in some]
    return ok(shapes.JobPage(jobs=shown, next_cursor=seal.cursor(page.cursor)))


def _filter(request: Request) -> JobFilter:
    query = request.query
    statuses = []
    for text in query.get("status", ()):
        status = Status.__members__.get(text)
        if status is None or status is Status.DISCARDED:
            raise invalid("?status", f"status {bodies.shown(text)} is none; it is one of {', '.join(get_args(StatusName))}")
        statuses.append(status)
    labels = []
    for text in query.get("label", ()):
        key, colon, value = text.partition(":")
        if not colon or not key:
            raise invalid("?label", f"label {bodies.shown(text)} is no pair; write it name:value")
        labels.append((key, value))
    from_ms, to_ms = bound_of(query, "from", 0), bound_of(query, "to", 2**62)
    return JobFilter(
        request.tenant, name_in(request, "queue"), frozenset(statuses), tuple(labels), from_ms, to_ms, name_in(request, "schedule"),
        descending=choice_in(request, "order", "asc", "desc") == "desc", is_basic=choice_in(request, "view", "full", "basic") == "basic",
    )  # fmt: skip


def name_in(request: Request, parameter: str) -> str:
    """A name, or the beginning of one, that the query gives; empty where it gives none."""
    if parameter not in request.query:
        return ""
    (name,) = request.query[parameter]
    shapes.check_name(name, f"?{parameter}", parameter)
    return name


def choice_in(request: Request, parameter: str, *choices: str) -> str:
    """Which of these the query gives; the first where it gives none."""
    (text,) = request.query.get(parameter, choices[:1])
    if text not in choices:
        raise invalid(f"?{parameter}", f"{parameter} {bodies.shown(text)} is none; it is {' or '.join(choices)}")
    return text


def bound_of(query: dict[str, list[str]], name: str, default: int) -> int:
    if name not in query:
        return default
    text = query[name][0]
    try:
        return instants.parse_instant(text)
    except ValueError as error:
        hint = " (a + in a query is written %2B)" if " " in text else ""
        raise invalid(f"?{name}", f"{name} {bodies.shown(text)} {error}{hint}") from None


# --- change ---------------------------------------------------------------------------------------------------------------------


async def patch(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    model = bodies.decode(shapes.JobPatch, request.body)
    command = _update(node, request, job_id, model)
    if (faults := flows.misplaced(model)) and (await record_of(node, request, job_id)).tasks:
        raise refuse(faults)
    if command.payload is not None and request.caller.queues is not None:
        record = await record_of(node, request, job_id)
        check_queues(request, record.state.queue, encode_spec(record.spec))  # a flow's payload goes to its tasks
    if command.payload_ref:
        await blobs.check_ref(node, request.tenant, command.payload_ref)
    command = replace(command, if_version=await _matching(node, request, job_id))
    return await _changed(node, request, job_id, await node.schedules.change_job(command))


def _update(node: Node, request: Request, job_id: bytes, model: shapes.JobPatch) -> Update:
    faults: list[Fault] = []
    run_at, delay_ms = time_of(node, model.run_at, model.delay_s, faults)
    window_ms = -1
    if not isinstance(model.timing, UnsetType):
        window_ms = instants.to_ms(model.timing.window_s) if isinstance(model.timing, Flexible) else 0
    changes = _asked(model, faults)
    payload = payload_of(node, model)
    if faults:
        raise refuse(faults)
    return Update(
        job_id,
        request.tenant,
        run_at,
        -1 if isinstance(model.delay_s, UnsetType) else delay_ms,
        -1 if isinstance(model.priority, UnsetType) else _PRIORITIES[model.priority],
        window_ms,
        changes,
        payload,
        0,
        request.actor,
        number=request.number,
        payload_ref=given(model.payload_ref, ""),
    )


def if_match(request: Request) -> list[int] | None:
    """Versions that `If-Match` allows (RFC 9110, 13.1.1); None: any. A weak tag never matches, nor does one that is not ours."""
    text = request.headers.get("If-Match")
    if text is None or text.strip() == "*":
        return None
    rest = _IF_MATCH.sub("", text).replace(",", "").strip()
    tags = _IF_MATCH.findall(text)
    if rest or not tags:
        raise InvalidRequest(f'If-Match {bodies.shown(text)} is no list of entity tags; write it "v3", as ETag gave it')
    return [int(tag[1:]) for weak, tag in tags if not weak and tag[:1] == "v" and tag[1:].isascii() and tag[1:].isdigit() and len(tag) < 12]


async def _matching(node: Node, request: Request, job_id: bytes) -> int:
    """The version that `If-Match` demands of the job, 0: any. One alone is left to the log to compare; of several, the one it has now."""
    versions = if_match(request)
    if versions is None:
        return 0
    if len(versions) == 1 and versions[0] > 0:
        return versions[0]
    record = await record_of(node, request, job_id)
    if record.state.version in versions:
        return record.state.version
    raise VersionMismatch(
        f"{ids.format_job_id(job_id)} is at version {record.state.version}, not {request.headers['If-Match']}; read it again"
    )


async def delete(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    version = await _matching(node, request, job_id)
    reply = await node.schedules.change_job(Cancel(job_id, request.tenant, request.actor, if_version=version))
    if reply.refusal:
        raise refusal(reply)
    record = await _record_after(node, request, job_id)
    assert reply.state is not None
    return _answer(node, request, 202 if status_of(reply.state, 0) is Status.CANCEL_REQUESTED else 200, record)


async def run(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    command = RunNow(job_id, request.tenant, request.actor, number=request.number)
    return await _changed(node, request, job_id, await node.schedules.change_job(command))


async def redrive(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    command = Redrive(job_id, request.tenant, 0, request.author, number=request.number)
    return await _changed(node, request, job_id, await node.propose(command))


async def clear(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    model = bodies.decode(FlowClear, request.body)
    graph = (await record_of(node, request, job_id)).spec.graph
    if not graph:
        raise InvalidRequest(f"{request.name} has no tasks to clear; :redrive runs a DEAD job again")
    for index, name in enumerate(model.tasks or ()):
        if name not in decode_graph(graph).places:
            raise invalid(f"/tasks/{index}", f"{request.name} has no task {bodies.shown(name)}; GET shows those it has")
    command = Clear(job_id, request.tenant, given(model.tasks, None), given(model.following, True), request.author, request.number)
    return await _changed(node, request, job_id, await node.propose(command))


async def _changed(node: Node, request: Request, job_id: bytes, reply: Reply) -> Response:
    if reply.refusal:
        raise refusal(reply)
    return _answer(node, request, 200, await _record_after(node, request, job_id))


async def discard(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    reply = await node.propose(Discard(job_id, request.tenant, request.author))
    if reply.refusal:
        raise refusal(reply)
    return ok(shapes.Discarded(discarded=1))
