"""Gathers the attempts of batch handlers, and gives each the outcome of the call that it has shared.

To the rest of the worker, each is an ordinary attempt with a slow handler. A job is blamed only for what happens while it runs alone:

- If a shared call raises or times out, each of its jobs is run again alone, one after the other.
- A job that has too little time left for that is released, which uses no attempt.
- A job that was handed out before always runs alone, because it may be the one that made a call hang or its worker crash.

A job that has waited gets a heartbeat just before the handler does, so that it does not run if it was cancelled meanwhile.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import structlog
from msgspec.structs import replace

from wheelsched.client import NewJob
from wheelsched.core.tracebacks import without_variables
from wheelsched.leasing.clock import mono_ms
from wheelsched.worker.attempt import logs
from wheelsched.worker.attempt.current import local_claim, local_job
from wheelsched.worker.attempt.ending import ending_of, ending_with
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.phases import ShutdownStage
from wheelsched.worker.attempt.scope import Scope
from wheelsched.worker.execution.handlers import Handler, Running, Starter, failed_to_start
from wheelsched.worker.outcomes import Snooze, Stopped, StopReason, message_of, type_name
from wheelsched.worker.tasks.batch_task import BatchTask
from wheelsched.worker.tasks.task import Kind

log = structlog.get_logger("wheelsched.worker")

# The shares of its remaining time that a job may spend waiting for its batch to fill, and waiting for its turn to run alone.
_GATHER_SHARE: Final = 0.25
_TURN_SHARE: Final = 0.5
# A job that has waited for less needs no heartbeat. That spares the batches of a backlog, which fill at once.
_FRESH_MS: Final = 50
# The scope of an attempt that is in no call. It has no job, so it never owns anything.
_NO_SCOPE: Final = Scope()


class _Member:
    """One attempt. `call` is set while a handler has its job."""

    __slots__ = ("call", "context", "job", "running", "since_ms")

    def __init__(self, job: Job, future: asyncio.Future[Any]) -> None:
        self.job = job
        self.context = contextvars.copy_context()
        self.since_ms = mono_ms()
        self.call: _Call | None = None
        self.running = Running(future, self._stop, _NO_SCOPE)

    @property
    def is_pending(self) -> bool:
        return not self.running.future.done()

    def after_share_ms(self, share: float) -> float:
        """Return when the job will have used this share of the time that it had left on arrival."""
        deadline_ms = self.job._signs.deadline_ms
        return float("inf") if deadline_ms is None else self.since_ms + (deadline_ms - self.since_ms) * share

    def end(self, outcome: Any) -> None:
        """End the attempt with a result, an exception or an `Ending`."""
        self.call = None
        self.running.stop = _do_nothing  # This also breaks the cycle between the two objects.
        if self.is_pending:
            self.running.future.set_result(ending_with(self.job, outcome) if isinstance(outcome, BaseException) else outcome)

    def leave_call(self) -> None:
        self.call, self.running.scope, self.job._signs.owned = None, _NO_SCOPE, None

    def dismiss(self) -> None:
        """End the attempt without running it. It uses no attempt, even if its time has run out."""
        is_stopped = self.job._signs.stop_reason(mono_ms()) not in (None, StopReason.TIMEOUT)
        self.end(Stopped() if is_stopped else Snooze(0, count=False))

    def _stop(self) -> None:
        if self.call is None:
            self.dismiss()
        else:
            self.call.on_stopped(self)


class _Call:
    """One call of a handler. Its hooks and its scope have the job `lead`, which is the only member's or else a stand-in."""

    def __init__(self, members: Sequence[_Member], lead: Job, running: Running) -> None:
        self._members = members
        self._lead = lead
        self._running = running
        self._stopped_for: StopReason | None = None
        self._wanted_count = len(members)
        for member in members:
            member.call, member.running.scope = self, running.scope

    def on_stopped(self, member: _Member) -> None:
        """Stop the handler after a timeout or the grace period. A cancellation or a lost lease does that only if no other job is left."""
        signs = member.job._signs
        reason = StopReason.SHUTDOWN if signs.shutdown is ShutdownStage.GRACE_OVER else signs.stop_reason(mono_ms())
        self._wanted_count -= 1
        if reason in (StopReason.CANCEL, StopReason.LOST) and self._wanted_count > 0:
            # A cancelled job keeps its lease while the handler has it. A lost one must leave, or abandoning it would stop the call.
            if reason is StopReason.LOST:
                member.leave_call()
                member.dismiss()
        elif self._stopped_for is None or (reason is StopReason.SHUTDOWN and self._stopped_for is not reason):
            self._stopped_for = reason
            self._lead._signs.stopped_for = self._lead._signs.stopped_for or reason
            self._running.stop()

    def is_cut_short(self) -> bool:
        """Return whether a handler that has returned may have left work undone."""
        lead = self._lead._signs
        return lead.lost_programs or lead.knows_of_stop or any(member.job._signs.knows_of_stop for member in self._members)


