"""New jobs, one or a batch: from a body to drafts, through the log, and back as an answer."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import compress
from operator import attrgetter, itemgetter
from typing import Any, Final, cast

import msgspec
from msgspec import UnsetType
from msgspec.structs import astuple, replace

from wheelsched.api.codec import credentials, flows, job_keys, responses
from wheelsched.api.codec.batch_items import decode_envelope, in_turns, refused, results_json
from wheelsched.api.codec.fast_path import BATCHES
from wheelsched.api.codec.idempotency import checked_key, digest_for_keys, fingerprint, header_key, job_exists, lifetime_mark, unquoted_key
from wheelsched.api.codec.job_spec import DELAY_MS_MAX, PLAIN, ParsedSpec, check_queues, content_of, shown, time_of, with_default_retry
from wheelsched.api.context.outcomes import after_change
from wheelsched.api.context.request import Request, Response
from wheelsched.api.handlers import blobs, earlier
from wheelsched.core import ids, limits
from wheelsched.core.errors import (
    IdempotencyKeyReused,
    InvalidRequest,
    NotFound,
    PayloadTooLarge,
    QuotaExceeded,
    Unavailable,
    WheelschedError,
)
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_item_count, ms_of
from wheelsched.core.schemas.callbacks import has_body
from wheelsched.core.schemas.jobs import BatchJob, JobBatch, JobCreate, JobResult
from wheelsched.core.schemas.problem import Fault, refusal, refuse
from wheelsched.core.schemas.strict_json import encode
from wheelsched.core.surrogates import decode_with_halves
from wheelsched.model.blobs import named_by
from wheelsched.model.commands import Create, CreateFlow, CreateWithKey, Reply
from wheelsched.model.flows import TaskState, decode_graph, task_queues
from wheelsched.model.job_keys import OnConflict
from wheelsched.model.states import status_of
from wheelsched.node import Node

# So many items are decoded before other connections get their turn: about a millisecond.
_ITEMS_AT_ONCE: Final = 100
_ONLY_JOB: Final = slice(len('{"results":[{"status":201,"job":'), -len("}]}"))  # of the answer to a batch of one
_ARE_PLAIN: Final = frozenset({Create})
_BATCH_OPAQUE: Final = frozenset({"jobs"})
_queue_of: Final = attrgetter("queue")
_decode_members: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


# A longer one is decoded item by item, other connections in between; a scan of this is about a millisecond.
_SCAN_BYTES_MAX: Final = 1024 * 1024
# Specs of jobs seen lately, by the bytes of the members they come from, so that each is decoded and encoded once.
_specs: dict[bytes, ParsedSpec] = {b"": PLAIN}
_SPECS_MAX: Final = 4_096
# A scanned item with an idempotency key has eight fields. These run in C, so they add no instructions per job.
_has_key, _key_of_item = (8).__eq__, itemgetter(6)


class PendingCreate(msgspec.Struct, gc=False):
    """A create on its way to the log, and what its answer needs."""

    command: Create
    spec: ParsedSpec


async def create(node: Node, request: Request) -> Response:
    (draft,) = drafts = [await _lone_draft(node, request)]
    if node.queues.settings(request.tenant, draft.command.queue).retry is not None:
        _apply_default_retries(node, request.tenant, drafts, [draft.command])
    command = draft.command
    replies = await _propose(node, request, [command])
    if BATCHES is not None and type(command) is Create and (body := BATCHES.created_json(drafts, replies, None)) is not None:
        return Response(201, body[_ONLY_JOB], headers=(_location(ids.format_job_id(command.job_id)), responses.etag(1)))
    return await _created(node, request, draft, replies[0])


async def _lone_draft(node: Node, request: Request) -> PendingCreate:
    """Read in one pass as an item of a batch is, where nothing about it is unusual."""
    body, order, item, key = request.body, request.front.orders.take(), None, header_key(request)
    if key.startswith('"'):
        key = await unquoted_key(node, key, lambda quoted: job_exists(request, ids.keyed_job_id(request.tenant, quoted)))
    if BATCHES is not None and not request.traceparent and not credentials.needs_check(node, request):
        strict_json.check_utf8(body)
        item = BATCHES.scan_job(body, node.settings.limits.payload_bytes, node.clock.wall_ms() + DELAY_MS_MAX, _specs)
        if item is not None and len(item) == 6:
            return _new_draft(node, request, item, body, key, 0, order)
    model = strict_json.decode(JobCreate, body)
    draft = _draft(node, request, model, body, key, spread_ms=0, order=order)
    await blobs.check(node, request.tenant, draft.spec.row)
    if item is not None and item[1]:
        _keep_spec(item[1], draft.spec)
    return draft


async def create_batch(node: Node, request: Request) -> Response:
    if "Idempotency-Key" in request.headers:
        raise InvalidRequest("the Idempotency-Key header does not apply to a batch; give each job its own idempotency_key")
    strict_json.check_utf8(request.body)
    drafts = await _scanned(node, request) or await _decoded(node, request)
    good = [draft.command for draft in drafts if type(draft) is PendingCreate]
    if _apply_default_retries(node, request.tenant, drafts, good):
        good = [draft.command for draft in drafts if type(draft) is PendingCreate]
    if not _ARE_PLAIN.issuperset(map(type, good)):
        return await _batch_in_turns(node, request, drafts, good)
    replied = await _propose(node, request, good) if good else []
    if BATCHES is not None and len(replied) == len(drafts) and (body := BATCHES.created_json(drafts, replied, None)) is not None:
        return Response(200, body)
    given = iter(replied)
    replies: list[Reply | None] = []
    results: list[bytes | None] = []
    for index, draft in enumerate(drafts):
        reply = next(given) if type(draft) is PendingCreate else None
        replies.append(reply)
        is_new = reply is not None and not reply.refusal and not reply.replayed
        if BATCHES is not None and is_new and type(draft) is PendingCreate and draft.command.payload:
            results.append(None)  # written with its likes below
            continue
        if index % _ITEMS_AT_ONCE == _ITEMS_AT_ONCE - 1:
            await asyncio.sleep(0)
        results.append(encode(await _result(node, request, draft, reply)))
    return Response(200, results_json(results) if BATCHES is None else BATCHES.created_json(drafts, replies, results))


def _apply_default_retries(node: Node, tenant: str, drafts: Iterable[PendingCreate | WheelschedError], commands: list[Create]) -> bool:
    """Give each draft that names no retry policy the default of its queue. Return False if none of the queues has one.

    This comes after decoding, because decoded specs are cached and shared by all queues.
    """
    defaults = {queue: node.queues.settings(tenant, queue).retry for queue in set(map(_queue_of, commands))}
    if not any(defaults.values()):
        return False
    changed: dict[tuple[str, bytes], ParsedSpec] = {}
    for draft in drafts:
        if isinstance(draft, PendingCreate) and not draft.spec.names_retry:
            queue, row = key = draft.command.queue, draft.spec.row
            if key not in changed:
                changed[key] = with_default_retry(draft.spec, defaults[queue])
            if changed[key].row != row:
                draft.spec, draft.command = changed[key], replace(draft.command, spec=changed[key].row)
    return True


async def _propose(node: Node, request: Request, creates: list[Create], *, in_turns: bool = False) -> list[Reply]:
    task_count = sum([len(task_queues(create.spec)) for create in creates]) if not _ARE_PLAIN.issuperset(map(type, creates)) else 0
    await admit(node, request, [create.job_id if create.fingerprint else None for create in creates], task_count)
    creates = node.quotas.with_minute_max(request.tenant, creates)
    replies = await (flows.propose_in_turns(node, creates) if in_turns else node.propose_many(creates))
    return await earlier.replay_creates(request.body, creates, replies, node.propose_many) if earlier.has_reused_key(replies) else replies


async def _batch_in_turns(node: Node, request: Request, drafts: list[PendingCreate | WheelschedError], creates: list[Create]) -> Response:
    replies = iter(await _propose(node, request, creates, in_turns=True))
    results = []
    for draft in drafts:
        results.append(encode(await _result(node, request, draft, next(replies) if type(draft) is PendingCreate else None)))
        await asyncio.sleep(0)
    return Response(200, results_json(results))


async def admit(node: Node, request: Request, keyed_ids: list[bytes | None], task_count: int = 0) -> None:
    """Let new jobs in, or raise `QuotaExceeded`. What their keys made before is answered whatever the limits say. `keyed_ids`: of each
    job, None without a key; `task_count`: of the flows among them, each of which will be a job."""
    try:
        await node.quotas.admit(request.tenant, len(keyed_ids) + task_count)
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


async def _scanned(node: Node, request: Request) -> list[PendingCreate | WheelschedError] | None:
    """The items of a body in which nothing is unusual but single items; None for another body."""
    if (
        BATCHES is None
        or len(request.body) > _SCAN_BYTES_MAX
        or request.caller.queues is not None
        or credentials.needs_check(node, request)
    ):
        return None
    now_ms = node.clock.wall_ms()
    scanned = BATCHES.scan_jobs(request.body, node.settings.limits.payload_bytes, now_ms + DELAY_MS_MAX, _specs)
    if scanned is None:
        return None
    items: list[Any] = scanned[0]
    spread_ms = scanned[1]
    if request.traceparent:
        _trace(items, request.traceparent)
    order = request.front.orders.take(len(items))
    sizes = [*map(len, items)]
    odd = [(place, item) for place, item in enumerate(items) if len(item) == 2] if 2 in sizes else []
    for count, (place, (body, key)) in enumerate(odd):
        if count % _ITEMS_AT_ONCE == _ITEMS_AT_ONCE - 1:
            await asyncio.sleep(0)
        draft = items[place] = _item_draft(node, request, body, spread_ms, order + place)
        if b'"tasks"' in body:
            await asyncio.sleep(0)  # as much work as many jobs
        elif key and isinstance(draft, PendingCreate) and not request.traceparent:
            _keep_spec(key, draft.spec)
    await _check_blobs(node, request, items, [place for place, _ in odd])
    new_ids = node.new_job_ids(request.tenant, sizes.count(6))
    marked_digest = digest_for_keys(node, map(_key_of_item, compress(items, map(_has_key, sizes))))
    BATCHES.draft_many(items, new_ids, request.tenant, spread_ms, order, Create, PendingCreate, ids.keyed_job_id, marked_digest)
    return items


def _keep_spec(members: bytes, spec: ParsedSpec) -> None:
    if has_body(spec.spec.target):
        return  # the compiled path would not reject a payload beside it
    if len(_specs) >= _SPECS_MAX:
        _specs.clear()
        _specs[b""] = PLAIN
    _specs[members] = spec


def _trace(items: list[Any], traceparent: str) -> None:
    """Give every job that was read its request's trace."""
    traced: dict[tuple[bytes, bool], ParsedSpec] = {}
    for place, item in enumerate(items):
        if len(item) != 2:
            spec = item[5]
            if (key := (spec.row, spec.names_retry)) not in traced:
                traced[key] = shown(replace(spec.spec, traceparent=traceparent))._replace(names_retry=spec.names_retry)
            items[place] = (*item[:5], traced[key], *item[6:])


