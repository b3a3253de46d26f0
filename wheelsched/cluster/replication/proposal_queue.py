"""The bounded way into the logs of groups that this node leads, and what became of what went in."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from wheelsched.cluster.replication.proposals import AwaitedCommands, Proposal, ProposalRun, command_bytes, take_entry
from wheelsched.cluster.replication.replica import ProposedEntry, Replica
from wheelsched.core.errors import Unavailable
from wheelsched.core.limits import INBOX_BYTES_MAX, INBOX_COMMANDS_MAX
from wheelsched.model.command_traits import NEEDS_LEASE
from wheelsched.model.commands import EntryPayload, Fire, RaiseFormat, encode_entry
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.raft import Verdict


class ProposalQueues:
    """Counts what waits in all groups together. A command is in an inbox, then in the log of a leader, then applied or lost."""

    def __init__(self) -> None:
        self.count = 0  # commands in inboxes
        self.bytes = 0
        self.in_log_count = 0  # entries cut here and neither applied nor lost
        self.busy: dict[int, None] = {}  # groups with something in their inbox, the first to be served first

    @property
    def is_empty(self) -> bool:
        return not (self.count or self.in_log_count)

    def check_capacity(self, count: int, size: int, *, urgent: bool, own: bool) -> None:
        factor = 4 if urgent else 1
        full = self.count + count > INBOX_COMMANDS_MAX * factor or self.bytes + size > INBOX_BYTES_MAX * factor
        if full and not own:
            raise Unavailable("too many writes are waiting for the disk; retry in a second", retry_after_s=1)

    def add(self, replica: Replica, proposal: Proposal | ProposalRun, count: int, size: int) -> None:
        if type(proposal) is Proposal and type(proposal.command) is Fire:
            # All groups wait for the slowest Fire of a sweep: one behind 10,000 commands of a flooded group came 78 turns late.
            replica.inbox.appendleft(proposal)
        else:
            replica.inbox.append(proposal)
        replica.waiting_count += count
        self.count += count
        self.bytes += size
        self.busy[replica.group] = None

    def cut(self, replica: Replica, stamp_ms: int, may_fire: Callable[[Replica], bool], count_max: int) -> bool:
        """Propose one entry of what waits in the group's inbox, within the bounds of an entry; whether the core took it. Where a command
        may leave something due, the Fire for it comes along, if it may."""
        inbox = replica.inbox
        proposals, commands, size, fire = take_entry(inbox, stamp_ms, count_max)
        count = len(commands)
        fires = may_fire(replica)
        if fire and fires:
            commands.append(Fire(stamp_ms))
        version = replica.state.format
        if version < NEWEST_FORMAT:
            version = max([version, *(command.format for command in commands if type(command) is RaiseFormat)])
        entry = EntryPayload(version, stamp_ms, commands, fires)
        raft = replica.raft
        if raft.propose([encode_entry(entry)]) is not Verdict.ACCEPTED:
            # A transfer is under way, or too much is not committed: for as long as that lasts it waits here.
            inbox.extendleft(reversed(proposals))
            return False
        replica.in_log[raft.log.last_index, raft.term] = ProposedEntry(entry, proposals)
        self.in_log_count += 1
        replica.waiting_count -= count
        self.count -= count
        self.bytes -= size
        return True

    def fail(self, replica: Replica) -> None:
        """Nothing in the group's inbox will be proposed: this node does not lead it."""
        self._drop(replica, replica.not_leader())

    def fail_by_lease(self, replica: Replica) -> None:
        """What was proposed because of memory that is dropped now will not be."""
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
            self.bytes -= sum([item.size if isinstance(item, ProposalRun) else command_bytes(item.command) for item in dropped])
            fail_all(dropped, error)

    def fail_in_log(self, lost: Sequence[ProposedEntry], error: Exception) -> None:
        self.in_log_count -= len(lost)
        for item in lost:
            fail_all(item.proposals, error)

    def clear(self, replica: Replica, error: Exception) -> None:
        """The node ends: everybody is told, wherever their command stands."""
        self._drop(replica, error)
        self.fail_in_log(replica.take_all_waiting(), error)


def fail_all(proposals: Sequence[AwaitedCommands], error: Exception) -> None:
    for proposal in proposals:
        proposal.lose(error)
