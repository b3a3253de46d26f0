"""The rules for flows, which are jobs that consist of a graph of tasks.

A flow and its tasks live in one group. One command therefore ends a task, starts the tasks that follow it and, if it was the last, ends the
flow, so nothing can be lost in between. A task has no job until it starts. Whenever a task ends, its successors are checked against the
statuses of their predecessors (Kahn's algorithm, 1962, but without a stored in-degree that could drift). `flow_rerun.py` runs part of a
flow again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from wheelsched.core.ids import flow_task_id, next_task_id
from wheelsched.core.own_labels import DETAILS_LABEL, with_payload_details
from wheelsched.engine import replaced_jobs
from wheelsched.engine.attempt_data import drop_checkpoint
from wheelsched.engine.context import CANCEL_REQUESTED, CANCELLED, DEAD, SUCCEEDED, ApplyContext, placed
from wheelsched.engine.flow_concurrency import slots_of
from wheelsched.engine.stable_keys import with_key_of
from wheelsched.model import keys
from wheelsched.model.commands import Create
from wheelsched.model.flows import (
    BLOCKED,
    NOT_FAILED,
    NOT_NEEDED,
    STARTED,
    UNENDED,
    UPSTREAM_FAILED,
    FlowTaskDefinition,
    FlowTaskProgressRecord,
    decode_graph,
    encode_flow,
    flow_key,
    flow_row,
    is_flow,
)
from wheelsched.model.rows import (
    JobSpec,
    JobState,
    decode_attempt,
    decode_spec,
    encode_spec,
    idempotency_instant_ms,
    is_final,
    split_job,
    with_default_retention,
)
from wheelsched.model.schedules import FLOW_CANCELLING, FLOW_IDLE, FLOW_PARKED, FLOW_RUNS, NO_RUN, ScheduleRunPhase
from wheelsched.model.states import Status

_FREE: Final = int(ScheduleRunPhase.FREE)
# How many history rows are searched for a task's last error, and how many characters of it the flow's error quotes.
_VERSIONS_BACK, _ERROR_LENGTH_MAX = 8, 600


def held(state: JobState, spec: JobSpec) -> JobState:
    """Return a copy of a new job's state that marks the job as a flow (a graph of tasks).

    The copy also has `held` set, so that the watermark never makes the flow QUEUED. Workers claim a flow's tasks, never the flow itself.
    """
    graph = decode_graph(spec.graph)
    return replace(state, held=True, run=replace(state.run or NO_RUN, flow=FLOW_IDLE, flow_width=graph.width, flow_size=len(graph.tasks)))


def begin_if_due(context: ApplyContext, state: JobState) -> JobState:
    """Start a flow's first tasks if it is due and its schedule lets it run. Return the job's state, unchanged if it is not a flow."""
    run = state.run
    if run is None or run.flow != FLOW_IDLE or run.phase < _FREE or state.fire_at_ms > context.stamp_ms:
        return state
    if (slots := slots_of(context, state)) is not None:
        if not slots.free_count():
            parked = replace(state, run=replace(run, flow=FLOW_PARKED))
            context.change("park", state, parked)
            slots.park(parked)
            return parked
        slots.take(state)
    flow = FlowUpdater(context, state)
    flow.move("started", flow.staged(FLOW_RUNS))
    if state.job_key:
        replaced_jobs.on_start(context, state)
    flow.advance(range(len(flow.tasks)))
    return flow.state


def pass_slot_on(context: ApplyContext, state: JobState) -> None:
    """Free the `max_concurrency` slot of a flow that has ended or was postponed, and start its schedule's first waiting flow."""
    if (slots := slots_of(context, state)) is not None:
        slots.release(state)
        if (first := slots.unpark_first()) is not None:
            begin_if_due(context, first)


def task_ended(context: ApplyContext, job: JobState) -> None:
    """Record that a task's job has finished, and advance its flow."""
    if (found := flow_of(context, job)) is not None:
        flow, index = found
        flow.tasks[index] = _ended(job)
        if job.status == SUCCEEDED and context.group_state.format >= 4:
            _drop_later_checkpoints(context, flow, index)
        flow.advance(flow.graph.following[index])