@dataclass(slots=True)
class _Gathering:
    """The jobs that wait for one handler. The timer hands them over at `due_ms`."""

    room: int
    members: list[_Member] = field(default_factory=list)
    due_ms: float = float("inf")
    timer: asyncio.Handle | None = None


class Batches:
    """The starter of batch handlers. It calls them through `starters`.

    `room_of` returns how many of a queue's jobs the worker can hold at once. A batch that has this many does not wait for more.
    `check_leases` asks a node about the given lease tokens, and tells the attempts that must stop.
    """

    def __init__(
        self,
        starters: Mapping[Kind, Starter],
        room_of: Callable[[str], int],
        check_leases: Callable[[Sequence[str]], Awaitable[None]] | None = None,
    ) -> None:
        self._starters = starters
        self._check_leases = check_leases
        self._room_of = room_of
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        # By task, and by whether the jobs run alone.
        self._gatherings: dict[tuple[BatchTask, bool], _Gathering] = {}
        self._runs: set[asyncio.Task[None]] = set()

    def start(self, handler: Handler, job: Job) -> Running:
        assert isinstance(handler, BatchTask)
        runs_alone = job._claimed.redelivered
        if (gathering := self._gatherings.get(key := (handler, runs_alone))) is None:
            gathering = self._gatherings[key] = _Gathering(0 if runs_alone else self._room_of(handler.queue))
        gathering.members.append(member := _Member(job, self._loop.create_future()))
        if (count := len(gathering.members)) >= handler.limits.max_size:
            self._hand_over(key)
        elif count >= gathering.room:
            self._hand_over_by(key, 0)
        else:
            self._hand_over_by(key, min(member.since_ms + handler.limits.max_wait_s * 1000, member.after_share_ms(_GATHER_SHARE)))
        return member.running

    def on_room_changed(self) -> None:
        """Hand over the batches that can no longer grow."""
        for key, gathering in self._gatherings.items():
            gathering.room = self._room_of(key[0].queue)
            if len(gathering.members) >= gathering.room:
                self._hand_over_by(key, 0)

    def close(self) -> None:
        while self._gatherings:
            if (timer := self._gatherings.popitem()[1].timer) is not None:
                timer.cancel()
        for run in self._runs:
            run.cancel()

    def _hand_over_by(self, key: tuple[BatchTask, bool], due_ms: float) -> None:
        """Bring the handover forward. Even if it is due now, the other jobs of the same claim still join."""
        gathering = self._gatherings[key]
        if due_ms < gathering.due_ms:
            if gathering.timer is not None:
                gathering.timer.cancel()
            gathering.due_ms = due_ms
            wait_s = (due_ms - mono_ms()) / 1000
            gathering.timer = (
                self._loop.call_later(wait_s, self._hand_over, key) if wait_s > 0 else self._loop.call_soon(self._hand_over, key)
            )

    def _hand_over(self, key: tuple[BatchTask, bool]) -> None:
        gathering, (task, runs_alone) = self._gatherings.pop(key), key
        if gathering.timer is not None:
            gathering.timer.cancel()
        running = self._run(task, gathering.members, runs_alone=runs_alone)
        run = self._loop.create_task(running, name=f"batch {task.queue}", context=self._context.copy())
        self._runs.add(run)
        run.add_done_callback(self._runs.discard)

    async def _run(self, task: BatchTask, members: list[_Member], *, runs_alone: bool) -> None:
        members = await self._still_wanted(members)
        if len(members) > 1 and not runs_alone:
            if await self._call_together(task, members):
                return
        elif members:
            await self._call_alone(task, members.pop(0))  # The first always runs, so that no job is released for ever.
        for member in members:
            if mono_ms() > member.after_share_ms(_TURN_SHARE):
                member.dismiss()
            elif await self._still_wanted([member]):
                await self._call_alone(task, member)

    async def _still_wanted(self, members: Sequence[_Member]) -> list[_Member]:
        """Return the attempts that may start, and end the others."""
        fresh_from_ms = mono_ms() - _FRESH_MS
        tokens = [member.job.lease_token for member in members if member.is_pending and member.since_ms <= fresh_from_ms]
        if tokens and self._check_leases is not None:
            await self._check_leases(tokens)
        return [member for member in members if _may_start(member)]

    async def _call_together(self, task: BatchTask, members: Sequence[_Member]) -> bool:
        """Call the handler with all the jobs, and end their attempts. If the call fails, end none and return False."""
        jobs = [member.job for member in members]
        lead, context = _stand_in_for(jobs), self._context.copy()
        context.run(logs.bind, lead)
        running = context.run(self._start, task, partial(_call_with, task, jobs), lead)
        call = _Call(members, lead, running)
        await _wait_ended(running)
        error = ending_of(lead, running.future).error if running.future.cancelled() or running.future.exception() else None
        # A hook that suppresses the handler's exception leaves None, and the jobs must not all succeed because of one.
        if error is None and (outcomes := running.future.result()) is not None and not call.is_cut_short():
            for member, outcome in zip(members, outcomes, strict=True):
                member.end(outcome)
            return True
        if (reason := lead._signs.stop_reason(mono_ms())) in (None, StopReason.TIMEOUT):
            why = "it timed out" if reason else "it was cut short" if error is None else f"{type_name(error)}: {message_of(error)[:1000]}"
            log.warning("batch_failed", queue=task.queue, jobs=len(jobs), why=why)
        if error is not None:
            without_variables(error)
        await running.scope.wind_up(_do_nothing)
        running.scope.close()
        for member in members:
            member.leave_call()
            member.job._payload, member.job._state = (), None  # The handler may have changed these.
        return False

    async def _call_alone(self, task: BatchTask, member: _Member) -> None:
        running = member.context.run(self._start, task, task, member.job)
        _Call([member], member.job, running)
        await _wait_ended(running)
        member.end(ending_of(member.job, running.future))

    def _start(self, task: BatchTask, handler: Handler, job: Job) -> Running:
        try:
            return self._starters[task.kind].start(handler, job)
        except Exception as error:  # The system has no thread left.
            return failed_to_start(error)


