"""Applies a committed entry: runs its commands, writes their rows with the applied index, and then delivers effects and replies."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from wheelsched.cluster.replication.checksums import end_window, fold
from wheelsched.cluster.replication.proposals import PendingProposal
from wheelsched.core.invariants import invariant
from wheelsched.engine import GroupStateMachine, JobCache, Transaction
from wheelsched.model import keys
from wheelsched.model.commands import EntryPayload, Reply
from wheelsched.model.effects import Effect
from wheelsched.model.rows import GroupState, QueueCounts
from wheelsched.store import Store
from wheelsched.store.raftlog import Puts, RaftLog

EffectSink = Callable[[int, Sequence[Effect]], None]

# The most queues per group whose decoded job counts are cached. A busy queue's counts are needed for every entry.
COUNTS_KEPT_MAX = 1_000


class AppliedGroupState:
    """One group's state machine on this node, and the group state that results from the entries applied so far."""

    __slots__ = ("counts", "group", "machine", "state")

    def __init__(self, group: int, state: GroupState) -> None:
        self.group = group
        self.state = state
        self.machine = GroupStateMachine(group)
        self.counts: dict[tuple[str, str], QueueCounts] = {}  # cached job counts of recently changed queues

    @property
    def has_others(self) -> bool:
        """Whether the group has other replicas to compare checksums with. All replicas agree on this at any given log index."""
        return True


class UnappliedEntry(msgspec.Struct):
    """A committed entry that waits to be applied. `entry` is None if it holds no commands."""

    replica: AppliedGroupState
    index: int
    term: int
    entry: EntryPayload | None
    proposals: Sequence[PendingProposal] = ()  # the waiters, in command order; empty if proposed elsewhere
    configure: Callable[[Puts], None] | None = None  # for a membership change: applies it and adds its row to the batch
    check: Callable[[], None] | None = None  # for a checksum note: compares it with the local checksum


class LogEntryApplier:
    """Applies the entries of all groups on this node.

    `on_effects(group, effects)`: called once for each applied entry that has commands, before its replies.
    `digest_window`: how many entries one checksum covers (see `checksums.py`); 0 turns checksums off.
    `processes`: how many node processes share the machine's memory.
    `job_cache_scale`: the size of their job caches together, as a fraction of the usual size.
    """

    def __init__(
        self,
        store: Store,
        log: RaftLog,
        *,
        on_effects: EffectSink,
        digest_window: int = 0,
        processes: int = 1,
        job_cache_scale: float = 1.0,
    ) -> None:
        """Create the applier with an empty job cache."""
        self._digest_window = digest_window
        self._store = store
        self._log = log
        self._on_effects = on_effects
        self.job_cache = JobCache(processes, job_cache_scale)

    def apply(self, item: UnappliedEntry) -> None:
        """Apply an entry. Its rows and the group's applied index reach the store together, before any effect or reply is delivered."""
        replica, window = item.replica, self._digest_window
        group, state = replica.group, replica.state
        invariant(item.index == state.applied_index + 1, "applied_agrees", group=group, index=item.index)
        txn = Transaction(group, self._store, replica.counts, self.job_cache)
        if item.entry is not None:
            replies, effects = self._run(replica, txn, item.entry)
            if window and replica.has_others:
                state.digest = fold(state.digest, txn.writes, txn.ranges)
        elif item.configure is not None:
            item.configure(txn.writes)
        elif item.check is not None:
            item.check()
        state.applied_index, state.applied_term = item.index, item.term
        if window and not item.index % window:
            end_window(state, window)
        self._log.add_group_state(txn.writes, group, state)
        if txn.ranges or item.entry is None or group == keys.META_GROUP:
            # Start-up reads members and settings before it applies the log, so these writes bypass the write buffer.
            self._store.flush(group)
            self._store.write(txn.writes, txn.ranges)
        else:
            self._store.write_behind(group, txn.writes, txn.fresh)
        if item.entry is not None:
            self._on_effects(group, effects)
            start = 0
            for proposal in item.proposals:
                start = proposal.answer(replies, start)

    def _run(self, replica: AppliedGroupState, txn: Transaction, entry: EntryPayload) -> tuple[list[Reply], list[Effect]]:
        if len(replica.counts) > COUNTS_KEPT_MAX:
            replica.counts.clear()
        done = replica.machine.apply(replica.state, txn, entry)
        txn.finish()
        self.job_cache.age(entry.stamp_ms)
        self.job_cache.trim()
        return done
