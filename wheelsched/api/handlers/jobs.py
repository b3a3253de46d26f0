"""Handlers for existing jobs: get, wait for, list, update, cancel, run, close, redrive, clear and discard."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from wheelsched.api.codec import blob_ref_checks, credential_detection, cursors, job_history, preconditions, redaction, responses
from wheelsched.api.codec.idempotency import keyed_dedup_id
from wheelsched.api.codec.job_keys import redrive_in_order
from wheelsched.api.codec.job_spec import PRIORITIES, check_queues, payload_of, spec_fields, task_only_faults, time_of, with_max_backoff
from wheelsched.api.codec.query_params import choice_in
from wheelsched.api.codec.selection import job_filters
from wheelsched.api.context.long_polls import TIMER_SLACK_S, wait_at_leader
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.core import ids, instants
from wheelsched.core.errors import InvalidRequest, NotFound, OutcomeUnknown, QuotaExceeded, Unavailable
from wheelsched.core.json_lone_surrogates import decode_with_halves
from wheelsched.core.own_labels import labels_after_change
from wheelsched.core.schemas import jobs as job_schemas
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import given
from wheelsched.core.schemas.callbacks import check_payload_allowed
from wheelsched.core.schemas.diagnostics import DiscardRequest
from wheelsched.core.schemas.enums import FINAL
from wheelsched.core.schemas.flows import FlowClear
from wheelsched.core.schemas.jobs import Flexible, JobRedrive
from wheelsched.core.schemas.problem import Fault, invalid, refusal, refuse
from wheelsched.core.schemas.queues import Discarded
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model import keys
from wheelsched.model.commands import (
    Cancel,
    CancelUnstarted,
    ClearTasks,
    CloseParent,
    DiscardJob,
    Redrive,
    RedriveInOrder,
    RedriveRegardless,
    Reply,
    RunNow,
    UpdateJob,
)
from wheelsched.model.fan_out import link_of
from wheelsched.model.flows import decode_graph
from wheelsched.model.retry_conversions import patched_retry
from wheelsched.model.rows import RETRY_FIELDS, AttemptRow, JobSpec, encode_spec, status_of
from wheelsched.model.states import Status
from wheelsched.node import Node
from wheelsched.runtime.pacer import paced
from wheelsched.services.result_types import JobFilter, JobPage, JobRecord

# A request is resent within 15 seconds of its first try. The rest is a margin for a node that was paused.
_RESENT_WITHIN_MS: Final = 300_000

# --- read -----------------------------------------------------------------------------------------------------------------------


def job_id_of(request: Request) -> bytes:
    """Return the job id in the request's path. Raise `NotFound` if it is malformed."""
    job_id = ids.parse_job_id(request.name)
    if job_id is None:
        raise NotFound(f"job {strict_json.shown(request.name)[1:-1]} not found")
    return job_id


async def record_of(node: Node, request: Request, job_id: bytes) -> JobRecord:
    """Read one of the tenant's jobs. Raise `NotFound` if it does not exist."""
    record = await node.jobs.read(request.tenant, job_id)
    if record is None:
        raise NotFound(f"job {ids.format_job_id(job_id)} not found")
    return record


async def _record_after(node: Node, request: Request, job_id: bytes, reply: Reply) -> JobRecord:
    """Return a job as this request has just left it. Report a failure as 504, because 503 or 404 would imply that nothing was changed."""
    try:
        return node.jobs.as_left_by(reply, await node.jobs.read(request.tenant, job_id))
    except (Unavailable, NotFound) as error:
        if reply.replayed and isinstance(error, NotFound):
            raise  # This request changed nothing, and another has deleted the job since.
        raise OutcomeUnknown(f"{ids.format_job_id(job_id)} was changed, but cannot be read back right now: {error.detail}") from error


async def get(node: Node, request: Request) -> Response:
    return _job_response(node, request, 200, await record_of(node, request, job_id_of(request)))


def _job_response(node: Node, request: Request, status: int, record: JobRecord) -> Response:
    return Response(status, encode(redaction.job(node, request, record)), headers=(responses.etag(record.state.version),))