async def _decoded(node: Node, request: Request) -> list[PendingCreate | WheelschedError]:
    """The items of any body, decoded one by one."""
    batch = await decode_envelope(JobBatch, request.body, _BATCH_OPAQUE)
    check_item_count(batch.jobs, "jobs")
    spread_ms = ms_of(batch.spread_s, 0)
    drafts: list[PendingCreate | WheelschedError] = []
    async for _, body in in_turns(batch.jobs, _ITEMS_AT_ONCE):
        drafts.append(_item_draft(node, request, body, spread_ms, request.front.orders.take()))
        if b'"tasks"' in body:
            await asyncio.sleep(0)
    await _check_blobs(node, request, drafts, range(len(drafts)))
    return drafts


async def _check_blobs(node: Node, request: Request, items: list[PendingCreate | WheelschedError], places: Iterable[int]) -> None:
    """Refuse those of these items that name a blob which is not there."""
    specs = {place: item.spec.row for place in places if isinstance(item := items[place], PendingCreate) and named_by(item.spec.row)}
    if specs:
        refusals = await blobs.refusals(node, request.tenant, list(specs.values()))
        for place, spec in specs.items():
            items[place] = refusals.get(spec, items[place])


def _item_draft(node: Node, request: Request, body: bytes, spread_ms: int, order: int) -> PendingCreate | WheelschedError:
    if len(body) > limits.REQUEST_BYTES_MAX:
        # As where it is sent alone: nothing of it is looked at.
        return PayloadTooLarge(f"the job has {len(body)} bytes, but the limit is {limits.REQUEST_BYTES_MAX}; store its payload elsewhere")
    # Too deep is a fault of the request, as it is with a body that the parser gave up on; all else is the item's own.
    strict_json.check_depth(body, around=2)
    try:
        model = strict_json.decode_part(BatchJob, body)
        key = (
            ""
            if isinstance(model.idempotency_key, UnsetType)
            else checked_key(model.idempotency_key, "/idempotency_key", "idempotency_key")
        )
        return _draft(node, request, model, body, key, spread_ms=spread_ms, order=order)
    except WheelschedError as error:
        return error


