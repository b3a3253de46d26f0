"""Handlers that cancel, run, redrive or discard up to 1,000 jobs per request, selected by id or by a filter."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Hashable
from typing import Any, Final, NamedTuple, TypeVar

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from wheelsched.api.codec import cursors, job_keys, redaction
from wheelsched.api.codec.job_keys import redrive_in_order
from wheelsched.api.codec.selection import bulk_order, job_filters
from wheelsched.api.context import strict_queues
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.cluster.routing.list_order import ListProposer, order_key
from wheelsched.core import ids
from wheelsched.core.errors import Forbidden, InvalidRequest, JobFinished, NotFound, Unavailable, WheelschedError
from wheelsched.core.limits import BATCH_ITEMS_MAX
from wheelsched.core.partial_sort import partially_sorted
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import given, ms_of
from wheelsched.core.schemas.diagnostics import BulkDiscard, BulkFilter, BulkPreview, BulkRedrive, BulkRequest, BulkResult, WorkCount
from wheelsched.core.schemas.problem import invalid
from wheelsched.engine.schedules import OUTDATED
from wheelsched.model.audit import AuditAuthor
from wheelsched.model.commands import Cancel, Command, DiscardJob, Redrive, Reply, RunNow
from wheelsched.model.flows import is_running_flow
from wheelsched.model.rows import is_final
from wheelsched.model.states import FINAL, Status
from wheelsched.model.tenants import Scope
from wheelsched.node import Node
from wheelsched.runtime.pacer import paced_writes
from wheelsched.services.bulk_preview import NAMES_SHOWN, SelectionSummary
from wheelsched.services.bulk_selection import KeyPlaces, Mark
from wheelsched.services.linked_jobs import JobChange
from wheelsched.services.result_types import JobFilter
from wheelsched.services.tenants.auth import check_scope

T = TypeVar("T")

# The number of commands per proposal. Every replica applies them without yielding to its event loop.
_COMMANDS_AT_ONCE: Final = 50

_Command = Cancel | RunNow | Redrive | DiscardJob
# How many of a request's ids are done, and the order of all if they were sorted. Changed jobs cannot be sorted in the same way again.
_IdPosition: Any = int | tuple[int, list[int]]


class _BulkAction(NamedTuple):
    """A bulk action, such as cancel or redrive, and the job statuses that it applies to.

    Attributes:
        changes: The statuses of the jobs that the action changes.
        leaves: The statuses in which a job is already as requested, so that it is skipped without an error.
    """

    name: str
    changes: frozenset[Status]
    leaves: tuple[Status, ...] = ()


_TIMED: Final = frozenset({Status.SCHEDULED, Status.RETRYING})
_CANCEL: Final = _BulkAction("cancel", _TIMED | {Status.QUEUED, Status.RUNNING}, (Status.CANCEL_REQUESTED, Status.CANCELLED))
_RUN: Final = _BulkAction("run", _TIMED, (Status.QUEUED, Status.RUNNING))
_REDRIVE: Final = _BulkAction("redrive", frozenset({Status.DEAD}))
_DISCARD: Final = _BulkAction("discard", frozenset({Status.DEAD}))
_DISCARD_FINISHED: Final = _BulkAction("discard finished", FINAL)


async def cancel_many(node: Node, request: Request) -> Response:
    try:
        model = strict_json.decode(BulkRequest, request.body)
    except InvalidRequest:
        check_scope(request.caller, Scope.OPERATE)
        raise
    is_by_key = _selects_by_key(model)
    if not is_by_key:
        check_scope(request.caller, Scope.OPERATE)
    return await _run_action(node, request, _CANCEL, model, is_audited=not is_by_key)


def _selects_by_key(model: BulkRequest) -> bool:
    """Return whether the request selects jobs by `job_key` or `job_keys`, in one `queue` or in all, and by nothing else.

    Cancelling such a selection needs only the `produce` scope, instead of `operate`, and so is not written to the audit log.
    """
    chosen = given(model.filter, BulkFilter())
    others = replace(chosen, queue=UNSET, job_key=UNSET, job_keys=UNSET, upcoming_runs=UNSET)
    return model.job_ids is UNSET and _has_keys(chosen) and others == BulkFilter()


def _has_keys(model: BulkFilter) -> bool:
    return model.job_key is not UNSET or model.job_keys is not UNSET


async def run_many(node: Node, request: Request) -> Response:
    return await _run_action(node, request, _RUN, strict_json.decode(BulkRequest, request.body))


async def redrive_many(node: Node, request: Request) -> Response:
    model = strict_json.decode(BulkRedrive, request.body)
    return await _run_action(node, request, _REDRIVE, model, ms_of(model.spread_s, 0))


async def discard_many(node: Node, request: Request) -> Response:
    model = strict_json.decode(BulkDiscard, request.body)
    return await _run_action(node, request, _DISCARD_FINISHED if model.finished is True else _DISCARD, model)


async def _run_action(
    node: Node, request: Request, action: _BulkAction, model: BulkRequest, spread_ms: int = 0, *, is_audited: bool = True
) -> Response:
    """Select one page of jobs, apply the action to them unless this is a dry run, and return the counts."""
    if (model.job_ids is UNSET) == (model.filter is UNSET):
        raise invalid("/filter", "send exactly one of job_ids and filter")
    if model.preview is True and model.dry_run is not True:
        raise invalid("/preview", "preview applies only to a dry run; add dry_run, or remove preview to change the jobs")
    job_ids, result = await (_select_by_ids if model.filter is UNSET else _select_by_filter)(node, request, action, model)
    change = {_CANCEL: JobChange.CANCEL, _RUN: JobChange.EDIT}.get(action, JobChange.RERUN)
    if job_ids and (forbidden := await strict_queues.job_errors(node, request, job_ids, change)):
        job_ids = [job_id for job_id in job_ids if job_id not in forbidden]
        result.refused[Forbidden.code] = len(forbidden)
    if job_ids and model.dry_run is not True:
        if is_audited:
            await node.audit.note(request.author, request.tenant, f"{len(job_ids)} jobs")
        # Space the jobs evenly, so that `limit` divided by `spread_s` is their rate.
        commands = [_command(request, action, job_id, spread_ms * index // len(job_ids)) for index, job_id in enumerate(job_ids)]
        if action is _REDRIVE:
            commands = await _in_key_order(node, request.tenant, commands)
        replies = await _apply(node, request, commands, await _key_places(node, request, action, job_ids))
        if action is _REDRIVE:
            replies = [Reply() if _runs_with_its_flow(reply) else reply for reply in replies]
        result.changed = sum(not reply.refusal and not reply.replayed for reply in replies)
        result.refused = dict(Counter(result.refused) + Counter(reply.refusal for reply in replies if reply.refusal))
    return ok(result)


async def _key_places(node: Node, request: Request, action: _BulkAction, job_ids: list[bytes]) -> KeyPlaces:
    """Return the places of the jobs whose keys the action could reorder."""
    return await bulk_order.key_places(node, request, job_ids) if action in (_RUN, _REDRIVE) else {}


async def _in_key_order(node: Node, tenant: str, commands: list[_Command]) -> list[_Command]:
    """Return the commands, with each redrive in a queue with `ordered_keys` changed to keep its key's order."""
    if not any(queue.settings.ordered_keys for queue in node.dispatcher.queues.of_tenant(tenant)):
        return commands
    known = await node.selections.look_up(tenant, [command.job_id for command in commands])
    return [
        redrive_in_order(node, command, known[command.job_id][0]) if isinstance(command, Redrive) and command.job_id in known else command
        for command in commands
    ]