async def attempts(node: Node, request: Request) -> Response:
    record, rows = await _history(node, request)
    rendered = job_history.attempts(record, rows)
    if redaction.hides(node, request, record.state.queue):
        for attempt in rendered.attempts:
            attempt.error = msgspec.Raw(b"null")
    return ok(rendered)


async def events(node: Node, request: Request) -> Response:
    return ok(job_history.events(*await _history(node, request)))


async def _history(node: Node, request: Request) -> tuple[JobRecord, list[tuple[int, AttemptRow]]]:
    job_id = job_id_of(request)
    found = await node.jobs.attempts(request.tenant, job_id)
    if found is None:
        raise NotFound(f"job {ids.format_job_id(job_id)} not found")
    return found


async def list_jobs(node: Node, request: Request) -> Response:
    query = request.query
    wanted = job_filters.from_query(request, descending=_order(request) == "desc", is_basic=_view(request) != "full")
    limit = cursors.limit_of(query)
    by_activity = _order(request) == "activity"
    codec = cursors.CursorCodec(node.settings.cluster.name, "activity" if by_activity else "jobs", wanted)
    position = cursors.position_of(query, codec)
    lister = node.recent_jobs if by_activity else node.children if wanted.parent else node.jobs
    found = await lister.page(wanted, cursor=position, limit=limit)
    search = _search_progress(wanted, found.cursor, by_activity) if wanted.payload or wanted.error else UNSET
    return await page_of(node, request, found, codec, view=_view(request), search=search)


def _order(request: Request) -> str:
    return choice_in(request, "order", "asc", "desc", "activity")


def _view(request: Request) -> str:
    return choice_in(request, "view", "full", "basic", "preview")


async def page_of(
    node: Node,
    request: Request,
    page: JobPage,
    codec: cursors.CursorCodec,
    *,
    view: str = "full",
    search: job_schemas.SearchProgress | UnsetType = UNSET,
) -> Response:
    """Return the response for one page of a job listing."""
    rendered = [redaction.job(node, request, job, view=view) async for job in paced(page.jobs, request.tenant)]
    return ok(job_schemas.JobPage(jobs=rendered, next_cursor=codec.cursor(page.cursor), search=search))


def _search_progress(wanted: JobFilter, cursor: bytes | None, by_activity: bool) -> job_schemas.SearchProgress:
    """Say how far a search has looked, so that nobody takes an empty page for proof that no job matches."""
    reached = None
    if cursor is None:
        detail = "Searched all jobs that match the other filters" + " and still have events" * by_activity + "."
    elif by_activity or wanted.parent:
        detail = "Searched only some of the jobs so far."
    else:
        reached = instants.format_instant(keys.parse_place(cursor)[0])
        detail = f"Searched {'back' if wanted.descending else 'up'} to the jobs that are due at {reached}."
    if wanted.payload:
        detail += " Blobs and encoded payloads were not searched."
    if wanted.hides_private:
        detail += " Private queues are searched only with the operate scope."
    if wanted.token_queues is not None:
        detail += " A flow is searched only if the token can access the queues of all its tasks."
    return job_schemas.SearchProgress(reached=reached, detail=detail)


# --- change ---------------------------------------------------------------------------------------------------------------------


