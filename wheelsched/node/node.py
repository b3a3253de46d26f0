"""A running node, alone or one of several: its life from start to drain, what it lets in, and whether it is ready."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

import structlog
from msgspec.structs import replace

from wheelsched import __version__
from wheelsched.cluster.membership.admin import ClusterAdmin, SingleNodeAdmin
from wheelsched.cluster.membership.reconciler import NodeRemoved
from wheelsched.cluster.membership.reports import Health
from wheelsched.cluster.membership.service import MembershipService
from wheelsched.cluster.replication.fast_path import with_groups
from wheelsched.cluster.routing.router import LOOK_AGAIN_S
from wheelsched.core.errors import Unavailable
from wheelsched.core.ids import PartitionPicker, new_job_id
from wheelsched.core.settings import LimitSettings
from wheelsched.model import keys
from wheelsched.model.audit import NOBODY, Author
from wheelsched.model.commands import AnyCommand, ReleaseHold, Reply
from wheelsched.node.components import Components
from wheelsched.node.self_check import release_workers, watch_disk, watch_leader_health
from wheelsched.services.diagnostics.overview import HELD
from wheelsched.services.views import Readiness

# A dispatcher that has not swept its wheels for this long is stuck, whatever the API can still answer.
STUCK_MS: Final = 5_000
# How long a node that stops waits for what it began for other nodes: several round trips, and little of a restart.
SETTLE_S: Final = 0.5


log = structlog.get_logger()


class Node(Components):
    """`api` calls its parts. What concerns one job or schedule is done by the node that leads its group (`leaders`), all else by any.

    Milliseconds and bytes in and out. What changes state raises `Unavailable` before anything was accepted, or `OutcomeUnknown` after;
    refusals come back in `Reply.refusal`."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._single_node_admin = SingleNodeAdmin(
            self.settings, self.replicas, (*range(self.group_count), keys.META_GROUP), self.clock, release=__version__, health=self.health
        )
        self._draining = False
        self._partition_picker = PartitionPicker(self.rng)
        self._stop = asyncio.Event()
        self.removed = ""  # why the node is no member any more, and ended by itself
        self.started_at_s = time.time()
        self.background_tasks["disk"] = partial(watch_disk, self, self.stop)
        if self.network is not None:
            self.background_tasks |= {
                "fitness": partial(watch_leader_health, self),
                "polls": partial(release_workers, self),
                "membership": self._run_membership,
            }

    def join(self, membership: MembershipService) -> None:
        """Who else belongs to the cluster; before `run`."""
        self.membership = membership
        self.leaders.serve_raw(membership.METHODS, lambda _sender, method, body: membership.answer(method, body))

    @property
    def cluster(self) -> ClusterAdmin | SingleNodeAdmin:
        """Members, groups and their changes."""
        return self._single_node_admin if self.membership is None else self.membership.admin

    # Life.

    async def start(self) -> None:
        """Replay the log, load what is due and near. Call once, before `run`."""
        entries = self.replicas.recover()
        self._started = True
        self._read_settings()
        await self.replicas.lead_alone()
        if self.network is None:
            self.upgrade.propose_single_node()
            await self.replicas.apply_alone()
        await self.dispatcher.load()
        self.queues.load()
        log.info("node_loaded", entries_replayed=entries, timers=len(self.dispatcher.timers))

    async def run(self, *, settles: bool = True) -> None:
        """Serve until `stop`; then hand over what is led, apply what is in the log, flush and close the store. Raises what stopped it
        otherwise.

        On a virtual clock nothing happens by itself but what is due at the start; `settles` False leaves that to `time_travel`, too.
        """
        if settles and self.clock_is_virtual:
            self.background_tasks["settling"] = self.time_travel.settle
        transport = None if self.network is None else self.network.transport
        try:
            async with asyncio.TaskGroup() as tasks:
                replicas = tasks.create_task(self.replicas.run(), name="replicas")
                others = [tasks.create_task(run_task(), name=name) for name, run_task in self.background_tasks.items()]
                watching = tasks.create_task(_watch_transport(transport), name="transport")
                await self._stop.wait()
                await self._hand_over()
                # Dispatch ends first: a timer that fires or a lease that runs out meanwhile could not be proposed any more.
                for task in others:
                    task.cancel()
                await asyncio.wait(others)
                self.replicas.stop()
                await replicas
                watching.cancel()
        finally:
            if transport is not None:
                transport.cancel()
                await asyncio.wait({transport})
            self.replicas.abort()
            self.store.close()

    def drain(self) -> None:
        """Refuse new work and answer every long poll; what is under way goes on."""
        if not self._draining:
            self._draining = True
            self.backups.drain()
            log.info("node_draining", waiters=self.dispatcher.claims.waiter_count)
            self.dispatcher.claims.drain(list(self.dispatcher.queues))
            if self.remote_claims is not None:
                self.remote_claims.drain()

    def stop(self) -> None:
        """Make `run` return once leaderships are handed over and everything proposed has been applied."""
        self.drain()
        self._stop.set()

    async def _hand_over(self) -> None:
        """So that nobody waits for an election."""
        claims = self.remote_claims
        if claims is None:
            return
        # What was leased for a worker of another node is to reach it, else it waits for the end of its lease.
        await claims.settle(SETTLE_S)
        left = await self.replicas.hand_over()
        claims.offers.is_closed = True  # of groups that nobody took over: it would be leased and not delivered
        log.info("leaderships_handed_over", left=left)
        await claims.settle(SETTLE_S)
        until_ms = self.clock.mono_ms() + int(SETTLE_S * 1000)
        while self.leaders.has_waiting and self.clock.mono_ms() < until_ms:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_AGAIN_S)

    async def _run_membership(self) -> None:
        if self.membership is not None:
            try:
                await self.membership.run()
            except NodeRemoved as removed:
                log.error("node_removed", reason=str(removed))
                self.removed = str(removed)
                self.leaders.is_removed = True
                self.stop()

    # Admission and commands.

    def new_job_id(self) -> bytes:
        return new_job_id(self.clock.wall_ms(), self.rng)

    def new_job_ids(self, tenant: str, count: int) -> list[bytes]:
        """For jobs that a caller makes without keys. Spread one by one where something counts on that: other nodes, which are to have
        their part of any batch, and `max_due_per_minute`, of which each group has its part."""
        now_ms = self.clock.wall_ms()
        if self.replicas.groups_share_fate and not self.quotas.minute_max(tenant):
            return self._partition_picker.take(count, now_ms, self.replicas.entry_count)
        return [new_job_id(now_ms, self.rng) for _ in range(count)]

    def check_admission(self, *, new_jobs: bool = True) -> None:
        """Raise `Unavailable` where a call cannot be taken now: draining, not ready, loop lagging. The disk being low refuses only what
        makes `new_jobs`: claiming and ending the jobs there are is what frees it."""
        if self._draining:
            raise Unavailable("the node is shutting down; retry shortly", retry_after_s=1)
        if new_jobs and not self.store.writable:
            raise Unavailable(
                "the disk is nearly full, so new jobs are rejected while existing jobs continue; free space in the data directory",
                retry_after_s=10,
            )
        if self.lag.lag_ms > self.settings.scheduler.loop_lag_max_ms:
            raise Unavailable("the node is overloaded; retry shortly", retry_after_s=1)

    async def propose(self, command: AnyCommand) -> Reply:
        """Through the log of the job's group, wherever that is led; returns when it is applied, and so durable. Not for commands that may
        take a schedule's next occurrence away: see `JobService.change`."""
        return (await self.propose_many((command,)))[0]

    async def propose_many(self, commands: Sequence[AnyCommand]) -> list[Reply]:
        """The same for many, in order, with one wait."""
        self.queues.note_all(commands)
        return await self.leaders.propose(with_groups(commands, self.group_count))

    async def release_hold(self, author: Author = NOBODY) -> bool:
        """Let a cluster that was restored on hold dispatch from now on; False where it was not on hold."""
        return not (await self.leaders.propose_meta(ReleaseHold(author))).replayed

    def use_limits(self, limits: LimitSettings) -> None:
        """For calls from now on."""
        self.settings = replace(self.settings, limits=limits)
        if self.membership is not None:
            self.membership.tell_settings(self.settings)

    # What operators see.

    @property
    def is_stuck(self) -> bool:
        return not self.clock_is_virtual and self.clock.mono_ms() - self.dispatcher.firing.swept_at_mono_ms > STUCK_MS

    def readiness(self) -> Readiness:
        """Return whether this node can serve requests as well as any other could (see `cluster/routing/reachability.py`),
        and if not, why."""
        reasons = []
        if self._draining:
            reasons.append("the node is shutting down")
        if not self.store.writable:
            reasons.append("the disk is nearly full, so new jobs are rejected")
        if self.is_stuck:
            reasons.append("the dispatcher has not checked its timers for 5 s")
        if not self.time_travel.is_settled:
            reasons.append("the node is still handling schedule occurrences that were missed while it was down")
        if self.dispatcher.on_hold:
            reasons.append(HELD)
        if self.network is not None and self.network.clock_guard is not None:
            reasons += self.network.clock_guard.reasons()
        if self.network is not None and (reason := self.leaders.reach.reason()):
            reasons.append(reason)
        return Readiness(not reasons, tuple(reasons))

    def health(self) -> Health:
        """What any node shows of this one."""
        free_bytes = self.store.statistics().disk_free_bytes
        lag_ms = self.dispatcher.firing.lag_ms()
        return Health(self.readiness().reasons, free_bytes, lag_ms, self.zones.version, self.leaders.reach.unreached)


async def _watch_transport(transport: asyncio.Task[None] | None) -> None:
    """Raise what broke the transport, if it does."""
    if transport is not None:
        await asyncio.wait({transport})
        transport.result()
