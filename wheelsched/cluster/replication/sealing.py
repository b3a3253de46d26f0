"""Holds this node's Raft logs still during a forced promotion, and appends the entries that make the standby copies voters.

A promotion compares the copies of each group and continues from the most complete one, so no copy may change meanwhile. From the moment
that the node is sealed, a replica is *frozen* until it has applied the new era's `RecordForcedPromotion` command. A frozen replica starts
nothing: it neither leads nor campaigns. It only responds to messages of the new era, and those can only come from a copy that has been
promoted.

The meta group is promoted last, and no data group takes part in Raft on a node until that node's meta group is promoted. So no job starts
before the node knows the new members and whether the cluster is on hold.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from wheelsched.cluster.replication.replica import Replica
from wheelsched.core.invariants import invariant
from wheelsched.model import keys, promotion
from wheelsched.model.promotion import ForcedPromotionSeal, PromotionRow
from wheelsched.raft import AnyMessage, Append, EntryKind, make_entry
from wheelsched.store import Store

_NO_LEADER = 0


class PromotionSealedReplicas:
    """Keeps this node's replicas from changing while the standby nodes take over the cluster by force (a *forced promotion*).

    A replica is *frozen* until both it and the meta group have been promoted: it starts no election, and gets no Raft message from before
    the promotion. `seal` says which nodes take part.

    `touch(replica)`: marks the replica's Raft core as having work.
    """

    def __init__(self, seal: ForcedPromotionSeal, replicas: Mapping[int, Replica], store: Store, touch: Callable[[Replica], None]) -> None:
        self._seal = seal
        self._excluded = seal.excluded()
        self._replicas = replicas
        self._store = store
        self._touch = touch
        self._frozen = {replica for replica in replicas.values() if not self._may_run(replica)}
        for replica in replicas.values():
            if replica in self._frozen:
                replica.raft.step_down()
                # A notice from the old side may refer to entries that the promotion discards.
                replica.removal_notice, replica.leaves_at_ms = None, 0
                touch(replica)

    def promotion_of(self, replica: Replica) -> PromotionRow | None:
        """Return the row in which the replica recorded the current promotion, or None if it has not applied the `RecordForcedPromotion`
        command yet.
        """
        if replica.state.applied_term < self._seal.first_term or replica.installation is not None:
            return None
        data = self._store.get(keys.META, promotion.promotion_key(replica.group))
        return row if data is not None and (row := promotion.decode(data)).era >= self._seal.era else None

    def _may_run(self, replica: Replica) -> bool:
        return self.promotion_of(replica) is not None and self.promotion_of(self._replicas[keys.META_GROUP]) is not None

    def admits(self, replica: Replica, message: AnyMessage) -> bool:
        """Return whether a message may reach the replica's Raft core."""
        if message.term < self._seal.first_term or message.sender in self._excluded:
            return False
        return replica.group == keys.META_GROUP or self._replicas[keys.META_GROUP] not in self._frozen

    def before_tick(self) -> None:
        """Keep the replicas that are frozen for a forced promotion from starting an election, and unfreeze those that are now promoted.

        Call this before each Raft tick. A frozen replica gets a longer election timeout instead of skipping the tick. It must still see
        time pass, or it could never vote: Raft grants no vote shortly after a restart or a leader's last message.
        """
        for replica in self._replicas.values():
            if replica not in self._frozen:
                continue
            raft = replica.raft
            if not self._may_run(replica):
                raft.election_timeout = max(raft.election_timeout, raft.election_elapsed + 2)
                continue
            self._frozen.remove(replica)
            if not raft.leader:
                raft.campaign()

    def removable(self) -> list[Replica]:
        """Return the replicas that may be deleted during a forced promotion, should this node turn out to be removed from their groups.

        These are the replicas that are no longer frozen, and the frozen ones that a promoted peer has told of their removal.
        """
        return [replica for replica in self._replicas.values() if replica not in self._frozen or replica.removal_notice is not None]

    def append_committed(self, replica: Replica, term: int, payloads: Sequence[tuple[EntryKind, bytes]]) -> None:
        """Replace whatever follows a frozen replica's last committed entry with new entries of `term`, and commit them.

        The Raft core gets them as an ordinary append, so they are written in one atomic batch and then applied like any others.
        """
        raft, group = replica.raft, replica.group
        commit, commit_term = raft.commit, raft.log.term(raft.commit)
        is_safe = replica in self._frozen and term > raft.term and commit == replica.state.applied_index
        invariant(is_safe, "promotes_a_frozen_log", group=group, term=term, current=raft.term, commit=commit)
        assert commit_term is not None
        entries = tuple(make_entry(group, index, term, kind, payload) for index, (kind, payload) in enumerate(payloads, commit + 1))
        raft.step(Append(group, _NO_LEADER, raft.node_id, term, commit, commit_term, entries, entries[-1].index))
        self._touch(replica)