async def _result(node: Node, request: Request, draft: PendingCreate | WheelschedError, reply: Reply | None) -> JobResult:
    """What became of an item: an error, or the job that was made, perhaps by its key before."""
    if isinstance(draft, WheelschedError):
        return refused(JobResult, draft, request.request_id)
    assert reply is not None
    try:
        response = await _created(node, request, draft, reply)
    except WheelschedError as error:
        request.front.refusals.note(error, request.request_id, "jobs_create_batch")
        return refused(JobResult, error, request.request_id)
    if draft.spec.spec.graph:
        members = decode_with_halves(_decode_members, response.body)
        response.body = encode({name: value for name, value in members.items() if name != "tasks"})
    return JobResult(status=response.status, job=cast(Any, msgspec.Raw(response.body)))


def _draft(node: Node, request: Request, model: JobCreate, body: bytes, key: str, *, spread_ms: int, order: int) -> PendingCreate:
    """The command of one job, everything checked that can be without its group."""
    faults: list[Fault] = []
    priority, payload, spec = content_of(node, request.tenant, model, request.traceparent, faults)
    credentials.check(node, request, model)
    run_at_ms, delay_ms = time_of(node, model.run_at, model.delay_s, faults)
    if faults:
        raise refuse(faults)
    draft = _new_draft(node, request, (model.queue, priority, run_at_ms, delay_ms, payload, spec), body, key, spread_ms, order)
    draft.command = job_keys.with_key(node, request, model, draft.command, key)
    return draft