def _drop_later_checkpoints(context: ApplyContext, flow: FlowUpdater, index: int) -> None:
    """Delete the checkpoints of all tasks that depend on the one at `index`, at any distance, because they predate its new result.

    A task behind one that is UPSTREAM_FAILED has not waited for this result, so it keeps its checkpoint.
    """
    later, left = set[int](), [index]
    while left:
        found = {each for each in flow.graph.following[left.pop()] if flow.tasks[each].status != UPSTREAM_FAILED} - later
        later |= found
        left += found
    for each in sorted(later):
        if job_id := flow.tasks[each].job_id:
            drop_checkpoint(context, context.txn.state(job_id))


def flow_of(context: ApplyContext, job: JobState) -> tuple[FlowUpdater, int] | None:
    """Return the flow that a task's job belongs to, and the task's index in that flow.

    Return None if the flow has been deleted. A newer flow can get the same id by reusing the idempotency key, but is not mistaken for the
    deleted flow.
    """
    run = job.run
    assert run is not None
    state = context.txn.state(run.flow_run)
    if state is None or not is_flow(state) or context.txn.get(keys.SCHEDULES, flow_key(context.group, run.flow_run)) is None:
        return None
    flow = FlowUpdater(context, state)
    index = flow.graph.index_by_name.get(run.flow_task)
    return (flow, index) if index is not None and flow.tasks[index].job_id == job.job_id else None


def cancel(context: ApplyContext, state: JobState, *, actor: str, detail: str) -> JobState:
    """Cancel a flow that has started.

    Waiting tasks become CANCELLED and running tasks CANCEL_REQUESTED. The flow ends when its last task does.
    """
    flow = FlowUpdater(context, state)
    flow.detach()
    for index, task in enumerate(flow.tasks):
        # While a tenant is being deleted, a task's job may be gone before the flow's job.
        job = context.txn.state(task.job_id) if task.status == STARTED else None
        if job is None:
            if task.status in UNENDED:
                flow.tasks[index] = FlowTaskProgressRecord(CANCELLED, task.job_id)
        elif job.status != CANCEL_REQUESTED and is_final(job := context.cancel(job, actor=actor, detail="its flow was cancelled")):
            flow.tasks[index] = _ended(job)
    flow.store()
    if flow.is_over:
        flow.end("cancel", CANCELLED, actor=actor, detail=detail)
    else:
        flow.move("cancel", flow.staged(FLOW_CANCELLING), actor=actor, detail=detail)
    return flow.state


def cancel_dead(context: ApplyContext, before: JobState, *, actor: str) -> JobState:
    """Make a DEAD flow CANCELLED, so that redriving dead letters does not resume it. Its tasks stay as they are."""
    after = replace(before, status=CANCELLED, version=before.version + 1, updated_at_ms=context.time_ms, finished_at_ms=context.time_ms)
    done = context.take_done(before)
    context.put_done(replace(done, state=after))
    context.record_event("cancel", before, after, actor=actor)
    context.change("cancel", before, after)
    return after


def next_status(task: FlowTaskDefinition, before: set[int]) -> int:
    """Decide what happens to a flow's task, given the statuses of the tasks that it depends on (`before`). Return one of:

    - STARTED: the task may run now.
    - BLOCKED: it must keep waiting.
    - UPSTREAM_FAILED: it will not run, because a dependency failed.
    - NOT_NEEDED: it will not run, because it handles a failure that did not happen, or depends on such a task.
    """
    has_failure = not before <= NOT_FAILED
    if has_failure and not task.when_ended:
        return UPSTREAM_FAILED
    if not before.isdisjoint(UNENDED):
        return BLOCKED
    if task.when_failed:
        return STARTED if has_failure else NOT_NEEDED
    return STARTED if task.when_ended or NOT_NEEDED not in before else NOT_NEEDED