async def patch(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    if request.is_resent and (response := await _earlier_response(node, request, job_id)) is not None:
        return response
    model = strict_json.decode(job_schemas.JobPatch, request.body)
    credential_detection.check(node, request, model)
    if not isinstance(model.labels, UnsetType) or not isinstance(model.payload_details, UnsetType):
        model = _with_merged_labels(model, (await record_of(node, request, job_id)).spec.labels)
    command = _update(node, request, job_id, model)
    if (faults := task_only_faults(model)) and (await record_of(node, request, job_id)).tasks:
        raise refuse(faults)
    if command.payload is not None:
        record = await record_of(node, request, job_id)
        check_payload_allowed(record.spec.target, command.payload)
        check_queues(request, record.state.queue, encode_spec(record.spec))  # a flow's payload goes to its tasks
    if model.retry and model.retry != job_schemas.Retry():
        command = _with_retry_changes(command, model.retry, (await record_of(node, request, job_id)).spec)
    if command.payload_ref:
        await blob_ref_checks.check_ref(node, request, command.payload_ref)
    if command.payload:
        await _check_storage_quota(node, request, job_id, command.payload)
    minute_max = node.quotas.minute_max(request.tenant)
    if minute_max and link_of((await record_of(node, request, job_id)).state).parent:
        minute_max = node.quotas.children_minute_max(request.tenant)
    command = replace(command, if_version=await _required_version(node, request, job_id), minute_max=minute_max)
    reply = await node.jobs.change(command)
    if reply.refusal == QuotaExceeded.code:
        raise node.quotas.minute_is_full(request.tenant, reply.detail)
    return await _changed(node, request, job_id, reply)


def _with_merged_labels(model: job_schemas.JobPatch, current: dict[str, str]) -> job_schemas.JobPatch:
    """Return a change with all the labels that the job is to have, given its `current` ones."""
    labels = labels_after_change(current, given(model.labels, None), given(model.payload_details, None))
    return model if isinstance(model.labels, UnsetType) and labels == current else replace(model, labels=labels)


def _with_retry_changes(command: UpdateJob, changes: job_schemas.Retry, spec: JobSpec) -> UpdateJob:
    """Complete a command that changes the retry policy in `spec`. The fields of a curve depend on each other, so it is sent whole."""
    if changes.has_curve or spec.retry_curve is not None:
        others = {name: value for name, value in command.spec_changes.items() if name not in RETRY_FIELDS}
        return replace(command, spec_changes=others, retry=patched_retry(spec, changes))
    return replace(command, spec_changes=with_max_backoff(command.spec_changes, spec))


async def _earlier_response(node: Node, request: Request, job_id: bytes) -> Response | None:
    """Return the response to a resent request whose first try took effect, or None if that try certainly did not.

    A job remembers only its latest change. Raise `OutcomeUnknown` if that is another request's, and recent enough to have followed the
    first try.
    """
    record = await node.jobs.read_after_pending(request.tenant, job_id)
    if record is None or not record.state.change:
        return None
    if record.state.change == request.dedup_id:
        return _job_response(node, request, 200, record)
    is_unchanged = preconditions.versions_in(request, preconditions.IF_MATCH) == [record.state.version]
    if is_unchanged or record.state.updated_at_ms < node.clock.wall_ms() - _RESENT_WITHIN_MS:
        return None
    raise OutcomeUnknown(f"the leader's response was lost, and another request has changed {request.name}; fetch the job to see its state")


async def _check_storage_quota(node: Node, request: Request, job_id: bytes, payload: bytes) -> None:
    """Raise `QuotaExceeded` if the tenant is at its storage limit and the new payload is larger than the old one."""
    try:
        await node.quotas.check_stored(request.tenant)
    except QuotaExceeded:
        if len(payload) > len((await record_of(node, request, job_id)).payload):
            raise


def _update(node: Node, request: Request, job_id: bytes, model: job_schemas.JobPatch) -> UpdateJob:
    faults: list[Fault] = []
    run_at, delay_ms = time_of(node, model.run_at, model.delay_s, faults)
    window_ms = -1
    if not isinstance(model.timing, UnsetType):
        window_ms = instants.to_ms(model.timing.window_s) if isinstance(model.timing, Flexible) else 0
    changes = spec_fields(node, model, faults)
    payload = payload_of(node, model)
    if faults:
        raise refuse(faults)
    return UpdateJob(
        job_id,
        request.tenant,
        run_at,
        -1 if isinstance(model.delay_s, UnsetType) else delay_ms,
        -1 if isinstance(model.priority, UnsetType) else PRIORITIES[model.priority],
        window_ms,
        changes,
        payload,
        0,
        request.actor,
        dedup_id=request.dedup_id,
        payload_ref=given(model.payload_ref, ""),
    )


async def _required_version(node: Node, request: Request, job_id: bytes) -> int:
    """Return the version that the job must have for the request's `If-Match` to hold, or 0 if any version will do.

    The state machine compares the result with the job's version when it applies the command. It can compare only one version. So if the
    header lists several, read the job and return its current version, or raise `VersionMismatch` if that is not listed.
    """
    versions = preconditions.versions_in(request, preconditions.IF_MATCH)
    if versions is None:
        return 0
    if len(versions) == 1 and versions[0] > 0:
        return versions[0]
    record = await record_of(node, request, job_id)
    preconditions.check(request, ids.format_job_id(job_id), record.state.version)
    return record.state.version


async def delete(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    version = await _required_version(node, request, job_id)
    kind = CancelUnstarted if choice_in(request, "if_not_started", "false", "true") == "true" else Cancel
    reply = await node.jobs.change(kind(job_id, request.tenant, request.actor, if_version=version))
    if reply.refusal:
        raise refusal(reply)
    record = await _record_after(node, request, job_id, reply)
    assert reply.state is not None
    return _job_response(node, request, 202 if status_of(reply.state, 0) is Status.CANCEL_REQUESTED else 200, record)


async def run(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    if request.is_resent and (response := await _earlier_response(node, request, job_id)) is not None:
        return response
    command = RunNow(job_id, request.tenant, request.actor, dedup_id=request.dedup_id)
    return await _changed(node, request, job_id, await node.jobs.change(command))


async def close(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    return await _changed(node, request, job_id, await node.propose(CloseParent(job_id, request.tenant, request.actor)))


async def redrive(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    command = Redrive(job_id, request.tenant, 0, request.author, dedup_id=request.dedup_id)
    if (job := node.jobs.state_here(request.tenant, job_id)) is not None:
        command = redrive_in_order(node, command, job.queue)
    if strict_json.decode(JobRedrive, request.body).when == "ended":
        is_ordered = isinstance(command, RedriveInOrder)
        command = RedriveRegardless(job_id, request.tenant, 0, request.author, dedup_id=command.dedup_id, is_ordered=is_ordered)
    return await _changed(node, request, job_id, await node.propose(command))


async def clear(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    model = strict_json.decode(FlowClear, request.body)
    graph = (await record_of(node, request, job_id)).spec.graph
    if not graph:
        raise InvalidRequest(f"{request.name} is not a flow, so it has no tasks to clear; use :redrive to run a DEAD job again")
    for index, name in enumerate(model.tasks or ()):
        if name not in decode_graph(graph).index_by_name:
            raise invalid(f"/tasks/{index}", f"{request.name} has no task {strict_json.shown(name)}; fetch the job to see its tasks")
    keyed_id = keyed_dedup_id(request)
    dedup_id = keyed_id or request.dedup_id
    command = ClearTasks(job_id, request.tenant, given(model.tasks, None), given(model.following, True), request.author, dedup_id)
    reply = await node.propose(command)
    response = await _changed(node, request, job_id, reply)
    if keyed_id and reply.replayed and reply.state is not None and reply.state.change == keyed_id:
        response.headers = (*response.headers, b"Idempotent-Replayed: true\r\n")
    return response


async def _changed(node: Node, request: Request, job_id: bytes, reply: Reply) -> Response:
    if reply.refusal:
        raise refusal(reply)
    return _job_response(node, request, 200, await _record_after(node, request, job_id, reply))


async def discard(node: Node, request: Request) -> Response:
    job_id = job_id_of(request)
    finished = given(strict_json.decode(DiscardRequest, request.body).finished, False)
    reply = await node.propose(DiscardJob(job_id, request.tenant, request.author, finished=finished))
    if reply.refusal:
        raise refusal(reply)
    return ok(Discarded(discarded=1))


class _JobStatusField(msgspec.Struct):
    status: str


_decode_status: Final = msgspec.json.Decoder(_JobStatusField).decode


async def wait_for_result(node: Node, request: Request, read: Callable[[Request], Awaitable[Response]]) -> Response:
    """Handle `GET /v1/jobs/{id}?wait_s=N`: respond once the job has finished, the time is up or this node shuts down.

    `read` performs a plain GET before and after each wait, so permissions, redaction and forwarding work as usual. Each read takes a
    fair-queue slot, but the wait holds none.
    """
    loop, job_id = asyncio.get_running_loop(), job_id_of(request)
    until_s = loop.time() + cursors.wait_s_of(request.query)
    while True:
        response = await read(request)
        left_s = until_s - loop.time()
        if left_s < TIMER_SLACK_S or request.shared.draining or decode_with_halves(_decode_status, response.body).status in FINAL:
            return response
        await wait_at_leader(node.access, request, partial(node.results.wait, request.tenant, job_id), left_s)