def _runs_with_its_flow(reply: Reply) -> bool:
    """Return whether the job in a redrive's reply is a flow, or a flow's task, that has already been restarted.

    Redriving a flow also restarts its tasks, and redriving a task restarts its flow. So an earlier command of the same bulk request may
    have restarted this job.
    """
    state = reply.state
    if state is None or state.run is None or not (state.run.flow or state.run.flow_run):
        return False
    return not is_final(state) and (is_running_flow(state) or state.attempt == state.attempt_base > 0)


def _command(request: Request, action: _BulkAction, job_id: bytes, delay_ms: int) -> _Command:
    tenant, actor, dedup_id = request.tenant, request.actor, request.author.number >> 1
    if action is _CANCEL:
        return Cancel(job_id, tenant, actor)
    if action is _RUN:
        return RunNow(job_id, tenant, actor, dedup_id=dedup_id)
    if action is _REDRIVE:
        return Redrive(job_id, tenant, delay_ms, AuditAuthor(actor), dedup_id=dedup_id)
    return DiscardJob(job_id, tenant, AuditAuthor(actor), finished=action is _DISCARD_FINISHED)


async def _apply(node: Node, request: Request, commands: list[_Command], places: KeyPlaces) -> list[Reply]:
    """Propose the commands a slice at a time, and return their replies, which are not in the order of `commands`.

    The commands are sorted by Raft group first, so that each slice needs few log entries. An entry costs as much as several commands.
    """
    replies: list[Reply] = []

    def key_of(command: Command) -> Hashable | None:
        return places[command.job_id].key if isinstance(command, RunNow) and command.job_id in places else order_key(command)

    proposer = ListProposer(node.propose_many, key_of)
    by_id = {command.job_id: command for command in commands}
    async for job_ids in bulk_order.slices(sorted(by_id, key=ids.partition_of), places, _COMMANDS_AT_ONCE):
        some = [by_id[job_id] for job_id in job_ids]
        try:
            async with paced_writes(request.tenant):
                slice_replies = await proposer.propose(some)
        except Unavailable as error:
            if not replies:
                raise
            slice_replies = [Reply(error.code)] * len(some)  # a 503 would wrongly imply that nothing was changed
        for command, reply in zip(some, slice_replies, strict=True):
            replies.append(await _apply_at_leader(request, command) if reply.refusal == OUTDATED else reply)
    return replies


