"""The stored form of a flow: its task graph, which is part of its job's spec, and one row with the progress of each task.

`Run` (in `schedules.py`) links the jobs of a flow. The flow's own job is held and stored as SCHEDULED until it ends. It never has a lease
or an entry in a ready queue, and `status_of` reports it as RUNNING while its tasks run.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import msgspec

from wheelsched.model import keys
from wheelsched.model.appended_fields import used_fields
from wheelsched.model.rows import FORMAT, JobState, decode_spec, encode_body, row_body
from wheelsched.model.schedules import FLOW_IDLE, FLOW_PARKED, FLOW_RUNS
from wheelsched.model.states import Status

# The statuses that a task can have besides a final `Status`. STARTED means that it has an unfinished job, whose state has the details.
# NOT_NEEDED means that it handles a failure that did not happen, or depends on such a task. Users see that as SKIPPED, but unlike a skipped
# job it is not a failure.
BLOCKED, UPSTREAM_FAILED, STARTED, NOT_NEEDED = range(len(Status), len(Status) + 4)
UNENDED: Final = (BLOCKED, STARTED)
NOT_FAILED: Final = frozenset({int(Status.SUCCEEDED), NOT_NEEDED, *UNENDED})


class FlowTaskDefinition(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One task in a flow's graph. A task without its own payload or `payload_ref` gets the flow's."""

    name: str
    queue: str
    spec: bytes  # an encoded `JobSpec`
    after: tuple[int, ...] = ()  # the indexes of the tasks that it depends on
    when_ended: bool = False  # start once those tasks have ended, even if they failed
    priority: int = -1  # -1 to use the flow's priority
    payload: bytes = b""
    when_failed: bool = False  # with `when_ended`: it starts only if one of them has failed


class FlowTaskProgressRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The progress of one task of a flow.

    The flow keeps this record even after the task's job is purged, which can happen once `needs_task_job` is False.
    """

    status: int = BLOCKED
    job_id: bytes = b""  # the task's most recent job
    started_at_ms: int = 0
    finished_at_ms: int = 0


class FlowProgressRow(msgspec.Struct, array_like=True, gc=False):
    """The progress of all tasks of a flow. The row exists from the flow's start until its job is purged."""

    tasks: list[FlowTaskProgressRecord]
    job_count: int = 0  # the number of jobs created so far, from which formats before 4 derive the next job's id


class FlowTaskGraph:
    """A flow's immutable task graph, with the tasks in the order in which the client listed them."""

    __slots__ = ("following", "index_by_name", "tasks", "width")

    def __init__(self, tasks: Sequence[FlowTaskDefinition]) -> None:
        self.tasks = tasks
        self.index_by_name = {task.name: index for index, task in enumerate(tasks)}
        self.width = sum(not task.after for task in tasks)  # the number of tasks that start immediately
        self.following: list[list[int]] = [[] for _ in tasks]
        for index, task in enumerate(tasks):
            for earlier in task.after:
                self.following[earlier].append(index)


_decode_tasks = msgspec.msgpack.Decoder(tuple[FlowTaskDefinition, ...]).decode
_decode_flow = msgspec.msgpack.Decoder(FlowProgressRow).decode


def encode_graph(tasks: Sequence[FlowTaskDefinition]) -> bytes:
    return encode_body([used_fields(task, "payload") for task in tasks])


@lru_cache(maxsize=64)
def decode_graph(graph: bytes) -> FlowTaskGraph:
    """Decode a flow's task graph from `JobSpec.graph`. Only a few results are cached, because one graph can be 256 KiB."""
    return FlowTaskGraph(_decode_tasks(graph))


def task_queues(spec: bytes) -> list[str]:
    """Return the queues of the tasks in an encoded `JobSpec`, or an empty list if it is not a flow."""
    graph = spec and decode_spec(spec).graph
    return [task.queue for task in decode_graph(graph).tasks] if graph else []


def flow_key(group: int, job_id: bytes) -> bytes:
    """Return the key of a flow's `FlowProgressRow` in the `schedules` family."""
    return keys.group_prefix(group) + b"f" + job_id


def encode_flow(row: FlowProgressRow) -> bytes:
    return FORMAT + encode_body(row)


def decode_flow(row: bytes) -> FlowProgressRow:
    return _decode_flow(row_body(row))


def flow_row(flow: JobState, graph: FlowTaskGraph, stored: bytes | None) -> FlowProgressRow:
    """Return the progress of a flow's tasks, decoded from the row `stored`.

    A flow that never started has no row. Its tasks are then all BLOCKED if it is still waiting, or CANCELLED if it was cancelled or
    skipped.
    """
    if stored is not None:
        return decode_flow(stored)
    return FlowProgressRow(
        [FlowTaskProgressRecord(BLOCKED if flow.status == Status.SCHEDULED else int(Status.CANCELLED))] * len(graph.tasks)
    )


def is_flow(state: JobState) -> bool:
    return state.run is not None and state.run.flow != 0


def awaits_slot(state: JobState) -> bool:
    """Return whether a job is a flow that is already due, but is waiting for its turn to run.

    That is a flow that its schedule's `max_concurrency` holds back, or a flow that ran before and waits to run again.
    """
    if state.run is None or state.status != Status.SCHEDULED:
        return False
    return state.run.flow == FLOW_PARKED or (state.run.flow == FLOW_IDLE and state.first_started_at_ms > 0)


def is_parked_flow(state: JobState) -> bool:
    """Return whether a job is a flow that has no timer because it waits for its schedule's `max_concurrency`."""
    return state.held and state.run is not None and state.run.flow == FLOW_PARKED


def is_running_flow(state: JobState) -> bool:
    """Return whether a job is a flow that has started and has not ended."""
    return state.run is not None and state.run.flow >= FLOW_RUNS


def needs_task_job(flow: JobState | None, task: JobState) -> bool:
    """Return whether a flow may still need the finished job of one of its tasks, for its result or to run it again (format 3).

    That is so until the flow has finished, and for as long as it is a dead letter. `flow` is the job that now has the flow's id, if any.
    """
    if flow is None or not is_flow(flow) or flow.created_at_ms > task.created_at_ms:
        return False  # the flow was deleted, and its idempotency key may have been used again
    return flow.status in (Status.SCHEDULED, Status.DEAD)
