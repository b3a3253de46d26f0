"""The queue of committed entries that wait to be applied, and the bookkeeping that follows each one."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

import structlog

from wheelsched.cluster.replication.apply import LogEntryApplier, UnappliedEntry
from wheelsched.cluster.replication.checksums import ChecksumLogEntry, compare, note_of, read_note
from wheelsched.cluster.replication.compaction import LogCompactor
from wheelsched.cluster.replication.proposal_queue import ProposalQueues, fail_all
from wheelsched.cluster.replication.replica import Replica
from wheelsched.cluster.replication.replica_removal import ReplicaRemover
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.core.clock import Clock
from wheelsched.core.errors import OutcomeUnknown
from wheelsched.model.commands import decode_entry
from wheelsched.model.keys import describe_group
from wheelsched.raft import Entry, EntryKind, RaftRequestVerdict, decode_change
from wheelsched.store.raftlog import Puts, RaftLog

log = structlog.get_logger()

# Applying pauses after this long, so that sockets and timers are served. It resumes in the next iteration of the loop.
APPLY_BUDGET_MS = 5


class ApplyQueue:
    """Applies the committed entries of all groups in order, and reports the progress to each group's Raft core.

    `dirty`: the replicas whose Raft core may have work, shared with `MultiRaft`.
    `touch(replica)`: adds a replica to `dirty` and wakes the loop.
    `review(replica)`: checks whether a leadership or leader lease began or ended.
    `on_configuration()`: called when a membership change has been applied.
    """

    def __init__(
        self,
        applier: LogEntryApplier,
        raft_log: RaftLog,
        clock: Clock,
        settings: RaftReplicaSettings,
        inboxes: ProposalQueues,
        removal: ReplicaRemover,
        compactor: LogCompactor,
        *,
        dirty: dict[Replica, None],
        touch: Callable[[Replica], None],
        review: Callable[[Replica], None],
        on_configuration: Callable[[], None],
    ) -> None:
        self._applier = applier
        self._log = raft_log
        self._clock = clock
        self._settings = settings
        self._inboxes = inboxes
        self._removal = removal
        self._compactor = compactor
        self._dirty = dirty
        self._touch = touch
        self._review = review
        self._on_configuration = on_configuration
        self.entries: deque[UnappliedEntry] = deque()

    def add(self, replica: Replica, entry: Entry) -> None:
        """Queue a committed entry for applying.

        Also fail any proposals of this node that conflict with the entry, because they can now never be committed.
        """
        own, lost = replica.take_waiting(entry.index, entry.term)
        if lost:
            self._inboxes.fail_in_log(lost, replica.not_leader())
        if own is not None:
            self._inboxes.in_log_count -= 1
            item = UnappliedEntry(replica, entry.index, entry.term, own.entry, own.proposals)
        elif entry.kind == EntryKind.COMMANDS:
            item = UnappliedEntry(replica, entry.index, entry.term, decode_entry(entry.payload))
        elif entry.kind == EntryKind.CONFIGURATION:
            item = UnappliedEntry(replica, entry.index, entry.term, None, configure=partial(self._configure, replica, entry))
        elif (note := read_note(entry.payload)) is not None:
            item = UnappliedEntry(replica, entry.index, entry.term, None, check=partial(self._compare, replica, note))
        else:
            item = UnappliedEntry(replica, entry.index, entry.term, None)
        self.entries.append(item)

    def drop_overtaken(self, replica: Replica) -> None:
        """Drop a replica's unapplied entries because a snapshot that includes them is replacing its rows.

        Callers that still wait for a proposal in the group get `OutcomeUnknown`.
        """
        unknown = OutcomeUnknown(
            f"{describe_group(replica.group)} was replaced by a snapshot during the write; retry with the same idempotency key"
        )
        overtaken = [item for item in self.entries if item.replica is replica]
        if overtaken:
            self.entries = deque(item for item in self.entries if item.replica is not replica)
        for item in overtaken:
            fail_all(item.proposals, unknown)
        self._inboxes.fail_in_log(replica.take_all_waiting(), unknown)

    def apply_some(self) -> None:
        """Apply queued entries until none is left or `APPLY_BUDGET_MS` has passed."""
        until_ms = self._clock.mono_ms() + APPLY_BUDGET_MS
        while self.entries:
            self.apply_next()
            if self._clock.mono_ms() >= until_ms:
                return

    def apply_next(self) -> None:
        """Apply the oldest queued entry, and report that to its Raft core."""
        item = self.entries[0]
        replica = item.replica
        assert isinstance(replica, Replica)
        # Report a lost leadership or lease before the rows change: the scheduler counts jobs from the rows when it drops a group's state.
        self._review(replica)
        self._applier.apply(item)
        self.entries.popleft()
        replica.raft.applied(item.index)
        if item.configure is not None or replica.raft.configuration.is_joint:
            self._dirty[replica] = None  # the core proposes to leave a joint configuration once it is applied
        if replica.awaiting_apply:
            replica.settle_reads()
        if replica.state.checked_index > replica.noted_index:
            self._note_digest(replica)
        self._review(replica)
        self._compactor.compact(replica)

    def _configure(self, replica: Replica, entry: Entry, puts: Puts) -> None:
        """Apply a membership change, and add the new configuration's row to `puts`."""
        before, is_leader = replica.raft.configuration, replica.raft.leadership is not None
        configuration = replica.raft.apply_conf(decode_change(entry.payload))
        if is_leader:
            self._removal.notify_removed(replica, before, entry.index, entry.term)
        self._on_configuration()
        self._log.add_configuration(puts, replica.group, configuration.encode())
        log.info("members_changed", group=replica.group, voters=configuration.voters, learners=configuration.learners)
        change = replica.change
        if change is not None and entry.index >= change.index and not configuration.is_joint:
            replica.change = None
            if not change.future.done():
                change.future.set_result(configuration)

    def _compare(self, replica: Replica, note: ChecksumLogEntry) -> None:
        compare(replica.group, replica.state, note, self._settings.digest_window)
        replica.noted_index = max(replica.noted_index, note.index)

    def _note_digest(self, replica: Replica) -> None:
        """If this node is the leader, propose an entry with its latest checksum, for the other replicas to compare with theirs.

        Each checksum is proposed once. If Raft rejects the proposal, it is retried after the next entry is applied.
        """
        raft, index = replica.raft, replica.state.checked_index
        if (
            raft.leadership is not None
            and raft.propose_note(note_of(replica.state, self._settings.digest_window)) is RaftRequestVerdict.ACCEPTED
        ):
            replica.noted_index = index
            self._touch(replica)