class FlowUpdater:
    """A flow's graph and task states, decoded so that a command can change them.

    Callers change `tasks` in place, and then call `advance` or `store` to write it.
    """

    def __init__(self, context: ApplyContext, state: JobState) -> None:
        assert state.run is not None
        self._context = context
        self.state = state
        spec, self._payload = split_job(context.done_row(state).job if is_final(state) else context.job_row(state))
        self._spec = decode_spec(spec)
        self.graph = decode_graph(self._spec.graph)
        self._key = flow_key(context.group, state.job_id)
        self._row = flow_row(state, self.graph, context.txn.get(keys.SCHEDULES, self._key))
        self.tasks = self._row.tasks
        self._run_link = replace(state.run, schedule_id=b"", phase=_FREE, flow=0, flow_width=0, flow_run=state.job_id, payload_queue="")

    @property
    def is_over(self) -> bool:
        return not any(task.status in UNENDED for task in self.tasks)

    @property
    def is_being_cancelled(self) -> bool:
        return self._context.visible_status(self.state) is Status.CANCEL_REQUESTED

    def advance(self, indexes: Iterable[int]) -> None:
        """Start the tasks at these indexes that are ready, and end the flow if all its tasks have ended."""
        for index in self.decide(indexes):
            self.tasks[index] = FlowTaskProgressRecord(STARTED, self._start(index).job_id)
        self.store()
        if self.is_over:
            self.end("ended", CANCELLED if self.is_being_cancelled else DEAD)

    def decide(self, indexes: Iterable[int]) -> list[int]:
        """Check the dependencies of the waiting tasks at `indexes`. Return the sorted indexes of the tasks that may now start.

        A task that can never run is marked UPSTREAM_FAILED or NOT_NEEDED. The tasks that depend on it are then checked too, and may appear
        in the result.
        """
        ready = set()
        left = deque(indexes)
        while left:
            index = left.popleft()
            if self.tasks[index].status != BLOCKED:
                continue
            task = self.graph.tasks[index]
            before = {self.tasks[earlier].status for earlier in task.after}
            if (status := next_status(task, before)) == STARTED:
                ready.add(index)
            elif status != BLOCKED:
                self.tasks[index] = FlowTaskProgressRecord(status, self.tasks[index].job_id)
                left += self.graph.following[index]
        return sorted(ready)

    def detach(self) -> None:
        """Delete the flow's row until the next `store`, so that the tasks that the caller cancels do not notify the flow."""
        self._context.txn.delete(keys.SCHEDULES, self._key)

    def store(self) -> None:
        self._context.txn.put(keys.SCHEDULES, self._key, encode_flow(self._row))

    # Methods that change the flow's own job.

    def staged(self, stage: int) -> JobState:
        """Return a copy of the flow's job state with the version incremented and `run.flow` set to `stage`. Nothing is stored.

        `stage` is a `FLOW_` constant that says whether the flow is idle, running, being cancelled or waiting for its turn.
        """
        state, now_ms = self.state, self._context.time_ms
        assert state.run is not None
        run, started_at_ms = replace(state.run, flow=stage), state.first_started_at_ms or now_ms
        return replace(state, version=state.version + 1, updated_at_ms=now_ms, first_started_at_ms=started_at_ms, run=run)

    def move(self, cause: str, after: JobState, *, actor: str = "scheduler", detail: str = "") -> None:
        """Store a new state of the flow's own job, and record the transition in its history."""
        self._context.record_event(cause, self.state, after, actor=actor, detail=detail)
        self._context.change(cause, self.state, after)
        self.state = after

    def end(self, cause: str, otherwise: int, *, actor: str = "scheduler", detail: str = "") -> None:
        """Finish the flow as SUCCEEDED if no task has failed, and with the status `otherwise` if one has."""
        context, error = self._context, self._error()
        after = replace(self.staged(FLOW_IDLE), status=otherwise if error else SUCCEEDED, held=False, finished_at_ms=context.time_ms)
        context.record_event(cause, self.state, after, actor=actor, error=error, detail=detail)
        self.state = context.finish(cause, self.state, after, error=error)

    def _error(self) -> bytes:
        for task, ended in zip(self.graph.tasks, self.tasks, strict=True):
            if ended.status not in (SUCCEEDED, UPSTREAM_FAILED, NOT_NEEDED):
                message = f"task {task.name} is {Status(ended.status).name}"
                if ended.finished_at_ms and (why := _last_error(self._context, ended.job_id)):
                    message += f": {_format_error(why)[:_ERROR_LENGTH_MAX]}"
                return msgspec.json.encode({"type": "task_failed", "message": message})
        return b""

    # Methods that start the jobs of its tasks.

    def _start(self, index: int) -> JobState:
        """Start the task at `index`, and return the state of its job.

        If the task ran before without succeeding, its previous job runs again and keeps its idempotency key. A task that succeeded gets a
        new job with a new key, because no idempotency key may succeed twice.
        """
        context, task, last_id = self._context, self.graph.tasks[index], self.tasks[index].job_id
        context.wants_fire = True
        last = context.txn.state(last_id) if last_id else None
        if last is None or last.status == SUCCEEDED:
            return self._create(task, self._new_job_id(task, last_id))
        _, due_ms = placed(last_id, context.stamp_ms, decode_spec(task.spec).window_ms)
        return context.revive(last, context.waiting_again(last, due_ms), actor="scheduler")

    def _new_job_id(self, task: FlowTaskDefinition, last_id: bytes) -> bytes:
        """Return the id of a task's next job. From format 4 on, it does not depend on the order in which the flow's branches finish."""
        context, flow = self._context, self.state
        self._row.job_count += 1
        if context.group_state.format < 4:
            return flow_task_id(flow.job_id, flow.serial, self._row.job_count)
        job_id = last_id or flow.job_id
        while True:
            job_id = next_task_id(job_id, idempotency_instant_ms(flow), task.name)
            if context.txn.state(job_id) is None:  # a purged flow with the same id and time may have left its tasks behind
                return job_id

    def _create(self, task: FlowTaskDefinition, job_id: bytes) -> JobState:
        context, flow = self._context, self.state
        spec = replace(decode_spec(task.spec), traceparent=self._spec.traceparent)
        spec = with_default_retention(spec, self._spec.retention_ms, self._spec.dead_retention_ms)
        payload, run_link = task.payload, replace(self._run_link, flow_task=task.name)
        if not payload and not spec.payload_ref:
            payload, spec = self._payload, replace(spec, payload_ref=self._spec.payload_ref)
            run_link = replace(run_link, payload_queue=flow.queue)
            if DETAILS_LABEL in self._spec.labels and context.group_state.format >= 9:
                spec = replace(spec, labels=with_payload_details(spec.labels, self._spec.labels[DETAILS_LABEL]))
        priority = flow.priority if task.priority == -1 else task.priority
        wanted = Create(job_id, flow.tenant, task.queue, priority, -1, 0, spec.window_ms, 0, encode_spec(spec), payload)
        state = with_key_of(context, replace(context.new_job(wanted, context.stamp_ms), run=run_link), flow)
        context.put_job(state, wanted.spec, payload)
        context.change("create", None, state)
        return state


def _ended(job: JobState) -> FlowTaskProgressRecord:
    return FlowTaskProgressRecord(job.status, job.job_id, job.first_started_at_ms, job.finished_at_ms)


def _last_error(context: ApplyContext, job_id: bytes) -> bytes:
    job = context.txn.state(job_id)
    for version in range(job.version, max(job.version - _VERSIONS_BACK, 1), -1) if job else ():
        row = context.txn.get(keys.ATTEMPTS, keys.attempt_key(context.group, job_id, version))
        if row is not None and (error := decode_attempt(row).error):
            return error
    return b""


class _JobErrorBody(msgspec.Struct):
    """The shape of an error as the SDK and the scheduler write it."""

    message: str
    type: str = ""


_decode_error: Final = msgspec.json.Decoder(str | _JobErrorBody).decode


def _format_error(error: bytes) -> str:
    try:
        decoded = _decode_error(error)
    except (msgspec.DecodeError, UnicodeError):
        return error.decode(errors="replace")
    return decoded if isinstance(decoded, str) else ": ".join(filter(None, (decoded.type, decoded.message)))
