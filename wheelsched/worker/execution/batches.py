"""Gathers the attempts of batch handlers, and gives each the outcome of the call that it has shared.

To the rest of the worker, each is an ordinary attempt with a slow handler. A job is blamed only for what happens while it runs alone:

- An outcome that the handler has given counts, whatever happens to the other jobs.
- If a shared call raises, each of its jobs is run again alone, one after the other.
- A job is released, which uses no attempt, if it has too little time left for that, or if its call is stopped before its outcome is known.
- A *suspect* is a job that may have made a call hang or its worker crash. Its claim says so, and it runs alone.

A job that has waited gets a heartbeat just before the handler does, so that it does not run if it was cancelled meanwhile.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import structlog

from wheelsched.core.tracebacks import without_variables
from wheelsched.leasing.clock import mono_ms
from wheelsched.worker.attempt import logs
from wheelsched.worker.attempt.ending import ending_of, ending_with
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.phases import ShutdownStage
from wheelsched.worker.attempt.scope import Scope
from wheelsched.worker.execution.handlers import Handler, Running, Starter, failed_to_start
from wheelsched.worker.execution.stand_in import NotShared, StandIn
from wheelsched.worker.outcomes import Fatal, Retry, Snooze, Stopped, StopReason, deciding_error, message_of, type_name
from wheelsched.worker.tasks.batch_task import BatchTask, has_seen_stop, then
from wheelsched.worker.tasks.task import Kind

log = structlog.get_logger("wheelsched.worker")

# The shares of its remaining time that a job may spend waiting for its batch to fill, and waiting for its turn to run alone.
_GATHER_SHARE: Final = 0.25
_TURN_SHARE: Final = 0.5
# A job that has waited for less needs no heartbeat. That spares the batches of a backlog, which fill at once.
_FRESH_MS: Final = 50
# A batch that has waited this long asks whether its queue's limits hold further jobs back. The interval then doubles, up to the maximum.
_ASK_S: Final = 0.1
_ASK_S_MAX: Final = 1.0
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
        self.job._signs.is_suspect = not is_stopped
        self.end(Stopped() if is_stopped else Snooze(0, count=False))

    def _stop(self) -> None:
        if self.call is None:
            self.dismiss()
        else:
            self.call.on_stopped(self)


class _Call:
    """One call of a handler. Its hooks and its scope have the job `lead`, which is the only member's or else a stand-in.

    Attributes:
        outcomes: Those of the members, once the handler has returned and its awaitables have settled.
    """

    running: Running

    def __init__(self, task: BatchTask, members: Sequence[_Member], *, ends_jobs_early: bool) -> None:
        self._task = task
        self._members = members
        self._jobs = [member.job for member in members]
        self._ends_jobs_early = ends_jobs_early
        self._stopped_for: StopReason | None = None
        self._held_count = len(members)
        self._unwanted: set[_Member] = set()
        self.lead = self._jobs[0] if len(members) == 1 else StandIn(self._jobs)
        self.outcomes: list[Any] | None = None

    def start(self, starter: Starter) -> None:
        if len(self._members) > 1:
            logs.bind(self.lead)
        try:
            self.running = starter.start(self._handle, self.lead)
        except Exception as error:  # The system has no thread left.
            self.running = failed_to_start(error)
        for member in self._members:
            member.call, member.running.scope = self, self.running.scope

    def _handle(self, lead: Job) -> Any:
        return then(self._task._outcomes_of(self._jobs, lead, self._on_settled if self._ends_jobs_early else None), self._keep)

    def _keep(self, outcomes: list[Any]) -> None:
        self.outcomes = outcomes

    def _on_settled(self, index: int, outcome: Any) -> None:
        """End a job before the others. The last one stays until the call has ended, together with whatever the call owns."""
        member = self._members[index]
        if member.call is self and self._held_count > 1 and self._is_known(outcome):
            self._let_go(member)
            member.end(outcome)
            if len(self._unwanted) == self._held_count:
                self._stop(StopReason.CANCEL)

    def _let_go(self, member: _Member) -> None:
        member.leave_call()
        self._held_count -= 1
        self._unwanted.discard(member)

    def on_stopped(self, member: _Member) -> None:
        """Stop the handler after a timeout or the grace period. A cancellation or a lost lease does that only if no other job is left."""
        signs = member.job._signs
        reason = StopReason.SHUTDOWN if signs.shutdown is ShutdownStage.GRACE_OVER else signs.stop_reason(mono_ms())
        self._unwanted.add(member)
        if reason not in (StopReason.CANCEL, StopReason.LOST) or len(self._unwanted) == self._held_count:
            self._stop(reason)
        elif reason is StopReason.LOST:
            # A cancelled job keeps its lease while the handler has it. A lost one must leave, or abandoning it would stop the call.
            self._let_go(member)
            member.dismiss()

    def _stop(self, reason: StopReason | None) -> None:
        if self._stopped_for is None or (reason is StopReason.SHUTDOWN and self._stopped_for is not reason):
            self._stopped_for = reason
            self.lead._signs.stopped_for = self.lead._signs.stopped_for or reason
            self.running.stop()

    def _is_known(self, outcome: Any, *, is_from_hook: bool = False) -> bool:
        """Return whether an outcome is its job's own, and not just the effect of a stop or of sharing the call."""
        if not isinstance(outcome, BaseException):
            return True
        if isinstance(error := deciding_error(outcome), NotShared | Stopped) and not is_from_hook:
            return False
        return isinstance(error, Fatal | Retry | Snooze) or not (self.lead._signs.is_stopping() and has_seen_stop(self.lead, self._jobs))

    def end_known(self) -> tuple[list[_Member], BaseException | None]:
        """Once the call has ended, end the attempts whose outcome is known. Return the others, and the error that explains them."""
        future, outcomes, self.outcomes = self.running.future, self.outcomes, None
        error = ending_of(self.lead, future).error if future.cancelled() or future.exception() else None
        is_shared = len(self._members) > 1
        if outcomes is None:
            # Without an error, a hook has suppressed the handler's. The jobs of a shared call must not all succeed because of that.
            if is_shared:
                return [member for member in self._members if member.call is self], error
            outcomes = [Stopped() if error is None and has_seen_stop(self.lead, self._jobs) else None]
        if error is not None:  # It may come from a hook's commit, so no success can stand.
            outcomes = [outcome if isinstance(outcome, BaseException) else error for outcome in outcomes]
        unknown = {
            member: outcome
            for member, outcome in zip(self._members, outcomes, strict=True)
            if isinstance(outcome, BaseException)
            and is_shared
            and member.call is self
            and not self._is_known(outcome, is_from_hook=outcome is error)
        }
        for member, outcome in zip(self._members, outcomes, strict=True):
            if member not in unknown:
                if unknown:
                    member.leave_call()  # What the call has left running may belong to the others.
                member.end(outcome)
        return list(unknown), next(iter(unknown.values()), None)


