"""A flow as it is stored: its graph, which is part of its job's spec, and one row that says how far each task is.

What ties the jobs together is in `Run` (`schedules.py`). The flow's own job is held for life and stored as SCHEDULED until it ends: it has
no lease and no place in a ready queue, and `status_of` shows it as RUNNING.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import msgspec

from wheelsched.model import keys
from wheelsched.model.appended import used_fields
from wheelsched.model.rows import FORMAT, JobState, decode_spec, encode_body, row_body
from wheelsched.model.schedules import FLOW_IDLE, FLOW_PARKED, FLOW_RUNS
from wheelsched.model.states import Status

# What a task may be beside a final `Status`. STARTED: it has an unfinished job, which tells the rest. NOT_NEEDED: it handles a
# failure that did not happen, or depends on such a task. It is shown as SKIPPED, but unlike a skipped job it is not a failure.
BLOCKED, UPSTREAM_FAILED, STARTED, NOT_NEEDED = range(len(Status), len(Status) + 4)
UNENDED: Final = (BLOCKED, STARTED)
NOT_FAILED: Final = frozenset({int(Status.SUCCEEDED), NOT_NEEDED, *UNENDED})


class FlowTask(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A node of the graph. Without a payload or a `payload_ref` of its own it has the flow's."""

    name: str
    queue: str
    spec: bytes  # JobSpec
    after: tuple[int, ...] = ()  # places in the graph
    when_ended: bool = False  # it starts however those have ended
    priority: int = -1  # -1: the flow's
    payload: bytes = b""
    when_failed: bool = False  # with `when_ended`: it starts only if one of them has failed


class TaskState(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """How far a task is. It outlives the task's job, which is purged by the retention of another queue."""

    status: int = BLOCKED
    job_id: bytes = b""  # its last job
    started_at_ms: int = 0
    finished_at_ms: int = 0


class FlowRow(msgspec.Struct, array_like=True, gc=False):
    """There from the flow's start until its job is purged."""

    tasks: list[TaskState]
    job_count: int = 0  # jobs made so far: the next one's id follows from it


class Graph:
    """Tasks in the order in which they were given; never changed."""

    __slots__ = ("following", "places", "tasks", "width")

    def __init__(self, tasks: Sequence[FlowTask]) -> None:
        self.tasks = tasks
        self.places = {task.name: place for place, task in enumerate(tasks)}
        self.width = sum(not task.after for task in tasks)  # how many start with the flow
        self.following: list[list[int]] = [[] for _ in tasks]
        for place, task in enumerate(tasks):
            for earlier in task.after:
                self.following[earlier].append(place)


_decode_tasks = msgspec.msgpack.Decoder(tuple[FlowTask, ...]).decode
_decode_flow = msgspec.msgpack.Decoder(FlowRow).decode


def encode_graph(tasks: Sequence[FlowTask]) -> bytes:
    return encode_body([used_fields(task, "payload") for task in tasks])


@lru_cache(maxsize=64)
def decode_graph(graph: bytes) -> Graph:
    """Of `JobSpec.graph`. Few are kept, for one may have 256 KiB."""
    return Graph(_decode_tasks(graph))


def task_queues(spec: bytes) -> list[str]:
    """The queues that the tasks of a job with this spec go to."""
    graph = spec and decode_spec(spec).graph
    return [task.queue for task in decode_graph(graph).tasks] if graph else []


def flow_key(group: int, job_id: bytes) -> bytes:
    """Of a `FlowRow`, in the family SCHEDULES."""
    return keys.group_prefix(group) + b"f" + job_id


def encode_flow(row: FlowRow) -> bytes:
    return FORMAT + encode_body(row)


def decode_flow(row: bytes) -> FlowRow:
    return _decode_flow(row_body(row))


def flow_row(flow: JobState, graph: Graph, stored: bytes | None) -> FlowRow:
    """Also of a flow that has none: it has not begun, or was cancelled or skipped before."""
    if stored is not None:
        return decode_flow(stored)
    return FlowRow([TaskState(BLOCKED if flow.status == Status.SCHEDULED else int(Status.CANCELLED))] * len(graph.tasks))


def is_flow(state: JobState) -> bool:
    return state.run is not None and state.run.flow != 0


def awaits_slot(state: JobState) -> bool:
    """Return whether a job is a flow that is parked, or that was cleared and has yet to start again."""
    if state.run is None or state.status != Status.SCHEDULED:
        return False
    return state.run.flow == FLOW_PARKED or (state.run.flow == FLOW_IDLE and state.first_started_at_ms > 0)


def is_parked_flow(state: JobState) -> bool:
    """Return whether a job is a flow that has no timer because it waits for its schedule's `max_concurrency`."""
    return state.held and state.run is not None and state.run.flow == FLOW_PARKED


def is_running_flow(state: JobState) -> bool:
    """Whether it is a flow whose tasks are under way."""
    return state.run is not None and state.run.flow >= FLOW_RUNS
