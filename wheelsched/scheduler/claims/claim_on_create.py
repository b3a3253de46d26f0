"""Claims new jobs in the log entry that creates them, if they are due at once and workers on this node are already waiting for them.

This saves one of the two waits for the log between a create and the start of its job. It is done only if no other job could have a better
right to the worker: the queue has no limit in force and no ready jobs, and its waiting workers can take all of its new jobs.

The claim leases only what its entry has created (`engine/claim_on_create.py`). If it gets nothing, the worker goes on waiting.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from typing import Final, TypeGuard

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.replication.proposals import BatchedProposal, Proposal
from wheelsched.core.errors import Unavailable
from wheelsched.model.command_traits import may_be_due
from wheelsched.model.commands import Acknowledge, ClaimJobsOnCreate, Complete, Create, CreateInOrder, CreateWithKey, Reply
from wheelsched.model.effects import Effect, JobsChanged
from wheelsched.model.rows import TIMER, ClaimedJob, decode_spec
from wheelsched.scheduler.claims.broker import ClaimBroker
from wheelsched.scheduler.firing.timer_loader import TimerLoader
from wheelsched.scheduler.limits.queue_limits import UNLIMITED
from wheelsched.scheduler.ready.queue_registry import QueueRegistry
from wheelsched.scheduler.ready.queues import ClaimWaiter, QueueState

# With more commands than this waiting for the log, jobs take the usual path, whose compiled code costs less per job. The limit also leaves
# room for the claims in the entry of the creates.
PENDING_COMMANDS_MAX: Final = 48
_KEYED: Final = frozenset({CreateWithKey, CreateInOrder})

Inboxes = Iterable[tuple[int, Sequence[Proposal | BatchedProposal]]]  # the commands that wait for the log, by group


class ClaimOnCreate:
    """Leases new jobs to waiting workers in the same log entry that creates the jobs, if they are due at once.

    It adds one `ClaimJobsOnCreate` command per worker to the entry. `on_started(queue, jobs)` is called with the jobs that were leased.
    """

    def __init__(
        self,
        replicas: MultiRaft,
        claims: ClaimBroker,
        queues: QueueRegistry,
        loader: TimerLoader,
        on_started: Callable[[QueueState, list[ClaimedJob]], None],
    ) -> None:
        self._replicas = replicas
        self._claims = claims
        self._queues = queues
        self._loader = loader
        self._on_started = on_started

    def before_entries(self, inboxes: Inboxes, stamp_ms: int) -> None:
        """Add claims for waiting workers to the next log entries, if those entries will create jobs that are due at once.

        Call this just before the queued commands (`inboxes`, by group) are batched into entries. `stamp_ms` is the timestamp that the
        entries will have.
        """
        claims, replicas = self._claims, self._replicas
        if not claims.waiter_count or replicas.inbox_count > PENDING_COMMANDS_MAX or not claims.is_open or self._loader.is_behind:
            return
        for (tenant, name), by_group in _due_creates(inboxes, stamp_ms).items():
            queue = self._queues.get(tenant, name)
            # Jobs in several groups take the usual path, which hands them to a worker together and in order.
            if queue is not None and queue.waiters and len(by_group) == 1:
                ((group, creates),) = by_group.items()
                if queue.settings.limits_keys and not _KEYED.isdisjoint(map(type, creates)):
                    continue
                if self._is_free(queue) and all(map(_is_plain, creates)):
                    self._claim(group, queue, creates)

    def _is_free(self, queue: QueueState) -> bool:
        """Return whether a new job of this queue would go straight to a worker on this node."""
        if queue.ready_count or queue.will_refill or queue.may_take() != UNLIMITED:
            return False
        remote = self._claims.remote
        return not (queue.remote_demand and remote is not None and remote.has_starved(queue))

    def _claim(self, group: int, queue: QueueState, creates: list[Create]) -> None:
        """Propose claims that divide the new jobs among the queue's waiting workers, in the workers' order of arrival.

        Do nothing unless those workers can take all of the jobs.
        """
        shares: list[tuple[ClaimWaiter, list[Create]]] = []
        for waiter in queue.waiters:
            if not waiter.future.done():
                shares.append((waiter, creates[: waiter.jobs_max]))
                if not (creates := creates[waiter.jobs_max :]):
                    break
        else:
            return
        for waiter, share in shares:
            lease_ms = queue.settings.lease_ms if waiter.lease_ms is None else waiter.lease_ms
            command = ClaimJobsOnCreate([create.job_id for create in share], queue.tenant, queue.name, lease_ms, waiter.worker)
            try:
                future = self._replicas.propose(group, command, urgent=True).future
            except Unavailable:
                return
            waiter.leave()
            waiter.is_promised = True
            queue.reserved += len(share)  # so that the jobs count if the queue gets a concurrency limit meanwhile
            future.add_done_callback(partial(self._hand_over, queue, waiter, share))

    def _hand_over(self, queue: QueueState, waiter: ClaimWaiter, creates: list[Create], future: asyncio.Future[list[Reply]]) -> None:
        """Give a waiting worker the jobs that were leased for it. If the worker has disconnected, release the jobs."""
        queue.reserved -= len(creates)
        jobs: list[ClaimedJob] = []
        if future.exception() is None:
            states = future.result()[0].states
            jobs = [ClaimedJob(state, decode_spec(new.spec), new.payload) for state, new in zip(states, creates, strict=True) if state]
            self._on_started(queue, jobs)
            if len(jobs) > 1:
                jobs.sort(key=lambda job: (job.state.priority, job.state.fire_at_ms, job.state.serial))
        if not self._claims.end_promise(waiter, jobs) and jobs:
            self._claims.give_back(jobs)
        self._claims.serve(queue)


def _due_creates(inboxes: Inboxes, stamp_ms: int) -> dict[tuple[str, str], dict[int, list[Create]]]:
    """Return the queued `Create` commands whose jobs may be due at `stamp_ms`, by (tenant, queue) and then by group.

    Return an empty dict if two creates have the same job id, or if a queued command is not a simple create, an acknowledgement or a
    completion. Any other, a `Fire` for example, may make other jobs ready.
    """
    found: dict[tuple[str, str], dict[int, list[Create]]] = {}
    job_ids: set[bytes] = set()
    for group, inbox in inboxes:
        for item in inbox:
            for command in item.commands if isinstance(item, BatchedProposal) else (item.command,):
                if type(command) is Complete or type(command) is Acknowledge:
                    continue
                if not _creates_one_job(command) or command.job_id in job_ids:
                    return {}
                job_ids.add(command.job_id)
                if may_be_due(command, stamp_ms):
                    found.setdefault((command.tenant, command.queue), {}).setdefault(group, []).append(command)
    return found


def _creates_one_job(command: object) -> TypeGuard[Create]:
    """Return whether a command creates a job that is not a flow, and affects no other job."""
    if type(command) is CreateInOrder:
        return not (command.on_conflict or command.close_within_ms or command.is_backdated)
    return type(command) is Create or (type(command) is CreateWithKey and not command.on_conflict and not decode_spec(command.spec).graph)


def _is_plain(create: Create) -> bool:
    """Return whether the new job is for a worker, not a callback, and has no start window or spread that could shift its due time."""
    return not (create.window_ms or create.spread_ms or decode_spec(create.spec).target)


def claimed_on_create(effects: Sequence[Effect]) -> set[int]:
    """Return the serial numbers of the jobs that one log entry both created and claimed, given that entry's effects.

    The set may also include older jobs that the entry claimed.
    """
    return {
        state.serial
        for effect in effects
        if type(effect) is JobsChanged and effect.cause == "claim" and effect.afters[0].started_at_ms == effect.afters[0].created_at_ms
        for state in effect.afters
    }


def without_serials(records: bytes, serials: Container[int]) -> bytes:
    """Return the packed `records` without those of the jobs with these serial numbers."""
    return b"".join([TIMER.pack(*record) for record in TIMER.iter_unpack(records) if record[1] not in serials])