async def _apply_at_leader(request: Request, command: _Command) -> Reply:
    """Cancel or run a job that is a schedule's pending occurrence, by sending the single-job API request to its group's leader.

    Either action requires computing the schedule's next occurrence, which only the leader can do.
    """
    method, suffix = ("DELETE", "") if isinstance(command, Cancel) else ("POST", ":run")
    try:
        await request.shared.subrequest(request, method, f"/v1/jobs/{ids.format_job_id(command.job_id)}{suffix}")
    except WheelschedError as error:
        return Reply(error.code)
    return Reply()


async def _select_by_ids(node: Node, request: Request, action: _BulkAction, model: BulkRequest) -> tuple[list[bytes], BulkResult]:
    """Select jobs from the next page of the request's `job_ids`, keeping those whose status the action can change.

    Return their ids and a `BulkResult`. Its `changed` is 0, because the action has not been applied yet.
    """
    names = list(dict.fromkeys(given(model.job_ids, ())))
    codec = cursors.CursorCodec(node.settings.cluster.name, action.name, repr((request.tenant, names)))
    sort_keys: dict[str, str] = {}
    if (position := _position(codec, model, _IdPosition)) is None:
        named = {job_id: name for name in names if (job_id := ids.parse_job_id(name))}
        places = await _key_places(node, request, action, list(named))
        sort_keys = {named[job_id]: place.sort_key.hex() for job_id, place in places.items() if place.status in action.changes}
        index_of = {name: index for index, name in enumerate(names)}
        position = (0, [index_of[name] for name in partially_sorted(names, sort_keys)]) if sort_keys else 0
    start, order = (position, []) if isinstance(position, int) else position
    if order:
        if sorted(order) != list(range(len(names))):
            raise _invalid_cursor()
        names = [names[index] for index in order]
    end = len(names) if model.dry_run is True else start + given(model.limit, BATCH_ITEMS_MAX)
    known = await node.selections.look_up(request.tenant, list(filter(None, map(ids.parse_job_id, names[start:end]))))
    statuses = {job_id: status for job_id, (queue, status) in known.items() if request.may_name(queue)}
    job_ids = [job_id for job_id, status in statuses.items() if status in action.changes]
    refused = Counter(JobFinished.code for status in statuses.values() if status not in action.changes and status not in action.leaves)
    refused[NotFound.code] = len(names[start:end]) - len(statuses)
    next_position = msgspec.msgpack.encode((end, order) if order else end)
    next_cursor = codec.cursor(next_position if end < len(names) else None)
    result = BulkResult(matched=len(job_ids), is_exact=True, changed=0, refused=dict(+refused), next_cursor=next_cursor)
    if model.dry_run is True and sort_keys:
        result.sort_keys = sort_keys
    if _gets_preview(request, model):
        result.preview = _preview(node, request, await node.selections.summarise_ids(request.tenant, job_ids))
    return job_ids, result


