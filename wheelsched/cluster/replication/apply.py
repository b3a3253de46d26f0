"""From durable entries to rows: apply, hand them to the store together with the applied index, and only then tell and answer."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from wheelsched.cluster.replication.checksums import end_window, fold
from wheelsched.cluster.replication.proposals import AwaitedCommands
from wheelsched.core.invariants import invariant
from wheelsched.engine import GroupMachine, JobCache, Transaction
from wheelsched.model import keys
from wheelsched.model.commands import EntryPayload, Reply
from wheelsched.model.effects import Effect
from wheelsched.model.rows import GroupState, QueueCounts
from wheelsched.store import Store
from wheelsched.store.raftlog import Puts, RaftLog

EffectSink = Callable[[int, Sequence[Effect]], None]

# Decoded counts kept for each group; a busy queue's are asked for in every entry.
COUNTS_KEPT_MAX = 1_000


class AppliedGroup:
    """This node's member of one group, as far as it has applied."""

    __slots__ = ("counts", "group", "machine", "state")

    def __init__(self, group: int, state: GroupState) -> None:
        self.group = group
        self.state = state
        self.machine = GroupMachine(group)
        self.counts: dict[tuple[str, str], QueueCounts] = {}  # of the queues that changed lately, as applied

    @property
    def has_others(self) -> bool:
        """Whether a checksum of the rows has another one to be compared with: the same on all replicas, entry for entry."""
        return True


class PendingEntry(msgspec.Struct):
    """An entry in the log that waits to be durable and then applied. `entry` None: it holds no commands, only its index counts."""

    replica: AppliedGroup
    index: int
    term: int
    entry: EntryPayload | None
    proposals: Sequence[AwaitedCommands] = ()  # whose commands these are, in their order; empty where nobody here waits
    configure: Callable[[Puts], None] | None = None  # of a change of configuration: makes it, and adds the row that tells of it
    check: Callable[[], None] | None = None  # of a note: compares the state before it


class Applier:
    """Applies the entries of all groups of this node. `on_effects(group, effects)` is called once for each applied entry with
    commands, before its replies."""

    def __init__(self, store: Store, log: RaftLog, *, on_effects: EffectSink, digest_window: int = 0) -> None:
        """`digest_window`: how many entries a checksum of what they write covers (`digests.py`); 0: there is none."""
        self._digest_window = digest_window
        self._store = store
        self._log = log
        self._on_effects = on_effects
        self.job_cache = JobCache()

    def apply(self, item: PendingEntry) -> None:
        """Apply an entry. Its rows and its group's applied index reach the store together; then effects and replies leave."""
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
            # Members and settings are read at a start before any log is applied, so they do not wait.
            self._store.flush(group)
            self._store.write(txn.writes, txn.ranges)
        else:
            self._store.write_behind(group, txn.writes, txn.fresh)
        if item.entry is not None:
            self._on_effects(group, effects)
            start = 0
            for proposal in item.proposals:
                start = proposal.answer(replies, start)

    def _run(self, replica: AppliedGroup, txn: Transaction, entry: EntryPayload) -> tuple[list[Reply], list[Effect]]:
        if len(replica.counts) > COUNTS_KEPT_MAX:
            replica.counts.clear()
        done = replica.machine.apply(replica.state, txn, entry)
        txn.finish()
        self.job_cache.age(entry.stamp_ms)
        self.job_cache.trim()
        return done
