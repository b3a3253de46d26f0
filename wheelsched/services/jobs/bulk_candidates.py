"""Describes a job that a bulk action has selected: what the change must check, when its turn comes, and which jobs go with it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import IntEnum

import msgspec

from wheelsched.core.ids import key_digest
from wheelsched.core.schemas.enums import BulkVerb
from wheelsched.model.fan_out import is_waiting_parent, link_of
from wheelsched.model.flows import is_flow, is_running_flow
from wheelsched.model.rows import JobState, is_final, place_of
from wheelsched.model.states import FINAL, Status
from wheelsched.services.jobs.service import JobService


class CancelTurn(IntEnum):
    """The order in which a cancellation takes its jobs, so that ending one never starts another that it has selected."""

    FREE = 0  # no other job waits for it
    OWNER = 1  # a running flow or a waiting parent, which goes before its tasks or children, but may hold back others
    AWAITED = 2  # a child, a task or a schedule's due run, for which a parent, a flow or the next run waits
    HOLDER = 3  # it holds a key or a place under a concurrency limit


class Candidate(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A selected job, as it was when its leader read it."""

    job_id: bytes
    queue: str
    status: Status
    place: bytes = b""  # its sort key
    key: bytes = b""  # the digest of its queue and job key, if it has one
    version: int = 0
    turn: CancelTurn = CancelTurn.FREE
    members: tuple[bytes, ...] = ()  # other selected jobs that its change may reach

    @classmethod
    def of(cls, state: JobState, status: Status, members: tuple[bytes, ...] = ()) -> Candidate:
        key = key_digest(state.tenant, state.queue, state.job_key) if state.job_key else b""
        return cls(state.job_id, state.queue, status, place_of(state), key, state.version, _turn_of(state, status), members)


def _turn_of(state: JobState, status: Status) -> CancelTurn:
    if (run := state.run) is None:
        return CancelTurn.HOLDER if status is Status.RUNNING else CancelTurn.FREE
    if is_running_flow(state) or is_waiting_parent(state):
        return CancelTurn.OWNER
    # A job that has started holds its ordered key until it ends, even while it is QUEUED again.
    if status is Status.RUNNING or (state.job_key and state.fencing):
        return CancelTurn.HOLDER
    is_awaited = link_of(state).parent or run.flow_run or (run.schedule_id and status is not Status.SCHEDULED)
    return CancelTurn.AWAITED if is_awaited else CancelTurn.FREE


def dependents(jobs: JobService, job: JobState, verb: BulkVerb, descends: Callable[[JobState], bool]) -> Iterator[JobState | None]:
    """Yield the tasks and children, at any depth, that the action `verb` changes together with `job`.

    None is yielded for each one that it leaves alone, so that the caller can limit the work and yield to the event loop. The search goes
    on below a job only if `descends` returns true for it.
    """
    owners = [job] if verb != "run" else []
    while owners:
        owner = owners.pop()
        redrives_children = verb == "redrive" and not is_flow(owner)
        if redrives_children and not takes_dead_children(jobs, owner):
            continue
        for each in jobs.tasks_here(owner) if is_flow(owner) else jobs.children_here(owner):
            is_left = redrives_children and each.status != Status.DEAD
            yield each if not is_left and _is_reached(verb, each, jobs.status_here(each)) else None
            if not is_left and (is_flow(each) or link_of(each).stage) and descends(each):
                owners.append(each)


def takes_dead_children(jobs: JobService, job: JobState) -> bool:
    """Return whether a job is a parent whose redrive would also redrive some of its children."""
    if job.status != Status.DEAD or not link_of(job).stage or jobs.format_here(job) < 9:
        return False
    record = jobs.read_here(job.tenant, job.job_id)
    return record is not None and record.spec.needs_child_success and record.children is not None and record.children.dead > 0


def _is_reached(verb: BulkVerb, job: JobState, status: Status) -> bool:
    if verb == "cancel":
        return not is_final(job) and status is not Status.CANCEL_REQUESTED
    return status in FINAL and (verb == "discard" or status is not Status.SUCCEEDED)