async def _select_by_filter(node: Node, request: Request, action: _BulkAction, model: BulkRequest) -> tuple[list[bytes], BulkResult]:
    """Select the next page of jobs that match the request's filter.

    Return their ids and a `BulkResult`. Its `changed` is 0, because the action has not been applied yet. A dry run only counts the matching
    jobs, and returns no ids.
    """
    wanted = _filter(request, action, given(model.filter, BulkFilter()))
    codec = cursors.CursorCodec(node.settings.cluster.name, action.name, wanted)
    marks, after = _position(codec, model, tuple[list[Mark], bytes]) or (await node.selections.marks(), None)
    if len(marks) != node.settings.cluster.group_count:
        raise _invalid_cursor()
    is_restricted = not wanted.queue and request.caller.queues is not None
    if model.dry_run is True:
        if is_restricted:
            raise Forbidden("the token is restricted to some queues, so a dry run needs filter.queue")
        if _gets_preview(request, model):
            summary = await node.selections.summarise(wanted, marks, after)
            preview = _preview(node, request, summary)
            return [], BulkResult(
                matched=summary.count, is_exact=summary.is_exact, changed=0, refused={}, next_cursor=None, preview=preview
            )
        count, is_exact = await node.selections.count(wanted, marks, after)
        return [], BulkResult(matched=count, is_exact=is_exact, changed=0, refused={}, next_cursor=None)
    job_ids, after = await node.selections.choose(wanted, marks, after, given(model.limit, BATCH_ITEMS_MAX))
    if is_restricted:
        known = await node.selections.look_up(request.tenant, job_ids)
        job_ids = [job_id for job_id, (queue, _) in known.items() if request.may_name(queue)]
    next_cursor = codec.cursor(None if after is None else msgspec.msgpack.encode((marks, after)))
    return job_ids, BulkResult(matched=len(job_ids), is_exact=True, changed=0, refused={}, next_cursor=next_cursor)


def _gets_preview(request: Request, model: BulkRequest) -> bool:
    return model.preview is True and bool(request.caller.scopes & Scope.READ)


def _preview(node: Node, request: Request, summary: SelectionSummary) -> BulkPreview:
    return BulkPreview(
        counts=[
            WorkCount(task=task or None, schedule=schedule or None, jobs=jobs) for (task, schedule), jobs in summary.largest(NAMES_SHOWN)
        ],
        upcoming_runs=summary.upcoming_runs,
        upcoming_schedules=summary.upcoming_schedules,
        jobs=[redaction.job(node, request, record, view="preview") for record in summary.examples],
    )


def _position(codec: cursors.CursorCodec, model: BulkRequest, kind: type[T]) -> T | None:
    try:
        return msgspec.msgpack.decode(codec.open(model.cursor), type=kind) if isinstance(model.cursor, str) else None
    except (InvalidRequest, msgspec.DecodeError):
        raise _invalid_cursor() from None


def _invalid_cursor() -> InvalidRequest:
    return invalid("/cursor", "the cursor is invalid or belongs to a different action or selection of jobs; start again without a cursor")


def _filter(request: Request, action: _BulkAction, model: BulkFilter) -> JobFilter:
    if replace(model, labels=model.labels or UNSET, upcoming_runs=UNSET) == BulkFilter():
        raise invalid("/filter", "filter is empty and would match every job; set at least one field, such as queue, status or labels")
    is_key_in_any_queue = action is _CANCEL and model.queue is UNSET and _has_keys(model)
    wanted = job_filters.from_body(request, model, action.changes, key_needs_queue=not is_key_in_any_queue)
    if is_search := bool(wanted.payload or wanted.error):
        check_scope(request.caller, Scope.READ)  # a count would reveal the content
    if isinstance(model.queue, str):
        request.check_queue(model.queue)
    elif request.caller.queues is not None and (is_search or not is_key_in_any_queue):
        raise Forbidden(f"the token is restricted to some queues ({', '.join(request.caller.queues)}); select one with filter.queue")
    if model.job_key is not UNSET and action not in (_CANCEL, _RUN):
        raise invalid("/filter/job_key", f"job_key selects unfinished jobs, so it does not apply to {action.name}; use job_ids")
    return dataclasses.replace(wanted, job_keys=_checked_keys(action, model))


def _checked_keys(action: _BulkAction, model: BulkFilter) -> tuple[str, ...]:
    if isinstance(model.job_keys, UnsetType):
        return ()
    if action is not _CANCEL or model.job_key is not UNSET or model.parent is not UNSET:
        raise invalid("/filter/job_keys", "job_keys applies only to a cancellation, and cannot be combined with job_key or parent")
    return tuple(dict.fromkeys(job_keys.checked(key, f"/filter/job_keys/{index}") for index, key in enumerate(model.job_keys)))
