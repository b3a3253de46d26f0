"""One loop for all groups of the node, each replicated by Raft: step messages, cut entries, write, send, sync, apply, answer.

A turn is synchronous; what it does, and in which order, is `_iterate`. All groups share one batch and one fsync, and everything for one
peer leaves in one `send`. Turns go on while an fsync is under way (pipelining); new entries are cut only when the ones before them are
durable, so load makes entries larger, not fsyncs more frequent (group commit).

`leads(group)`: this node may act for the group. It holds from the moment that everything committed before its term is applied, and all that
it proposed under a lease which lapsed, while a majority is known to have heard of it so lately that nobody else can be elected. The lease
makes nothing true: it only lets effects out. Where it ends `on_follow` is called before anything else happens, where it begins `on_lead`;
in between every applied entry's effects are given to `on_effects`. So whoever builds its memory from the rows in `on_lead` misses nothing.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from functools import cached_property

from wheelsched.cluster.replication.apply import Applier, EffectSink
from wheelsched.cluster.replication.apply_queue import ApplyQueue
from wheelsched.cluster.replication.compaction import LogCompactor
from wheelsched.cluster.replication.conf_change import check_change
from wheelsched.cluster.replication.fast_path import by_group
from wheelsched.cluster.replication.leadership import LeadershipTracker
from wheelsched.cluster.replication.log_writer import LogWriter
from wheelsched.cluster.replication.peers import Outbox, Peers
from wheelsched.cluster.replication.proposal_queue import ProposalQueues, fail_all
from wheelsched.cluster.replication.proposals import RUN_COMMANDS_MIN, Batch, Proposal, ProposalRun, command_bytes
from wheelsched.cluster.replication.recovery import load_replica
from wheelsched.cluster.replication.removal import REMOVAL_CHECK_MS, ReplicaRemoval, is_removal_notice
from wheelsched.cluster.replication.replica import ConfigurationChange, Replica
from wheelsched.cluster.replication.settings import GroupStatus, PeerProgress, ReplicaSettings
from wheelsched.cluster.replication.snapshot_transfer import SnapshotTransfers
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown, Unavailable
from wheelsched.core.limits import ENTRY_COMMANDS_MAX
from wheelsched.engine import JobCache
from wheelsched.model.command_traits import NEEDS_LEASE
from wheelsched.model.commands import AnyCommand, Complete, Create
from wheelsched.model.effects import Effect
from wheelsched.model.keys import META_GROUP
from wheelsched.model.rows import GroupState
from wheelsched.raft import AnyMessage, Append, Change, ChangeKind, Configuration, InstallSnapshot, PreVoteRequest, Verdict, is_sound
from wheelsched.store import Store
from wheelsched.store.raftlog import RaftLog

__all__ = ["MultiRaft", "ReplicaSettings"]


# The loop never starves sockets and timers: what is left is first in the next turn.
MESSAGES_PER_ITERATION_MAX, DRAIN_BUDGET_MS = 1_000, 5
# From so many commands on the node is busy (a Fire with its Claim are two), and waits so long at most for more: 3 to 8 % less CPU.
GATHER_FROM, GATHER_MS = 3, 3
GATHER_PASSES_MAX = 8
# Turns written and not durable. Behind a disk that slow nothing is taken any more, heartbeats included.
WRITES_UNSYNCED_MAX = 8
INBOUND_MESSAGES_MAX = 20_000
# No proposals for a group that is so far behind in applying.
APPLY_BACKLOG_MAX = 20_000
STOP_WAIT_MS = 2_000


def _ignore(_group: int) -> None:
    pass


class MultiRaft:
    """All groups of this node. `on_effects(group, effects)` is called once for each applied entry while this node leads the group, before
    the entry's replies; `on_lead(group)` and `on_follow(group)` where that begins and ends; `on_replaced(group)` where a snapshot took the
    place of all rows of a group, or they were dropped because this node left it. All are plain functions and must not raise."""

    def __init__(
        self,
        store: Store,
        raft_log: RaftLog,
        clock: Clock,
        rng: Rng,
        peers: Peers,
        node_id: int,
        groups: Sequence[int],
        *,
        first_configuration: Callable[[int], Configuration],
        on_effects: EffectSink,
        on_lead: Callable[[int], None] = _ignore,
        on_follow: Callable[[int], None] = _ignore,
        on_replaced: Callable[[int], None] = _ignore,
        on_commit_ms: Callable[[float], None] = lambda _ms: None,
        commands_max: Callable[[int, Sequence[Proposal | ProposalRun]], int] = lambda _group, _inbox: ENTRY_COMMANDS_MAX,
        settings: ReplicaSettings | None = None,
    ) -> None:
        """`first_configuration(group)`: its members when the cluster was made; asked for a group that has none on record. One without
        voters: this node waits for a snapshot. Finishes what a crash left of an installation."""
        self.node_id = node_id
        self.settings = settings or ReplicaSettings()
        self._store = store
        self._log = raft_log
        self._clock = clock
        self._peers = peers
        self._on_effects = on_effects
        self._on_replaced = on_replaced
        self._commands_max = commands_max
        self._replicas = {group: load_replica(store, raft_log, group, node_id, self.settings, rng, first_configuration) for group in groups}
        self._is_alone = all(replica.is_alone() for replica in self._replicas.values())
        self._applier = Applier(store, raft_log, on_effects=self._give_effects, digest_window=self.settings.digest_window)
        self._dirty: dict[Replica, None] = {}  # replicas whose Raft core may have work, as an ordered set
        self._wake = asyncio.Event()
        self._outbox = Outbox(peers)
        self._inboxes = ProposalQueues()
        self._leaderships = LeadershipTracker(clock, self.settings, self._inboxes, self._touch, on_lead, on_follow)
        self._snapshots = SnapshotTransfers(store, raft_log, peers, self.settings, self._touch, self._enqueue_message)
        self._removal = ReplicaRemoval(store, raft_log, self.settings, rng, self._outbox.add, self._on_removed)
        self._compactor = LogCompactor(store, raft_log, peers, self.settings, self._snapshots)
        self._committed = ApplyQueue(
            self._applier,
            raft_log,
            clock,
            self.settings,
            self._inboxes,
            self._removal,
            self._compactor,
            dirty=self._dirty,
            touch=self._touch,
            review=self._review,
            on_configuration=self._on_configuration,
        )
        self._writer = LogWriter(
            store,
            raft_log,
            clock,
            self.settings,
            tuple(self._replicas.values()),
            outbox=self._outbox,
            snapshots=self._snapshots,
            leaderships=self._leaderships,
            committed=self._committed,
            job_cache=self.job_cache,
            dirty=self._dirty,
            wake=self._wake,
            review=self._review,
            on_replaced=on_replaced,
            on_commit_ms=on_commit_ms,
        )
        self._check_ticks = max(REMOVAL_CHECK_MS // self.settings.tick_ms, 1)
        self._inbound: deque[tuple[Replica, AnyMessage]] = deque()
        self._idle = asyncio.Event()
        self._idle.set()
        self._tick_due = False
        self._tick_count = 0
        self._stopping = False
        self._stop_at_ms = 0
        self.fires_along = True
        self.iteration_count = 0
        self.entry_count = 0
        self.dropped_count = 0  # messages of others that were not fit to be stepped

    def recover(self) -> int:
        """Apply what the log holds beyond the applied index and is known to be committed; call once, before `run`, which applies what
        turns out to be. Returns the number of entries."""
        for replica in self._replicas.values():
            self._dirty[replica] = None
        self._writer.collect()
        count = len(self._committed.entries)
        while self._committed.entries:
            self._committed.apply_next()
        for replica in self._replicas.values():
            if replica.is_alone():
                replica.raft.campaign()  # there is nobody to wait for
                self._touch(replica)
        return count

    async def lead_alone(self) -> None:
        """Lead the groups in which nobody else has a vote, before `run`: who is alone acts for its groups from the first moment on."""
        while any(replica.is_alone() and not self._leaderships.leads(replica) for replica in self._replicas.values()):
            await self._iterate_and_sync()

    async def apply_alone(self) -> None:
        """Apply everything that was proposed, before `run`. Only a single node can do this, because it needs no other vote."""
        while not self._is_idle():
            await self._iterate_and_sync()

    async def _iterate_and_sync(self) -> None:
        self._iterate()
        await self._writer.sync_now()

    # ---- what others ask

    def watermark_ms(self, group: int) -> int:
        return self._replicas[group].state.watermark_ms

    def feed_head(self, group: int) -> tuple[int, int]:
        """The position in the feed behind all that was applied here."""
        state = self._replicas[group].state
        return state.time_ms, state.event_count

    def group_state(self, group: int) -> GroupState:
        """As applied here; not to be changed."""
        return self._replicas[group].state

    def applied_index(self, group: int) -> int:
        """Of the last entry whose rows are here."""
        return self._replicas[group].state.applied_index

    @property
    def groups_share_fate(self) -> bool:
        """Whether what is proposed together can only come to nothing together: nobody else could lead any of the groups."""
        return self._is_alone

    @property
    def inbox_count(self) -> int:
        return self._inboxes.count

    @property
    def job_cache(self) -> JobCache:
        return self._applier.job_cache

    def leads(self, group: int) -> bool:
        """Whether this node may act for the group at this instant."""
        return self._leaderships.leads(self._replicas[group])

    def leader_of(self, group: int) -> int | None:
        """The id of the node that leads the group, as far as this one knows."""
        return self._replicas[group].leader

    def term_of(self, group: int) -> int:
        """The latest term this node has heard of. Used by cluster/routing/router.py to tell which news of a leader is newer."""
        return self._replicas[group].raft.term

    def configuration(self, group: int) -> Configuration:
        """The group's members, as applied here."""
        return self._replicas[group].raft.configuration

    def status(self, group: int) -> GroupStatus:
        replica = self._replicas[group]
        status = replica.raft.status()
        peers = {node: PeerProgress(peer.state, peer.match, peer.recent_active) for node, peer in status.progress.items()}
        return GroupStatus(
            group=group,
            role=status.role.value,
            term=status.term,
            leader=replica.leader,
            leads=self.leads(group),
            commit=status.commit,
            applied=replica.state.applied_index,
            first_index=self._log.first_index(group),
            last_index=status.last_index,
            log_bytes=self._log.bytes_held(group),
            configuration=status.configuration,
            transferee=status.transferee,
            is_installing=replica.installation is not None or status.is_installing,
            peers=peers,
        )

    # ---- the way in. Plain functions: nothing can slip between the check and the act.

    def propose_many(
        self, commands: Sequence[tuple[int, AnyCommand]], *, urgent: bool = False, own: bool = False, each: bool = False
    ) -> Batch:
        """Queue (group, command) pairs; the batch settles when all are applied. `urgent`: ends of attempts, which are taken beyond
        the bound for new work, since refusing them would make the load worse. `own`: what this node's timers bring; it is taken
        however full the inbox is, for nobody would repeat it, and it is bounded by the jobs that run and the groups that fire.

        Raises `NotLeader` where one of the groups is not led here, `Unavailable` when full: nothing was proposed. The batch fails with
        `NotLeader` where a command lost for certain, with `OutcomeUnknown` where it may still come to be; `each`: that command alone."""
        grouped = by_group(commands, Create, Complete) if len(commands) >= RUN_COMMANDS_MIN else None
        sizes = []
        if grouped is None:
            for group, command in commands:
                sizes.append(command_bytes(command))
                self._check_leads(self._replicas[group], by_lease=type(command) in NEEDS_LEASE)
        else:
            for group in grouped:
                self._check_leads(self._replicas[group], by_lease=False)
        if self._stopping:
            raise Unavailable("the node is shutting down; try another node, or retry shortly", retry_after_s=1)
        batch = Batch(len(commands), self._loop, each=each)
        inboxes = self._inboxes
        if grouped is None:
            inboxes.check_capacity(len(commands), sum(sizes), urgent=urgent, own=own)
            for position, (group, command) in enumerate(commands):
                inboxes.add(self._replicas[group], Proposal(command, batch, position), 1, sizes[position])
        else:
            inboxes.check_capacity(len(commands), sum([of_group[2] for of_group in grouped.values()]), urgent=urgent, own=own)
            for group, (of_group, positions, size, due_from_ms) in grouped.items():
                run = ProposalRun(of_group, positions, batch, size, due_from_ms)
                inboxes.add(self._replicas[group], run, len(of_group), size)
        if commands:
            self._idle.clear()
            self._wake.set()
        return batch

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()  # a system call before Python 3.12

    def _check_leads(self, replica: Replica, *, by_lease: bool) -> None:
        if replica.raft.leadership is None:
            raise replica.not_leader()
        if by_lease and not self._leaderships.leads(replica):
            self._leaderships.review(replica)  # so that who acts for the group hears of it first
            raise replica.not_leader()

    def propose(self, group: int, command: AnyCommand, *, urgent: bool = False) -> Batch:
        return self.propose_many(((group, command),), urgent=urgent)

    def on_messages(self, node: int, batch: Sequence[tuple[int, AnyMessage]]) -> None:
        """What a peer sent. Taken in the next turn; what does not fit is dropped and counted, as a network may drop anything."""
        for group, message in batch:
            replica = self._replicas.get(group)
            if replica is None or not self._is_valid(node, group, message) or len(self._inbound) >= INBOUND_MESSAGES_MAX:
                self.dropped_count += 1
            elif type(message) is InstallSnapshot:
                self._removal.on_notice(replica, message)
                self._touch(replica)
            else:
                self._enqueue_message(replica, message)

    def _enqueue_message(self, replica: Replica, message: AnyMessage) -> None:
        self._inbound.append((replica, message))
        self._wake.set()

    def _is_valid(self, node: int, group: int, message: AnyMessage) -> bool:
        if (message.group, message.sender, message.to) != (group, node, self.node_id):
            return False
        if type(message) is Append:
            # An entry that was damaged on its way, or on the sender's disk, must not reach another one.
            return all(is_sound(group, entry) for entry in message.entries)
        # A snapshot comes with its rows, through `take_snapshot`.
        return type(message) is not InstallSnapshot or is_removal_notice(message)

    async def take_snapshot(self, node: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> bool:
        """What a peer's `send_snapshot` brings. Returns whether this replica holds it, durably; False for one that could not be taken: it
        may be sent again. The pace is set by asking for chunks, and no more than a few MiB of them are kept in memory."""
        replica = self._replicas.get(group)
        return replica is not None and await self._snapshots.take(replica, node, snapshot_id, chunks)

    def report_unreachable(self, node: int) -> None:
        """Messages to a node were probably lost: what was sent to it is found out anew."""
        for replica in self._replicas.values():
            if replica.raft.leadership is not None:
                replica.raft.report_unreachable(node)
                self._touch(replica)

    async def read_barrier(self, group: int) -> None:
        """Return once the rows here hold everything that was acknowledged before the call (ReadIndex, thesis 6.4): all reads of a turn
        share one round of heartbeats. Raises `NotLeader` where this node does not lead, or stops to."""
        replica = self._replicas[group]
        if replica.raft.leadership is None or self._stopping:
            raise replica.not_leader()
        # Where nobody else votes nobody else acknowledges, and what this node acknowledged it had applied.
        if (self.settings.lease_reads or replica.is_alone()) and self._leaderships.leads(replica):
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        replica.reads.append(future)
        self._touch(replica)
        await future

    # ---- leadership and members

    def transfer(self, group: int, to: int) -> None:
        """Hand the group's leadership to another voter; it may fail silently. No effects leave from when the other is told to stand until
        it is elected, or this node anew. Raises `NotLeader`, `InvalidRequest`."""
        self._leaderships.transfer(self._replicas[group], to)

    @property
    def is_answered_late(self) -> bool:
        return self._leaderships.is_answered_late

    async def hand_over(self, *, within_ms: int = STOP_WAIT_MS) -> int:
        """Transfer every led group to its most level voter; returns how many are still led after `within_ms`. For a node about to stop."""
        until_ms = self._clock.mono_ms() + within_ms
        while True:
            led = [replica for replica in self._replicas.values() if replica.led_term and not replica.is_alone()]
            if not led or self._clock.mono_ms() >= until_ms:
                return len(led)
            for replica in led:
                to = self._leaderships.successor(replica)
                if to and not replica.transferring:
                    with suppress(Unavailable, InvalidRequest):
                        self.transfer(replica.group, to)
            await self._clock.sleep_until(min(self._clock.mono_ms() + self.settings.tick_ms, until_ms))

    def add_learner(self, group: int, node: int) -> asyncio.Future[Configuration]:
        """Let a node have the log without a vote; a blank one is sent a snapshot. As `change_members`."""
        return self.change_members(group, [Change(ChangeKind.ADD_LEARNER, node)])

    def promote(self, group: int, node: int, *, in_place_of: int | None = None) -> asyncio.Future[Configuration]:
        """Give a learner that is nearly level a vote, and take that of another voter where one is named: it leaves the group."""
        changes = [Change(ChangeKind.ADD_VOTER, node)]
        if in_place_of is not None:
            changes.append(Change(ChangeKind.REMOVE, in_place_of))
        return self.change_members(group, changes)

    def remove(self, group: int, node: int, *, force: bool = False) -> asyncio.Future[Configuration]:
        """Take a node out of the group. `force`: also where fewer voters than wanted are left."""
        return self.change_members(group, [Change(ChangeKind.REMOVE, node)], force=force)

    def change_members(self, group: int, changes: Sequence[Change], *, force: bool = False) -> asyncio.Future[Configuration]:
        """Change a group's members (`membership.py` says what is let in). The future has the configuration once the change is behind, the
        joint one it may need included; it fails with `OutcomeUnknown` where the leader changes on the way.

        Raises `NotLeader`, `InvalidRequest`, `Unavailable`: nothing was proposed."""
        replica = self._replicas[group]
        raft, leadership = replica.raft, replica.raft.leadership
        if leadership is None:
            raise replica.not_leader()
        known = {node: peer.match for node, peer in leadership.peers.items()}
        check_change(
            raft.configuration, changes, matches=known, last_index=raft.log.last_index, voters_min=self.settings.voters_min, force=force
        )
        if replica.change is not None or raft.propose_conf(changes) is not Verdict.ACCEPTED:
            raise Unavailable(f"group {group} has another change or a transfer in progress; retry in a second", retry_after_s=1)
        future: asyncio.Future[Configuration] = asyncio.get_running_loop().create_future()
        replica.change = ConfigurationChange(raft.log.last_index, future)
        self._touch(replica)
        return future

    # ---- the loop

    async def run(self) -> None:
        """The loop; ends after `stop` when what was proposed has been answered, or could not be for two seconds."""
        # What the start wrote, a snapshot that was installed again above all, the cores take for durable: peers will hear of it.
        await self._store.sync()
        async with asyncio.TaskGroup() as tasks:
            helpers = [tasks.create_task(self._writer.run(), name="replicas sync"), tasks.create_task(self._tick(), name="replicas tick")]
            try:
                await self._run_loop()
            finally:
                for task in helpers:
                    task.cancel()
        self.abort()

    async def _run_loop(self) -> None:
        while True:
            await self._wake.wait()
            if self._inboxes.count >= GATHER_FROM:
                await self._gather()
            self._wake.clear()
            self._iterate()
            if self._stopping and (self._is_idle() or self._clock.mono_ms() >= self._stop_at_ms):
                return
            if self._wake.is_set():
                await asyncio.sleep(0)

    async def _gather(self) -> None:
        """Where all there is to do is to cut entries, and calls keep coming, let them come first: fewer entries are less work."""
        until_ms, count = self._clock.mono_ms() + GATHER_MS, 0
        for _ in range(GATHER_PASSES_MAX):
            if self._committed.entries or self._inbound or self._writer.proposed > self._writer.synced:
                return
            if self._inboxes.count == count or self._clock.mono_ms() >= until_ms:
                return
            count = self._inboxes.count
            await asyncio.sleep(0)  # sockets are read
            await asyncio.sleep(0)  # and what they brought is proposed

    def _iterate(self) -> None:
        """Everything that can be done without waiting for the disk."""
        self.iteration_count += 1
        is_open = self._writer.written - self._writer.synced < WRITES_UNSYNCED_MAX
        if is_open:
            self._step_messages()
            if self._tick_due:
                self._tick_due = False
                self._tick_groups()
            for replica in self._dirty:
                if replica.reads:
                    self._leaderships.ask_reads(replica)
            self._cut_entries()
            self._writer.collect()
            if self._snapshots.installing:
                self._writer.copy_snapshots()
        if self._committed.entries:
            self._committed.apply_some()
        self._outbox.flush()
        # Behind a slow disk the end of its fsync wakes the loop, not what waits for that.
        if self._committed.entries or (is_open and (self._dirty or self._snapshots.installing or self._inbound)):
            self._wake.set()
        if self._is_idle():
            self._idle.set()

    def _is_idle(self) -> bool:
        return self._inboxes.is_empty and not self._committed.entries

    async def _tick(self) -> None:
        tick_ms = self.settings.tick_ms
        next_ms = self._clock.mono_ms() + tick_ms
        while True:
            await self._clock.sleep_until(next_ms)
            late_ms = self._clock.mono_ms() - next_ms
            if late_ms >= tick_ms:
                # The process stood still. What piled up in its sockets is read before the silence is judged.
                for _ in range(3):
                    await asyncio.sleep(0)
            self._tick_due = True
            self._wake.set()
            next_ms += tick_ms * (1 + late_ms // tick_ms)  # missed ticks are dropped, the rhythm is kept

    async def wait_idle(self) -> None:
        """Return when everything proposed so far has been applied, or lost."""
        await self._idle.wait()

    def stop(self) -> None:
        """Take nothing more; `run` ends when what is there has been answered."""
        self._stopping = self._snapshots.is_closed = True
        self._stop_at_ms = self._clock.mono_ms() + STOP_WAIT_MS
        self._wake.set()

    def abort(self) -> None:
        """Take nothing more, and tell everybody who still waits that the outcome is unknown."""
        self._stopping = self._snapshots.is_closed = True
        unknown = OutcomeUnknown("the node stopped before the write was durable; retry with the same idempotency key")
        for item in self._committed.entries:
            fail_all(item.proposals, unknown)
        for replica in self._replicas.values():
            self._inboxes.clear(replica, unknown)
            replica.fail_reads(unknown)
            replica.fail_change()
            if replica.installed is not None and not replica.installed.done():
                replica.installed.set_result(False)
        self._idle.set()

    def _touch(self, replica: Replica) -> None:
        """Its core may have work."""
        self._dirty[replica] = None
        self._wake.set()

    # ---- input to the cores

    def _step_messages(self) -> None:
        until_ms = self._clock.mono_ms() + DRAIN_BUDGET_MS
        inbound = self._inbound
        for _ in range(min(len(inbound), MESSAGES_PER_ITERATION_MAX)):
            replica, message = inbound.popleft()
            if replica.left is None and type(message) is not PreVoteRequest:
                replica.raft.step(message)
            elif (admitted := self._removal.admit(replica, message)) is not None:
                replica.raft.step(admitted)
            self._dirty[replica] = None
            if type(message) is InstallSnapshot:
                self._snapshots.settle_offer(replica)
            if self._clock.mono_ms() >= until_ms:
                break
        for replica in list(self._dirty):
            self._review(replica)

    def _tick_groups(self) -> None:
        now_ms = self._clock.mono_ms()
        self._tick_count += 1
        # The same ticks for all groups, so that their heartbeats to a peer travel together.
        is_beat = self._tick_count % self.settings.raft.heartbeat_tick == 0
        for replica in self._replicas.values():
            if is_beat:
                self._leaderships.renew(replica, now_ms)
            replica.raft.tick()
            self._dirty[replica] = None
            self._leaderships.review(replica)
            self._leaderships.count_lost(replica)
        if self._tick_count % self._check_ticks == 0:
            self._removal.check_removals(self._replicas.values(), now_ms, self._is_busy)
            self._compactor.bound_logs(self._replicas.values())

    def _is_busy(self, replica: Replica) -> bool:
        """Whether its rows are read or written by what is under way."""
        return bool(self._snapshots.sending_from(replica.group)) or any(item.replica is replica for item in self._committed.entries)

    def _on_removed(self, replica: Replica) -> None:
        self.job_cache.clear()
        self._writer.request_sync()
        self._leaderships.review(replica)
        self._on_replaced(replica.group)

    def _cut_entries(self) -> None:
        """One entry for each group with commands waiting, once those cut before are durable or a whole one is full."""
        busy = self._inboxes.busy
        if not busy:
            return
        stamp_ms, is_synced = self._clock.wall_ms(), self._writer.proposed <= self._writer.synced
        self._inboxes.busy = {}
        for group in busy:
            replica = self._replicas[group]
            if replica.raft.leadership is None:
                self._inboxes.fail(replica)
                continue
            is_time = is_synced or replica.waiting_count >= ENTRY_COMMANDS_MAX
            is_caught_up = replica.raft.commit - replica.state.applied_index < APPLY_BACKLOG_MAX
            if is_time and is_caught_up and self._inboxes.cut(replica, stamp_ms, self._may_fire, self._commands_max(group, replica.inbox)):
                self.entry_count += 1
                self._dirty[replica] = None
            if replica.inbox:
                self._inboxes.busy[group] = None

    def _may_fire(self, replica: Replica) -> bool:
        return self.fires_along and self._leaderships.leads(replica)

    # ---- callbacks of the components

    def _on_configuration(self) -> None:
        self._is_alone = all(replica.is_alone() for replica in self._replicas.values())

    def _review(self, replica: Replica) -> None:
        """Look whether a leadership or lease began or ended; of a node that is alone they only begin."""
        if not (self._is_alone and replica.leading):
            self._leaderships.review(replica)

    def _give_effects(self, group: int, effects: Sequence[Effect]) -> None:
        # Settings are every node's business: each learns them from its own replica, whoever leads the meta group.
        if self._replicas[group].leading or group == META_GROUP:
            self._on_effects(group, effects)
