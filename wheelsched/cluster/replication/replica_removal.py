"""Detects that this node was removed from a group, deletes its replica, and handles the messages that still arrive afterwards.

**Finding out.** A removed node may never see its removal, because the leader stops sending to it once the change is applied. So any node
that has applied a configuration without it answers its pre-vote requests with a *removal notice*. A voter that hears from no leader sends
such requests all the time, and a learner sends one now and then. The notice is an `InstallSnapshot` without data, and means "as of this
applied, and therefore committed, index you are not a member".

**Deleting.** The notice proves that nobody depends on the replica if its log has nothing after that index that could still be committed.
That is so if the log ends by that index, or has a different entry there. Everything that it usefully acknowledged is then committed without
it. If its log has that same entry, it learns that the entry is committed. Applying its own removal is equal proof, provided that no further
membership change waits in its log. In both cases one batch deletes the rows and the log. Only the term, the vote and a row `L` with the
`ReplicaRemovalProof` remain.

**Afterwards.** The node does not vote until a snapshot from after that index makes it a member again. With an empty log it would vote for
anyone, so a lagging candidate that still counts it as a voter could be elected without some committed entries. It does tell such a
candidate the commit index, which may be all that the candidate needs to do without this vote.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import msgspec
import structlog

from wheelsched.cluster.replication.recovery import make_raft
from wheelsched.cluster.replication.replica import Replica, ReplicaRemovalProof
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.cluster.replication.snapshots import state_ranges
from wheelsched.core.clock import Rng
from wheelsched.model.keys import META_GROUP
from wheelsched.model.rows import GroupState
from wheelsched.raft import (
    AnyMessage,
    Configuration,
    EntryKind,
    HardState,
    Heartbeat,
    InstallSnapshot,
    PreVoteRequest,
    PreVoteResponse,
    VoteRequest,
)
from wheelsched.store import Store
from wheelsched.store.raftlog import Puts, RaftLog, Ranges

log = structlog.get_logger()

REMOVAL_CHECK_MS: Final = 1_000
# A learner that hears from no leader for this long asks whether it is still a member.
ASK_MS: Final = 10_000
_NO_MEMBERS: Final = Configuration()

Send = Callable[[int, int, AnyMessage], None]


class ReplicaRemover:
    """Tells nodes that they were removed from a group, and deletes this node's own removed replicas, at most one per second.

    A removed node is told with a *removal notice*: an `InstallSnapshot` without data, whose configuration excludes that node.

    `send(node, group, message)`: queues a message for a peer.
    `on_removed(replica)`: called when the replica's rows have been deleted.
    """

    def __init__(
        self, store: Store, raft_log: RaftLog, settings: RaftReplicaSettings, rng: Rng, send: Send, on_removed: Callable[[Replica], None]
    ) -> None:
        self._store = store
        self._log = raft_log
        self._settings = settings
        self._rng = rng
        self._send = send
        self._on_removed = on_removed

    # ---- messages

    def admit(self, replica: Replica, message: AnyMessage) -> AnyMessage | None:
        """Filter an incoming Raft message. Return it, possibly adjusted, for the Raft core, or None if the core must not see it.

        A removed node that asks for a pre-vote is told of its removal. If this node's own replica was deleted, it must not vote.
        """
        if replica.left is not None:
            return self._admit_after_removal(replica, replica.left, message)
        if type(message) is PreVoteRequest:
            raft, state = replica.raft, replica.state
            # While a snapshot is being installed, the core still has the old configuration but the state is already the new one.
            is_consistent = state.applied_index == raft.applied_index and not raft.is_installing
            if is_consistent and not raft.configuration.is_joint:
                self._send_notice(replica, ReplicaRemovalProof(state.applied_index, state.applied_term, raft.configuration), message)
        return message

    def _admit_after_removal(self, replica: Replica, left: ReplicaRemovalProof, message: AnyMessage) -> AnyMessage | None:
        kind = type(message)
        if kind is VoteRequest:
            return None
        if kind is PreVoteRequest:
            assert isinstance(message, PreVoteRequest)
            if not self._send_notice(replica, left, message):
                # Respond in the candidate's current term, which is one below the term that it asks for.
                own_id, to = replica.raft.node_id, message.sender
                refusal = PreVoteResponse(replica.group, own_id, to, message.term - 1, True, left.index, left.term)
                self._send(to, replica.group, refusal)
            return None
        if kind is Heartbeat:
            # A leader that does not yet know of the deletion would send a commit index beyond the empty log.
            return msgspec.structs.replace(message, commit=0)
        return message

    def _send_notice(self, replica: Replica, left: ReplicaRemovalProof, request: PreVoteRequest) -> bool:
        """Tell the sender of a pre-vote request that it was removed from the group, if it was. Return whether a notice was sent.

        The sender counts as removed if it is missing from `left.configuration`, a membership that is known to be committed.
        """
        voters = left.configuration.voters
        if not voters or request.sender in left.configuration.members():
            return False
        self._send(request.sender, replica.group, removal_notice(replica, left, request.sender))
        return True

    def notify_removed(self, replica: Replica, before: Configuration, index: int, term: int) -> None:
        """Tell each node that was in the configuration `before`, but is no longer a member, that it was removed. Delivery may fail.

        The leader calls this after it applies the membership change at `index` and `term`.
        """
        after = replica.raft.configuration
        for node in before.members():
            if not after.is_joint and node not in after.members() and node != replica.raft.node_id:
                self._send(node, replica.group, removal_notice(replica, ReplicaRemovalProof(index, term, after), node))

    def on_notice(self, replica: Replica, message: InstallSnapshot) -> None:
        """Record a peer's notice that this node was removed from the group, and tell the Raft core that the notice's index is committed."""
        if replica.left is None:
            replica.removal_notice = ReplicaRemovalProof(message.index, message.snap_term, message.conf)
            replica.raft.learn_commit(message.index, message.snap_term)

    # ---- deletion

    def check_removals(self, replicas: Iterable[Replica], now_ms: int, is_busy: Callable[[Replica], bool]) -> None:
        """Delete this node's replica of a group that it was removed from. Each call deletes at most one replica.

        A replica is deleted only after its removal has been certain for the `leave_ms` setting. This also makes a learner that has not
        heard from a leader for a while ask its peers whether it is still a member.

        Call this once a second, before taking work from the Raft cores. `is_busy(replica)` returns whether a replica's rows are still in
        use.
        """
        is_done = False
        for replica in replicas:
            if replica.group == META_GROUP or replica.left is not None or not replica.raft.log.last_index:
                # A node that is removed from the meta group is removed altogether, and stops.
                continue
            left = _proof_of_removal(replica)
            if left is None:
                replica.leaves_at_ms = 0
                self._ask(replica, now_ms)
            elif not replica.leaves_at_ms:
                replica.leaves_at_ms = now_ms + self._settings.leave_ms
            elif not is_done and now_ms >= replica.leaves_at_ms and _is_quiescent(replica) and not is_busy(replica):
                self._leave(replica, left)
                is_done = True

    def _ask(self, replica: Replica, now_ms: int) -> None:
        raft = replica.raft
        silent_ms = raft.election_elapsed * self._settings.tick_ms
        if raft.leadership is not None or raft.configuration.is_voter(raft.node_id) or silent_ms < ASK_MS or now_ms < replica.asks_at_ms:
            return
        replica.asks_at_ms = now_ms + ASK_MS
        commit_term = raft.log.term(raft.commit) or 0
        for voter in raft.configuration.all_voters():
            # This is harmless even if granted: a pre-vote changes no state, and this core is not campaigning, so it ignores the response.
            request = PreVoteRequest(
                replica.group, raft.node_id, voter, raft.term + 1, raft.log.last_index, raft.log.last_term, False, raft.commit, commit_term
            )
            self._send(voter, replica.group, request)

    def _leave(self, replica: Replica, left: ReplicaRemovalProof) -> None:
        group, raft = replica.group, replica.raft
        hard = HardState(raft.term, raft.vote, 0)
        puts: Puts = {}
        ranges: Ranges = state_ranges(group)
        self._log.leave(puts, ranges, group, hard, _NO_MEMBERS.encode(), left.encode())
        self._store.write(puts, ranges)
        log.info("group_left", group=group, index=left.index, voters=left.configuration.voters)
        replica.state = GroupState()
        replica.counts.clear()
        replica.left, replica.removal_notice, replica.leaves_at_ms = left, None, 0
        replica.raft, replica.timeouts = make_raft(self._log, group, raft.node_id, self._settings, self._rng, _NO_MEMBERS, replica.state)
        self._on_removed(replica)


def removal_notice(replica: Replica, left: ReplicaRemovalProof, to: int) -> InstallSnapshot:
    """Build the message that proves to node `to` that it is no longer a member."""
    raft = replica.raft
    return InstallSnapshot(replica.group, raft.node_id, to, raft.term, left.index, left.term, left.configuration)


def is_removal_notice(message: InstallSnapshot) -> bool:
    conf = message.conf
    return bool(conf.voters) and not conf.is_joint and message.to not in conf.members()


def _proof_of_removal(replica: Replica) -> ReplicaRemovalProof | None:
    """Return the record of this node's removal from the group if its replica is safe to delete, or else None.

    Deleting is safe if the removal is known to be committed and no peer can still depend on this replica's log.
    """
    raft = replica.raft
    if raft.leadership is not None or raft.is_installing:
        return None
    notice = replica.removal_notice
    if notice is not None and (raft.log.last_index <= notice.index or raft.log.term(notice.index) not in (None, notice.term)):
        return notice
    own, state = raft.configuration, replica.state
    if not own.voters or own.is_joint or raft.node_id in own.members() or state.applied_index != raft.applied_index:
        return None
    # An unapplied change might add this node back, and peers could know that before it does.
    unapplied = raft.log.slice(state.applied_index + 1, raft.log.last_index)
    if any(entry.kind == EntryKind.CONFIGURATION for entry in unapplied):
        return None
    return ReplicaRemovalProof(state.applied_index, state.applied_term, own)


def _is_quiescent(replica: Replica) -> bool:
    """Return whether the replica has no pending write, proposal, read or snapshot."""
    return not (
        replica.leading
        or replica.pending
        or replica.in_log
        or replica.inbox
        or replica.incoming is not None
        or replica.installation is not None
        or replica.awaiting_apply
        or replica.reads
    )