@dataclass(slots=True)
class _Gathering:
    """The jobs that wait for one handler. The timer hands them over at `due_ms`."""

    members: list[_Member] = field(default_factory=list)
    due_ms: float = float("inf")
    timer: asyncio.Handle | None = None
    asking: asyncio.Task[None] | None = None

    def stop_waiting(self) -> None:
        for waiting in (self.timer, self.asking):
            if waiting is not None:
                waiting.cancel()


class Batches:
    """The starter of batch handlers. It calls them through `starters`.

    `are_slots_taken` returns whether so many attempts, with these lease tokens, leave a queue no slot.
    `check_leases` asks a node about lease tokens, tells the attempts that must stop, and returns whether their queue is full.
    With `has_hooks`, no job ends before its call does, because an `around` hook may yet have to commit its work.
    """

    def __init__(
        self,
        starters: Mapping[Kind, Starter],
        are_slots_taken: Callable[[str, int, Iterable[str]], bool],
        check_leases: Callable[[Sequence[str]], Awaitable[bool]] | None = None,
        *,
        has_hooks: bool,
    ) -> None:
        self._starters = starters
        self._are_slots_taken = are_slots_taken
        self._check_leases = check_leases
        self._has_hooks = has_hooks
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        # By task, and by whether the jobs run alone.
        self._gatherings: dict[tuple[BatchTask, bool], _Gathering] = {}
        self._runs: set[asyncio.Task[None]] = set()
        self._is_check_due = False

    def start(self, handler: Handler, job: Job) -> Running:
        assert isinstance(handler, BatchTask)
        claimed = job._claimed
        runs_alone = claimed.redelivered and claimed.suspect is not False  # Before format 9, a node cannot tell.
        if (gathering := self._gatherings.get(key := (handler, runs_alone))) is None:
            gathering = self._gatherings[key] = _Gathering()
            if handler.limits.max_wait_s > _ASK_S and self._check_leases is not None:
                asking = self._hand_over_if_full(key, self._check_leases)
                gathering.asking = self._loop.create_task(asking, name=f"limits of {handler.queue}", context=self._context.copy())
        gathering.members.append(member := _Member(job, self._loop.create_future()))
        if len(gathering.members) >= handler.limits.max_size:
            self._hand_over(key)
        elif runs_alone:
            self._hand_over_by(key, 0)
        else:
            self._hand_over_by(key, min(member.since_ms + handler.limits.max_wait_s * 1000, member.after_share_ms(_GATHER_SHARE)))
            if not self._is_check_due:
                self.check_slots()
        return member.running

    def check_slots(self) -> None:
        """Hand over the batches that can no longer grow, once the other jobs of the same claim have joined."""
        self._is_check_due = True
        self._loop.call_soon(self._hand_over_stuck)

    def close(self) -> None:
        while self._gatherings:
            self._gatherings.popitem()[1].stop_waiting()
        for run in self._runs:
            run.cancel()

    def _hand_over_stuck(self) -> None:
        """Hand over the largest batch first, because the others can grow into its slots afterwards."""
        self._is_check_due = False
        gatherings = self._gatherings
        for key in sorted(gatherings, key=lambda key: -len(gatherings[key].members)):
            tokens = (member.job.lease_token for gathering in gatherings.values() for member in gathering.members)
            if self._are_slots_taken(key[0].queue, sum(len(gathering.members) for gathering in gatherings.values()), tokens):
                self._hand_over(key)

    async def _hand_over_if_full(self, key: tuple[BatchTask, bool], check_leases: Callable[[Sequence[str]], Awaitable[bool]]) -> None:
        members, pause_s = self._gatherings[key].members, _ASK_S
        while True:
            await asyncio.sleep(pause_s)
            if await check_leases([member.job.lease_token for member in members if member.is_pending][-1:]):
                self._hand_over_by(key, 0)
                return
            pause_s = min(2 * pause_s, _ASK_S_MAX)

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
        gathering.stop_waiting()
        running = self._run(task, gathering.members, runs_alone=runs_alone)
        run = self._loop.create_task(running, name=f"batch {task.queue}", context=self._context.copy())
        self._runs.add(run)
        run.add_done_callback(self._runs.discard)

    async def _run(self, task: BatchTask, members: list[_Member], *, runs_alone: bool) -> None:
        if members := await self._still_wanted(members):
            first_count = 1 if runs_alone else len(members)  # The first call always runs, so that no job is released for ever.
            members = await self._call(task, members[:first_count]) + members[first_count:]
        for member in members:
            if mono_ms() > member.after_share_ms(_TURN_SHARE):
                member.dismiss()
            elif await self._still_wanted([member]):
                await self._call(task, [member])

    async def _still_wanted(self, members: Sequence[_Member]) -> list[_Member]:
        """Return the attempts that may start, and end the others."""
        fresh_from_ms = mono_ms() - _FRESH_MS
        tokens = [member.job.lease_token for member in members if member.is_pending and member.since_ms <= fresh_from_ms]
        if tokens and self._check_leases is not None:
            await self._check_leases(tokens)
        return [member for member in members if _may_start(member)]

    async def _call(self, task: BatchTask, members: Sequence[_Member]) -> list[_Member]:
        """Call the handler, and end the attempts. Return those that must run again alone instead."""
        call = _Call(task, members, ends_jobs_early=not self._has_hooks)
        (members[0].context if len(members) == 1 else self._context.copy()).run(call.start, self._starters[task.kind])
        await _wait_ended(call.running)
        unknown, error = call.end_known()
        if not unknown:
            return []
        if (reason := call.lead._signs.stop_reason(mono_ms())) in (None, StopReason.TIMEOUT):
            why = "it timed out" if reason else "it was cut short" if error is None else f"{type_name(error)}: {message_of(error)[:1000]}"
            log.warning("batch_failed", queue=task.queue, jobs=len(unknown), why=why)
        if error is not None:
            without_variables(error)
        await call.running.scope.wind_up(_do_nothing)
        call.running.scope.close()
        for member in unknown:
            member.leave_call()
            member.job._payload, member.job._state = (), None  # The handler may have changed these.
            if reason is not None:
                member.dismiss()
        return [member for member in unknown if member.is_pending]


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


def _do_nothing() -> None:
    pass
