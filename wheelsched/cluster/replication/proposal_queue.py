"""Queues commands for the groups that this node leads, within a shared limit, and batches them into log entries."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from wheelsched.cluster.replication.proposals import BatchedProposal, PendingProposal, Proposal, command_bytes, take_entry
from wheelsched.cluster.replication.replica import ProposedEntry, Replica
from wheelsched.core.errors import Unavailable
from wheelsched.core.limits import INBOX_BYTES_MAX, INBOX_COMMANDS_MAX
from wheelsched.model.command_traits import NEEDS_LEASE, OWN_ENTRY
from wheelsched.model.commands import EntryPayload, Fire, RaiseFormat, encode_entry
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.raft import RaftRequestVerdict


class ProposalQueues:
    """Manages the inboxes (queues of commands not yet proposed) of all groups, and their shared size limit.

    A command waits in its group's inbox, then in the leader's log, and is finally either applied or lost.
    """

    def __init__(self) -> None:
        self.count = 0  # commands in inboxes
        self.bytes = 0
        self._entry_buffer = bytearray()
        self.in_log_count = 0  # entries proposed here that are neither applied nor lost yet
        self.busy: dict[int, None] = {}  # groups with a non-empty inbox, in the order in which they are served

    @property
    def is_empty(self) -> bool:
        return not (self.count or self.in_log_count)

    def check_capacity(self, count: int, size: int, *, urgent: bool, own: bool) -> None:
        """Raise `Unavailable` if the queues have no room for `count` more commands with a total of `size` bytes.

        `urgent`: use higher limits, for commands that add no new work, such as those that end attempts.
        `own`: ignore the limits, for commands from this node's timers, which nobody would retry.
        """
        factor = 4 if urgent else 1
        full = self.count + count > INBOX_COMMANDS_MAX * factor or self.bytes + size > INBOX_BYTES_MAX * factor
        if full and not own:
            raise Unavailable("too many writes are waiting for the disk; retry in a second", retry_after_s=1)

    def add(self, replica: Replica, proposal: Proposal | BatchedProposal, count: int, size: int) -> None:
        if type(proposal) is Proposal and type(proposal.command) is Fire:
            # A Fire jumps the queue, because all groups wait for the slowest Fire of a timer sweep. Behind 10,000 commands it would be
            # about 78 iterations late.
            replica.inbox.appendleft(proposal)
        else:
            replica.inbox.append(proposal)
        replica.waiting_count += count
        self.count += count
        self.bytes += size
        self.busy[replica.group] = None

    def cut(self, replica: Replica, stamp_ms: int, doubt_ms: int, may_fire: Callable[[Replica], bool], count_max: int) -> bool:
        """Batch the group's pending commands into one log entry of at most `count_max` commands, and propose it.

        `stamp_ms` is the entry's timestamp. If a command could make a job due immediately and `may_fire` allows it, add a `Fire` to the
        same entry. Return False if Raft rejects the entry; the commands then stay queued.
        """
        inbox = replica.inbox
        if inbox and type(first := inbox[0]) is Proposal and type(first.command) in OWN_ENTRY:
            count_max = 1
        proposals, commands, size, fire = take_entry(inbox, stamp_ms, count_max)
        count = len(commands)
        fires = may_fire(replica)
        if fire and fires:
            commands.append(Fire(stamp_ms))
        version = replica.state.format
        if version < NEWEST_FORMAT:
            version = max([version, *(command.format for command in commands if type(command) is RaiseFormat)])
        entry = EntryPayload(version, stamp_ms, commands, fires, doubt_ms)
        raft = replica.raft
        if raft.propose([encode_entry(entry, self._entry_buffer)]) is not RaftRequestVerdict.ACCEPTED:
            # A leadership transfer is in progress or too much is uncommitted. The commands stay queued until that passes.
            inbox.extendleft(reversed(proposals))
            return False
        replica.in_log[raft.log.last_index, raft.term] = ProposedEntry(entry, proposals)
        self.in_log_count += 1
        replica.waiting_count -= count
        self.count -= count
        self.bytes -= size
        return True

    def fail(self, replica: Replica) -> None:
        """Fail all of the group's commands that are not yet proposed with `NotLeader`."""
        self._drop(replica, replica.not_leader())

    def fail_by_lease(self, replica: Replica) -> None:
        """Handle the loss of a group's leader lease: fail the queued commands that depend on the lease with `NotLeader`.

        These commands were based on the scheduler's in-memory state, which is dropped together with the lease. Other commands stay queued.
        """
        waiting = replica.drop_inbox()
        dropped = [item for item in waiting if type(item) is Proposal and type(item.command) in NEEDS_LEASE]
        replica.inbox.extend(item for item in waiting if type(item) is not Proposal or type(item.command) not in NEEDS_LEASE)
        self.bytes -= sum([command_bytes(item.command) for item in dropped])
        replica.waiting_count -= len(dropped)
        self.count -= len(dropped)
        fail_all(dropped, replica.not_leader())

    def _drop(self, replica: Replica, error: Exception) -> None:
        dropped = replica.drop_inbox()
        if dropped:
            self.count -= replica.waiting_count
            replica.waiting_count = 0
            self.bytes -= sum([item.size if isinstance(item, BatchedProposal) else command_bytes(item.command) for item in dropped])
            fail_all(dropped, error)

    def fail_in_log(self, lost: Sequence[ProposedEntry], error: Exception) -> None:
        self.in_log_count -= len(lost)
        for item in lost:
            fail_all(item.proposals, error)

    def clear(self, replica: Replica, error: Exception) -> None:
        """Fail all of the group's commands, whether queued or already in the log, because the node is stopping."""
        self._drop(replica, error)
        self.fail_in_log(replica.take_all_waiting(), error)


def fail_all(proposals: Sequence[PendingProposal], error: Exception) -> None:
    for proposal in proposals:
        proposal.lose(error)