def _new_draft(
    node: Node, request: Request, item: tuple[str, int, int, int, bytes, ParsedSpec], body: bytes, key: str, spread_ms: int, order: int
) -> PendingCreate:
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
        fingerprint(body) + lifetime_mark(node, key) if key else b"",
        order,
    )
    if spec.spec.graph:
        command = replace(CreateFlow(*astuple(command)), width=decode_graph(spec.spec.graph).width)
    return PendingCreate(command, spec)


async def _created(node: Node, request: Request, draft: PendingCreate, reply: Reply) -> Response:
    """The job: 201, or 200 where its key made it before. Raises what refused it."""
    if reply.refusal == QuotaExceeded.code:
        raise node.quotas.minute_is_full(request.tenant, reply.detail)
    if reply.refusal:
        raise refusal(reply)
    state = reply.state
    if state is None:
        return await _kept(request, reply)
    if reply.replayed:
        return await made_before(request, state.job_id)
    # Due at its acceptance: the Fire that follows in the same entry makes it QUEUED before this answer leaves.
    now_ms, spec = state.created_at_ms, draft.spec.spec
    job = responses.job_of(state, responses.STATUS_NAMES[status_of(state, now_ms)], spec, draft.command.payload)
    if spec.graph:
        job.tasks = responses.tasks(
            spec, [TaskState(status_of(task, now_ms), task.job_id) if task else TaskState() for task in reply.states]
        )
    if type(draft.command) is CreateWithKey and draft.command.on_conflict >= OnConflict.REPLACE:
        job.replaced = [ids.format_job_id(job_id) for job_id in reply.others]
    return Response(201, encode(job), headers=(_location(job.job_id), responses.etag(job.version)))


async def _kept(request: Request, reply: Reply) -> Response:
    """Return the job that already had the key, as it is now."""
    (job_id,) = reply.others
    if reply.replayed:
        response = await made_before(request, job_id)
    else:
        name = ids.format_job_id(job_id)
        try:
            response = await request.front.ask(request, "GET", f"/v1/jobs/{name}")
        except NotFound:
            raise Unavailable(f"{name} had this job_key, but was deleted before it could be read; retry", retry_after_s=1) from None
        response.headers = (_location(name), *response.headers)
    response.body = response.body[:-1] + b',"conflict":"kept"}'
    return response


async def made_before(request: Request, job_id: bytes) -> Response:
    """The job that an Idempotency-Key made, as it is now."""
    name = ids.format_job_id(job_id)
    try:
        with after_change(f"{name} was created"):
            response: Response = await request.front.ask(request, "GET", f"/v1/jobs/{name}")
    except NotFound:
        # It was purged or discarded between the reply and the read; its key is free or refused from now on.
        raise IdempotencyKeyReused(f"{name} was created with this Idempotency-Key and has since been deleted; use a new key") from None
    response.headers = (_location(name), *response.headers, b"Idempotent-Replayed: true\r\n")
    return response


def _location(name: str) -> bytes:
    return b"Location: /v1/jobs/%b\r\n" % name.encode()