def _call_with(task: BatchTask, jobs: Sequence[Job], _lead: Job) -> Any:
    return task._outcomes_of(jobs)


def _may_start(member: _Member) -> bool:
    """Return whether an attempt still wants to run. If it has been told to stop, end it."""
    if member.job._signs.is_stopping():
        member.dismiss()
    return member.is_pending


async def _wait_ended(running: Running) -> None:
    try:
        await asyncio.wait((running.future,))
    except asyncio.CancelledError:
        running.future.cancel()
        raise


def _stand_in_for(jobs: Sequence[Job]) -> Job:
    """Return the job that hooks and `current_job` see in a shared call. It has only what is true of every job in it.

    The jobs share its `state` and whatever they `own`.
    """
    labels = dict(jobs[0].labels)
    for job in jobs if labels else ():
        if job.labels != labels:
            labels = dict(labels.items() & job.labels.items())
    claimed = local_claim(NewJob(jobs[0].queue, labels=labels))
    lead = local_job(replace(claimed, job_id=claimed.job_id.replace("job_", "batch_")))
    signs, state = lead._signs, lead.state
    signs.is_batched, signs.owned = True, []
    signs.deadline_ms = min((job._signs.deadline_ms for job in jobs if job._signs.deadline_ms is not None), default=None)
    for job in jobs:
        job._state, job._signs.owned = state, signs.owned
    return lead


def _do_nothing() -> None:
    pass
