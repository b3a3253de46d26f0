"""One loop for all groups of the node, each replicated by Raft: step messages, cut entries, write, send, sync, apply, answer.

A turn is synchronous; what it does, and in which order, is `_turn`. All groups share one batch and one fsync, and everything for one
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
from functools import cached_property, partial

import structlog

from wheelsched.cluster.replication.apply import Applier, EffectSink, PendingEntry
from wheelsched.cluster.replication.checksums import ChecksumNote, compare, note_of, read_note
from wheelsched.cluster.replication.compaction import compacted_to, half_of, is_much
from wheelsched.cluster.replication.conf_change import check_change
from wheelsched.cluster.replication.fast_path import by_group
from wheelsched.cluster.replication.leadership import LeadershipTracker
from wheelsched.cluster.replication.peers import Peers
from wheelsched.cluster.replication.proposal_queue import ProposalQueues, fail_all
from wheelsched.cluster.replication.proposals import RUN_COMMANDS_MIN, Batch, Proposal, ProposalRun, command_bytes
from wheelsched.cluster.replication.recovery import load_member
from wheelsched.cluster.replication.removal import LOOK_MS, ReplicaRemoval, is_farewell
from wheelsched.cluster.replication.replica import ConfigurationChange, ReadRound, Replica
from wheelsched.cluster.replication.settings import GroupStatus, PeerProgress, ReplicaSettings
from wheelsched.cluster.replication.snapshot_transfer import SnapshotTransfers
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown, Unavailable
from wheelsched.core.limits import ENTRY_COMMANDS_MAX
from wheelsched.engine import JobCache
from wheelsched.model.command_traits import NEEDS_LEASE
from wheelsched.model.commands import AnyCommand, Complete, Create, decode_entry, entry_format
from wheelsched.model.effects import Effect
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.keys import META_GROUP, RAFT_LOG, RAFT_META
from wheelsched.model.rows import GroupState
from wheelsched.raft import (
    AnyMessage,
    Append,
    Change,
    ChangeKind,
    Configuration,
    Entry,
    EntryKind,
    InstallSnapshot,
    PreVoteRequest,
    Ready,
    Verdict,
    decode_change,
    is_sound,
)
from wheelsched.store import Store
from wheelsched.store.format import add_directory_format, directory_format
from wheelsched.store.raftlog import Puts, RaftLog, Ranges

__all__ = ["MultiRaft", "ReplicaSettings"]

log = structlog.get_logger()

# The loop never starves sockets and timers: what is left is first in the next turn.
MESSAGES_A_TURN_MAX, DRAIN_BUDGET_MS = 1_000, 5
APPLY_BUDGET_MS = 5
# From so many commands on the node is busy (a Fire with its Claim are two), and waits so long at most for more: 3 to 8 % less CPU.
GATHER_FROM, GATHER_MS = 3, 3
# Turns written and not durable. Behind a disk that slow nothing is taken any more, heartbeats included.
TURNS_UNSYNCED_MAX = 8
INBOUND_MESSAGES_MAX = 20_000
# No proposals for a group that is so far behind in applying.
APPLY_BACKLOG_MAX = 20_000
# A pass takes what the one before made possible without an fsync: an election without rivals takes three.
PASSES_MAX = 8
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
        self._directory_format = directory_format(store)
        self._clock = clock
        self._peers = peers
        self._on_effects = on_effects
        self._on_replaced = on_replaced
        self._on_commit_ms = on_commit_ms
        self._commands_max = commands_max
        self._members = {group: load_member(store, raft_log, group, node_id, self.settings, rng, first_configuration) for group in groups}
        self._is_alone = all(member.is_alone() for member in self._members.values())
        self._applier = Applier(store, raft_log, on_effects=self._give_effects, digest_window=self.settings.digest_window)
        self._inboxes = ProposalQueues()
        self._leaderships = LeadershipTracker(clock, self.settings, self._inboxes, self._touch, on_lead, on_follow)
        self._snapshots = SnapshotTransfers(store, raft_log, peers, self.settings, self._touch, self._take_in)
        self._leaving = ReplicaRemoval(store, raft_log, self.settings, rng, self._send, self._on_left)
        self._look_ticks = max(LOOK_MS // self.settings.tick_ms, 1)
        self._inbound: deque[tuple[Replica, AnyMessage]] = deque()
        self._outbox: dict[int, list[tuple[int, AnyMessage]]] = {}
        self._dirty: dict[Replica, None] = {}  # whose core may have work
        self._to_apply: deque[PendingEntry] = deque()
        self._wake = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()
        self._sync_wanted = asyncio.Event()
        self._tick_due = False
        self._tick_count = 0
        self._written_turn = self._synced_turn = 0  # turns that need an fsync
        self._cut_turn = 0  # the last of them that holds entries cut here
        self._sync_started_ms: int | None = None
        self._stopping = False
        self._stop_at_ms = 0
        self.fires_along = True
        self.turn_count = 0
        self.entry_count = 0
        self.dropped_count = 0  # messages of others that were not fit to be stepped

    def recover(self) -> int:
        """Apply what the log holds beyond the applied index and is known to be committed; call once, before `run`, which applies what
        turns out to be. Returns the number of entries."""
        for member in self._members.values():
            self._dirty[member] = None
        self._collect()
        count = len(self._to_apply)
        while self._to_apply:
            self._apply_next()
        for member in self._members.values():
            if member.is_alone():
                member.raft.campaign()  # there is nobody to wait for
                self._touch(member)
        return count

    async def lead_alone(self) -> None:
        """Lead the groups in which nobody else has a vote, before `run`: who is alone acts for its groups from the first moment on."""
        while any(member.is_alone() and not self._leaderships.leads(member) for member in self._members.values()):
            await self._turn_and_sync()

    async def apply_alone(self) -> None:
        """Apply everything that was proposed, before `run`. Only a single node can do this, because it needs no other vote."""
        while not self._is_idle():
            await self._turn_and_sync()

    async def _turn_and_sync(self) -> None:
        self._turn()
        turn = self._written_turn
        await self._store.sync()
        self._on_synced(turn)

    # ---- what others ask

    def watermark_ms(self, group: int) -> int:
        return self._members[group].state.watermark_ms

    def feed_head(self, group: int) -> tuple[int, int]:
        """The position in the feed behind all that was applied here."""
        state = self._members[group].state
        return state.time_ms, state.event_count

    def group_state(self, group: int) -> GroupState:
        """As applied here; not to be changed."""
        return self._members[group].state

    def applied_index(self, group: int) -> int:
        """Of the last entry whose rows are here."""
        return self._members[group].state.applied_index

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
        return self._leaderships.leads(self._members[group])

    def leader_of(self, group: int) -> int | None:
        """The id of the node that leads the group, as far as this one knows."""
        return self._members[group].leader

    def term_of(self, group: int) -> int:
        """The latest term this node has heard of. Used by cluster/routing/router.py to tell which news of a leader is newer."""
        return self._members[group].raft.term

    def configuration(self, group: int) -> Configuration:
        """The group's members, as applied here."""
        return self._members[group].raft.configuration

    def status(self, group: int) -> GroupStatus:
        member = self._members[group]
        status = member.raft.status()
        peers = {node: PeerProgress(peer.state, peer.match, peer.recent_active) for node, peer in status.progress.items()}
        return GroupStatus(
            group=group,
            role=status.role.value,
            term=status.term,
            leader=member.leader,
            leads=self.leads(group),
            commit=status.commit,
            applied=member.state.applied_index,
            first_index=self._log.first_index(group),
            last_index=status.last_index,
            log_bytes=self._log.bytes_held(group),
            configuration=status.configuration,
            transferee=status.transferee,
            is_installing=member.installation is not None or status.is_installing,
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
                self._check_leads(self._members[group], by_lease=type(command) in NEEDS_LEASE)
        else:
            for group in grouped:
                self._check_leads(self._members[group], by_lease=False)
        if self._stopping:
            raise Unavailable("the node is shutting down; try another node, or retry shortly", retry_after_s=1)
        batch = Batch(len(commands), self._loop, each=each)
        inboxes = self._inboxes
        if grouped is None:
            inboxes.check_room(len(commands), sum(sizes), urgent=urgent, own=own)
            for position, (group, command) in enumerate(commands):
                inboxes.add(self._members[group], Proposal(command, batch, position), 1, sizes[position])
        else:
            inboxes.check_room(len(commands), sum([of_group[2] for of_group in grouped.values()]), urgent=urgent, own=own)
            for group, (of_group, positions, size, due_from_ms) in grouped.items():
                run = ProposalRun(of_group, positions, batch, size, due_from_ms)
                inboxes.add(self._members[group], run, len(of_group), size)
        if commands:
            self._idle.clear()
            self._wake.set()
        return batch

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()  # a system call before Python 3.12

    def _check_leads(self, member: Replica, *, by_lease: bool) -> None:
        if member.raft.leadership is None:
            raise member.not_leader()
        if by_lease and not self._leaderships.leads(member):
            self._leaderships.review(member)  # so that who acts for the group hears of it first
            raise member.not_leader()

    def propose(self, group: int, command: AnyCommand, *, urgent: bool = False) -> Batch:
        return self.propose_many(((group, command),), urgent=urgent)

    def on_messages(self, node: int, batch: Sequence[tuple[int, AnyMessage]]) -> None:
        """What a peer sent. Taken in the next turn; what does not fit is dropped and counted, as a network may drop anything."""
        for group, message in batch:
            member = self._members.get(group)
            if member is None or not self._is_fit(node, group, message) or len(self._inbound) >= INBOUND_MESSAGES_MAX:
                self.dropped_count += 1
            elif type(message) is InstallSnapshot:
                self._leaving.hear(member, message)
                self._touch(member)
            else:
                self._take_in(member, message)

    def _take_in(self, member: Replica, message: AnyMessage) -> None:
        self._inbound.append((member, message))
        self._wake.set()

    def _is_fit(self, node: int, group: int, message: AnyMessage) -> bool:
        if (message.group, message.sender, message.to) != (group, node, self.node_id):
            return False
        if type(message) is Append:
            # An entry that was damaged on its way, or on the sender's disk, must not reach another one.
            return all(is_sound(group, entry) for entry in message.entries)
        # A snapshot comes with its rows, through `take_snapshot`.
        return type(message) is not InstallSnapshot or is_farewell(message)

    async def take_snapshot(self, node: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> bool:
        """What a peer's `send_snapshot` brings. Returns whether this replica holds it, durably; False for one that could not be taken: it
        may be sent again. The pace is set by asking for chunks, and no more than a few MiB of them are kept in memory."""
        member = self._members.get(group)
        return member is not None and await self._snapshots.take(member, node, snapshot_id, chunks)

    def report_unreachable(self, node: int) -> None:
        """Messages to a node were probably lost: what was sent to it is found out anew."""
        for member in self._members.values():
            if member.raft.leadership is not None:
                member.raft.report_unreachable(node)
                self._touch(member)

    async def read_barrier(self, group: int) -> None:
        """Return once the rows here hold everything that was acknowledged before the call (ReadIndex, thesis 6.4): all reads of a turn
        share one round of heartbeats. Raises `NotLeader` where this node does not lead, or stops to."""
        member = self._members[group]
        if member.raft.leadership is None or self._stopping:
            raise member.not_leader()
        # Where nobody else votes nobody else acknowledges, and what this node acknowledged it had applied.
        if (self.settings.lease_reads or member.is_alone()) and self._leaderships.leads(member):
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        member.reads.append(future)
        self._touch(member)
        await future

    # ---- leadership and members

    def transfer(self, group: int, to: int) -> None:
        """Hand the group's leadership to another voter; it may fail silently. No effects leave from when the other is told to stand until
        it is elected, or this node anew. Raises `NotLeader`, `InvalidRequest`."""
        self._leaderships.transfer(self._members[group], to)

    @property
    def is_answered_late(self) -> bool:
        return self._leaderships.is_answered_late

    async def hand_over(self, *, within_ms: int = STOP_WAIT_MS) -> int:
        """Transfer every led group to its most level voter; returns how many are still led after `within_ms`. For a node about to stop."""
        until_ms = self._clock.mono_ms() + within_ms
        while True:
            led = [member for member in self._members.values() if member.led_term and not member.is_alone()]
            if not led or self._clock.mono_ms() >= until_ms:
                return len(led)
            for member in led:
                to = self._leaderships.successor(member)
                if to and not member.transferring:
                    with suppress(Unavailable, InvalidRequest):
                        self.transfer(member.group, to)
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
        member = self._members[group]
        raft, leadership = member.raft, member.raft.leadership
        if leadership is None:
            raise member.not_leader()
        known = {node: peer.match for node, peer in leadership.peers.items()}
        check_change(
            raft.configuration, changes, matches=known, last_index=raft.log.last_index, voters_min=self.settings.voters_min, force=force
        )
        if member.change is not None or raft.propose_conf(changes) is not Verdict.ACCEPTED:
            raise Unavailable(f"group {group} has another change or a transfer in progress; retry in a second", retry_after_s=1)
        future: asyncio.Future[Configuration] = asyncio.get_running_loop().create_future()
        member.change = ConfigurationChange(raft.log.last_index, future)
        self._touch(member)
        return future

    # ---- the loop

    async def run(self) -> None:
        """The loop; ends after `stop` when what was proposed has been answered, or could not be for two seconds."""
        # What the start wrote, a snapshot that was installed again above all, the cores take for durable: peers will hear of it.
        await self._store.sync()
        async with asyncio.TaskGroup() as tasks:
            helpers = [tasks.create_task(self._sync(), name="replicas sync"), tasks.create_task(self._tick(), name="replicas tick")]
            try:
                await self._run_turns()
            finally:
                for task in helpers:
                    task.cancel()
        self.abort()

    async def _run_turns(self) -> None:
        while True:
            await self._wake.wait()
            if self._inboxes.count >= GATHER_FROM:
                await self._gather()
            self._wake.clear()
            self._turn()
            if self._stopping and (self._is_idle() or self._clock.mono_ms() >= self._stop_at_ms):
                return
            if self._wake.is_set():
                await asyncio.sleep(0)

    async def _gather(self) -> None:
        """Where all there is to do is to cut entries, and calls keep coming, let them come first: fewer entries are less work."""
        until_ms, count = self._clock.mono_ms() + GATHER_MS, 0
        for _ in range(PASSES_MAX):
            if self._to_apply or self._inbound or self._cut_turn > self._synced_turn:
                return
            if self._inboxes.count == count or self._clock.mono_ms() >= until_ms:
                return
            count = self._inboxes.count
            await asyncio.sleep(0)  # sockets are read
            await asyncio.sleep(0)  # and what they brought is proposed

    def _turn(self) -> None:
        """Everything that can be done without waiting for the disk."""
        self.turn_count += 1
        is_open = self._written_turn - self._synced_turn < TURNS_UNSYNCED_MAX
        if is_open:
            self._step_messages()
            if self._tick_due:
                self._tick_due = False
                self._tick_groups()
            for member in self._dirty:
                if member.reads:
                    self._leaderships.ask_reads(member)
            self._cut_entries()
            self._collect()
            self._copy_snapshots()
        self._apply()
        self._flush()
        # Behind a slow disk the end of its fsync wakes the loop, not what waits for that.
        if self._to_apply or (is_open and (self._dirty or self._snapshots.installing or self._inbound)):
            self._wake.set()
        if self._is_idle():
            self._idle.set()

    def _is_idle(self) -> bool:
        return self._inboxes.is_empty and not self._to_apply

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

    async def _sync(self) -> None:
        """One fsync after the other, each for all that was written before it began."""
        while True:
            await self._sync_wanted.wait()
            self._sync_wanted.clear()
            turn = self._written_turn
            started_ms = self._sync_started_ms = self._clock.mono_ms()
            await self._store.sync()
            self._sync_started_ms = None
            self._on_synced(turn)
            self._on_commit_ms(self._clock.mono_ms() - started_ms)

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
        for item in self._to_apply:
            fail_all(item.proposals, unknown)
        for member in self._members.values():
            self._inboxes.clear(member, unknown)
            member.fail_reads(unknown)
            member.fail_change()
            if member.installed is not None and not member.installed.done():
                member.installed.set_result(False)
        self._idle.set()

    def _touch(self, member: Replica) -> None:
        """Its core may have work."""
        self._dirty[member] = None
        self._wake.set()

    # ---- input to the cores

    def _step_messages(self) -> None:
        until_ms = self._clock.mono_ms() + DRAIN_BUDGET_MS
        inbound = self._inbound
        for _ in range(min(len(inbound), MESSAGES_A_TURN_MAX)):
            member, message = inbound.popleft()
            if member.left is None and type(message) is not PreVoteRequest:
                member.raft.step(message)
            elif (admitted := self._leaving.admit(member, message)) is not None:
                member.raft.step(admitted)
            self._dirty[member] = None
            if type(message) is InstallSnapshot:
                self._snapshots.settle_offer(member)
            if self._clock.mono_ms() >= until_ms:
                break
        for member in list(self._dirty):
            self._review(member)

    def _tick_groups(self) -> None:
        now_ms = self._clock.mono_ms()
        self._tick_count += 1
        # The same ticks for all groups, so that their heartbeats to a peer travel together.
        is_beat = self._tick_count % self.settings.raft.heartbeat_tick == 0
        for member in self._members.values():
            if is_beat:
                self._leaderships.renew(member, now_ms)
            member.raft.tick()
            self._dirty[member] = None
            self._leaderships.review(member)
            self._leaderships.count_lost(member)
        if self._tick_count % self._look_ticks == 0:
            self._leaving.look(self._members.values(), now_ms, self._is_at_work)
            self._bound_logs()

    def _is_at_work(self, member: Replica) -> bool:
        """Whether its rows are read or written by what is under way."""
        return bool(self._snapshots.sending_from(member.group)) or any(item.member is member for item in self._to_apply)

    def _on_left(self, member: Replica) -> None:
        self.job_cache.clear()
        self._written_turn += 1
        self._sync_wanted.set()
        self._leaderships.review(member)
        self._on_replaced(member.group)

    def _cut_entries(self) -> None:
        """One entry for each group with commands waiting, once those cut before are durable or a whole one is full."""
        busy = self._inboxes.busy
        if not busy:
            return
        stamp_ms, is_level_with_disk = self._clock.wall_ms(), self._cut_turn <= self._synced_turn
        self._inboxes.busy = {}
        for group in busy:
            member = self._members[group]
            if member.raft.leadership is None:
                self._inboxes.fail(member)
                continue
            is_time = is_level_with_disk or member.waiting_count >= ENTRY_COMMANDS_MAX
            is_level = member.raft.commit - member.state.applied_index < APPLY_BACKLOG_MAX
            if is_time and is_level and self._inboxes.cut(member, stamp_ms, self._may_fire, self._commands_max(group, member.inbox)):
                self.entry_count += 1
                self._dirty[member] = None
            if member.inbox:
                self._inboxes.busy[group] = None

    def _may_fire(self, member: Replica) -> bool:
        return self.fires_along and self._leaderships.leads(member)

    # ---- from the cores to disk and peers

    def _collect(self) -> None:
        """Take what the cores have, write it as one batch, and send what need not wait; again for what that made possible."""
        for _ in range(PASSES_MAX):
            if not self._dirty:
                return
            members, self._dirty = self._dirty, {}
            taken = [(member, ready) for member in members if (ready := member.raft.take_ready()) is not None]
            if taken:
                self._handle(taken)

    def _handle(self, taken: Sequence[tuple[Replica, Ready]]) -> None:
        puts: Puts = {RAFT_LOG: {}, RAFT_META: {}}
        ranges: Ranges = []
        written = []
        for member, ready in taken:
            if self._directory_format < NEWEST_FORMAT:
                self._note_format(member, ready, puts)
            if ready.snapshot is not None:
                self._overtake(member)
                if self._snapshots.begin(member, ready, puts):
                    self.job_cache.clear()  # its rows go now, and the new ones come a slice at a time
                    continue
            if member.installation is not None:
                member.installation.waiting.append(ready)
                continue
            if ready.must_sync:
                self._put(member, ready, puts, ranges)
            written.append((member, ready))
        if puts[RAFT_LOG] or puts[RAFT_META] or ranges:
            self._store.write(puts, ranges)
        for member, ready in taken:
            self._let_go(member, ready)
        self._await_durable(written)
        self._flush()

    def _note_format(self, member: Replica, ready: Ready, puts: Puts) -> None:
        """Raise the directory's format in the batch that brings the first entry or snapshot of a newer one."""
        formats = [entry_format(entry.payload) for entry in ready.entries if entry.kind == EntryKind.COMMANDS]
        if ready.snapshot is not None and member.incoming is not None:
            formats.append(member.incoming.state.format)
        if (highest := max(formats, default=0)) > self._directory_format:
            self._directory_format = highest
            add_directory_format(self._store, puts, highest)

    def _put(self, member: Replica, ready: Ready, puts: Puts, ranges: Ranges) -> None:
        """The rows of one Ready that has any: a new commit index alone goes along with the next entry."""
        group = member.group
        if ready.snapshot is not None:
            self._snapshots.put(member, ready, puts, ranges)
            self.job_cache.clear()
        assert ready.hard_state is not None
        if ready.entries:
            self._log.append(puts, group, ready.entries, ready.hard_state)
        else:
            self._log.add_hard_state(puts, group, ready.hard_state)

    def _let_go(self, member: Replica, ready: Ready) -> None:
        """What need not wait for the disk."""
        if ready.now:
            # A leader that can speak and not write would stay leader for ever (hashicorp/raft #503, etcd #13527).
            is_mute = member.raft.leadership is not None and self._is_stalled()
            for message in ready.now:
                if type(message) is InstallSnapshot:
                    self._snapshots.send(member, message)
                elif not is_mute:
                    self._outbox.setdefault(message.to, []).append((member.group, message))
        for result in ready.reads:
            assert isinstance(result.ctx, ReadRound)
            self._leaderships.on_read(member, result.ctx, result.index)
        for entry in ready.committed:
            self._queue_committed(member, entry)

    def _is_stalled(self) -> bool:
        started_ms = self._sync_started_ms
        return started_ms is not None and self._clock.mono_ms() - started_ms >= self.settings.election_ms

    def _await_durable(self, written: Sequence[tuple[Replica, Ready]]) -> None:
        """What needs no fsync, and has none to wait for, takes effect at once; the rest when its turn is synced."""
        if any(ready.must_sync for _, ready in written):
            self._written_turn += 1
            self._sync_wanted.set()
        for member, ready in written:
            if ready.must_sync or member.pending:
                member.pending.append((self._written_turn, ready))
                if ready.entries and member.led_term:
                    self._cut_turn = self._written_turn
            else:
                self._persist(member, ready)

    def _on_synced(self, turn: int) -> None:
        self._synced_turn = turn
        for member in self._members.values():
            pending = member.pending
            # What needs no sync of its own waited only for those before it.
            while pending and (pending[0][0] <= turn or not pending[0][1].must_sync):
                self._persist(member, pending.popleft()[1])
        self._flush()
        self._wake.set()

    def _persist(self, member: Replica, ready: Ready) -> None:
        """A Ready is durable: what waited for that leaves now."""
        member.raft.persisted(ready)
        for message in ready.after:
            self._outbox.setdefault(message.to, []).append((member.group, message))
        if ready.snapshot is not None:
            self._snapshots.end(member, installed=True)
            self._on_replaced(member.group)
        # Most others hold nothing that durability changes: heartbeats and their answers, 640 a second for 32 groups.
        if ready.must_sync or ready.ballot is not None:
            self._dirty[member] = None
            self._review(member)

    def _send(self, node: int, group: int, message: AnyMessage) -> None:
        """What waits for nothing."""
        self._outbox.setdefault(node, []).append((group, message))

    def _flush(self) -> None:
        if self._outbox:
            outbox, self._outbox = self._outbox, {}
            for node, messages in outbox.items():
                self._peers.send(node, messages)

    # ---- snapshots

    def _overtake(self, member: Replica) -> None:
        """What was committed before and is not applied is in the snapshot, and the rows it would change are going."""
        unknown = OutcomeUnknown(f"group {member.group} was replaced by a snapshot during the write; retry with the same idempotency key")
        overtaken = [item for item in self._to_apply if item.member is member]
        if overtaken:
            self._to_apply = deque(item for item in self._to_apply if item.member is not member)
        for item in overtaken:
            fail_all(item.proposals, unknown)
        self._inboxes.fail_in_log(member.take_all_waiting(), unknown)

    def _copy_snapshots(self) -> None:
        """One slice for each group that takes a large snapshot; the last one makes it the state."""
        for member in list(self._snapshots.installing):
            readies = self._snapshots.copy(member)
            if not readies:
                continue
            puts: Puts = {RAFT_LOG: {}, RAFT_META: {}}
            ranges: Ranges = []
            for ready in readies:
                if ready.must_sync:
                    self._put(member, ready, puts, ranges)
            self._store.write(puts, ranges)
            self._await_durable([(member, ready) for ready in readies])
            self._flush()

    # ---- applying

    def _queue_committed(self, member: Replica, entry: Entry) -> None:
        own, lost = member.take_waiting(entry.index, entry.term)
        if lost:
            self._inboxes.fail_in_log(lost, member.not_leader())
        if own is not None:
            self._inboxes.in_log_count -= 1
            item = PendingEntry(member, entry.index, entry.term, own.entry, own.proposals)
        elif entry.kind == EntryKind.COMMANDS:
            item = PendingEntry(member, entry.index, entry.term, decode_entry(entry.payload))
        elif entry.kind == EntryKind.CONFIGURATION:
            item = PendingEntry(member, entry.index, entry.term, None, configure=partial(self._configure, member, entry))
        elif (note := read_note(entry.payload)) is not None:
            item = PendingEntry(member, entry.index, entry.term, None, check=partial(self._compare, member, note))
        else:
            item = PendingEntry(member, entry.index, entry.term, None)
        self._to_apply.append(item)

    def _configure(self, member: Replica, entry: Entry, puts: Puts) -> None:
        before, is_leader = member.raft.configuration, member.raft.leadership is not None
        configuration = member.raft.apply_conf(decode_change(entry.payload))
        if is_leader:
            self._leaving.tell_removed(member, before, entry.index, entry.term)
        self._is_alone = all(each.is_alone() for each in self._members.values())
        self._log.add_configuration(puts, member.group, configuration.encode())
        log.info("members_changed", group=member.group, voters=configuration.voters, learners=configuration.learners)
        change = member.change
        if change is not None and entry.index >= change.index and not configuration.is_joint:
            member.change = None
            if not change.future.done():
                change.future.set_result(configuration)

    def _compare(self, member: Replica, note: ChecksumNote) -> None:
        compare(member.group, member.state, note, self.settings.digest_window)
        member.told_digest = max(member.told_digest, note.index)

    def _note_digest(self, member: Replica) -> None:
        """A leader tells the checksum of the window that ended last, once; where that cannot be now, after the next entry."""
        raft, index = member.raft, member.state.checked_index
        if raft.leadership is not None and raft.propose_note(note_of(member.state, self.settings.digest_window)) is Verdict.ACCEPTED:
            member.told_digest = index
            self._touch(member)

    def _apply(self) -> None:
        until_ms = self._clock.mono_ms() + APPLY_BUDGET_MS
        while self._to_apply:
            self._apply_next()
            if self._clock.mono_ms() >= until_ms:
                return

    def _apply_next(self) -> None:
        """Apply the next entry that is committed, and tell its core."""
        item = self._to_apply[0]
        member = item.member
        assert isinstance(member, Replica)
        # A leadership or lease that ended is let go of before rows change: whoever drops its memory of a group counts by the rows.
        self._review(member)
        self._applier.apply(item)
        self._to_apply.popleft()
        member.raft.applied(item.index)
        if item.configure is not None or member.raft.configuration.is_joint:
            self._dirty[member] = None  # the way out of a joint configuration is proposed once it is applied
        if member.awaiting_apply:
            member.settle_reads()
        if member.state.checked_index > member.told_digest:
            self._note_digest(member)
        self._review(member)
        self._compact(member)

    def _review(self, member: Replica) -> None:
        """Look whether a leadership or lease began or ended; of a node that is alone they only begin."""
        if not (self._is_alone and member.leading):
            self._leaderships.review(member)

    def _give_effects(self, group: int, effects: Sequence[Effect]) -> None:
        # Settings are every node's business: each learns them from its own replica, whoever leads the meta group.
        if self._members[group].leading or group == META_GROUP:
            self._on_effects(group, effects)

    def _compact(self, member: Replica) -> None:
        group = member.group
        start, held_bytes = self._log.first_index(group) - 1, self._log.bytes_held(group)
        if not is_much(member.state.applied_index - start, held_bytes, self.settings):
            return
        sending = self._snapshots.wanted_from(member)
        up_to = compacted_to(member, self.settings, start=start, held_bytes=held_bytes, sending=sending, peers=self._peers)
        if up_to > start:
            self._drop_entries(member, up_to)

    def _drop_entries(self, member: Replica, up_to: int) -> None:
        ranges, puts = self._log.compact(member.group, up_to)
        self._store.write(puts, ranges)
        member.raft.compacted(up_to)

    def _bound_logs(self) -> None:
        """Logs are kept for members that are behind; all together have a bound, or one node that is away fills the disks of the others.
        Past it the longest ones lose their older half, and who needed that gets a snapshot."""
        excess = sum([self._log.bytes_held(group) for group in self._members])
        excess -= min(self.settings.log_bytes_max, self._store.statistics().disk_free_bytes // 10)
        if excess <= 0:
            return
        for member in sorted(self._members.values(), key=lambda member: -self._log.bytes_held(member.group)):
            start, held = self._log.first_index(member.group) - 1, self._log.bytes_held(member.group)
            up_to = half_of(member, start)
            if up_to > start and member.installation is None:
                self._drop_entries(member, up_to)
                self._snapshots.on_shortened(member.group, up_to)
                excess -= held - self._log.bytes_held(member.group)
            if excess <= 0:
                return
