"""Tracks which leaders this node can reach, and whether another node would serve its callers better.

**A node that cannot serve says so, and callers move on.** A node is *cut off* if, for `CUT_OFF_AFTER_S`, some group has had no leader that
it can reach, and either

- a peer reaches the leaders of more groups (`NodeServingStatus.BEHIND`), or
- it reaches no leader at all, or misses a data group and reaches fewer than half of the nodes, so the others may be working without it
  (`NodeServingStatus.ISOLATED`).

A group that has no leader anywhere cuts nobody off: every node misses it alike, and the other groups go on.

A node that is cut off is not ready (`node/node.py`) and never answers a claim with "no jobs" (`services/claims.py`). If it is behind,
it also hands its groups over (`node/health_checks.py`), because the node at the other end of a broken link cannot reach them. The SDK
leaves a node that responds with 503 or stays silent (`client/transport.py`).

All evidence comes from the gossip that every node sends to every other once a second.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from enum import Enum
from typing import Final

import msgspec
import structlog

from wheelsched.cluster.replication import MultiRaft
from wheelsched.model.keys import META_GROUP

# One round of gossip may be lost without consequence.
SILENT_AFTER_S: Final = 2.5
# Longer than an election, and longer than two nodes can disagree about a third that died: they notice its silence up to a second apart,
# and tell each other up to a second later.
CUT_OFF_AFTER_S: Final = 2.5
# A node that has just started is not ready until it reaches every leader, or has had this long to compare itself with its peers.
STARTING_S: Final = 5.0

_NEVER: Final = float("-inf")

log = structlog.get_logger()


class LeaderGossip(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The message in which a node tells its peers what it leads and what it can reach.

    `groups`: the data groups that it leads, each with its term.
    `missed_count`: how many groups have no leader that it can reach.
    `is_stale`: it lacks the latest settings (`meta_gate.py`), so it should be given no leadership.
    `is_loading`: it has not loaded all due jobs of its groups yet (`services/backlog_loading.py`).
    """

    groups: list[tuple[int, int]]
    leads_meta: bool = False
    missed_count: int = 0
    is_stale: bool = False
    is_loading: bool = False


class NodeServingStatus(Enum):
    """Whether this node reaches enough group leaders to serve requests.

    `BEHIND`: a peer reaches the leaders of more groups than this node does.
    `ISOLATED`: this node misses a data group's leader, and reaches either no leader at all or fewer than half of the nodes.
    """

    SERVING = "serving"
    BEHIND = "behind"
    ISOLATED = "isolated"


class LeaderReachabilityTracker:
    """Works out from the peers' periodic gossip which nodes and leaders this node can reach, and so whether it should serve requests.

    The result is `connectivity`. Times are monotonic seconds.
    """

    def __init__(
        self,
        replicas: MultiRaft,
        group_count: int,
        led: Callable[[], Sequence[int]],
        peers: Callable[[], Sequence[int]],
        is_standby: Callable[[], bool] = bool,
        is_stale: Callable[[], bool] = bool,
        is_loading: Callable[[], bool] = bool,
    ) -> None:
        self._is_loading = is_loading
        self._is_stale = is_stale
        self._is_standby = is_standby
        self._replicas = replicas
        self._groups = frozenset((*range(group_count), META_GROUP))
        self._led = led
        self._peers = peers
        self._gossip: dict[int, LeaderGossip] = {}
        self._heard_s: dict[int, float] = {}  # when each peer last called this node
        self._responded_s: dict[int, float] = {}  # when each peer last answered this node
        self._first_update_s: float | None = None
        self._worse_since_s: float | None = None
        self.missed_count = len(self._groups)  # groups with no leader that this node can reach
        self._is_starting = True
        self.connectivity = NodeServingStatus.SERVING
        self.loading_peers: set[int] = set()  # according to their latest gossip
        self.unreached: tuple[int, ...] = ()  # peers with which gossip fails in either direction

    @property
    def is_cut_off(self) -> bool:
        return self.connectivity is not NodeServingStatus.SERVING

    def reason(self) -> str:
        """Return why callers should use another node, or "" if this one serves as well as any."""
        if self.connectivity is NodeServingStatus.BEHIND:
            return f"this node cannot reach the leaders of {self.missed_count} groups, and another node reaches more of them"
        if self.connectivity is NodeServingStatus.ISOLATED:
            return f"this node cannot reach {len(self.unreached)} of its peers or the leaders of {self.missed_count} groups"
        return f"{self.missed_count} groups have no leader that this node knows of" if self._is_starting else ""

    def on_gossip(self, node: int, leads: LeaderGossip, now_s: float) -> None:
        self._gossip[node], self._heard_s[node] = leads, now_s
        (self.loading_peers.add if leads.is_loading else self.loading_peers.discard)(node)
        self._recover(now_s)

    def on_response(self, node: int, now_s: float) -> None:
        self._responded_s[node] = now_s
        self._recover(now_s)

    def _recover(self, now_s: float) -> None:
        """Let a node that is starting or cut off become ready at once, without waiting for the next periodic update."""
        if self._is_starting or self.is_cut_off:
            self.update(now_s)

    def silent_s(self, node: int, now_s: float) -> float:
        """Return how long ago the peer's last gossip arrived; infinity if none ever did."""
        return now_s - self._heard_s.get(node, _NEVER)

    def groups_led_by(self, node: int) -> list[int]:
        """Return the groups that a peer led according to its last gossip, including the meta group."""
        leads = self._gossip.get(node)
        if leads is None:
            return []
        leads_meta = leads.leads_meta if leads.missed_count is not None else self._replicas.leader_of(META_GROUP) == node
        return [group for group, _ in leads.groups] + [META_GROUP] * leads_meta

    def stale_peers(self) -> list[int]:
        return [node for node, gossip in self._gossip.items() if gossip.is_stale]

    def own_gossip(self) -> LeaderGossip:
        replicas = self._replicas
        groups = [(group, replicas.term_of(group)) for group in self._led()]
        return LeaderGossip(groups, replicas.leads(META_GROUP), self.missed_count, self._is_stale(), self._is_loading())

    def update(self, now_s: float) -> None:
        """Recompute from the latest gossip which peers are unreachable, how many groups have no reachable leader, and `connectivity`."""
        if self._is_standby():
            # A standby node takes no part in the gossip, and misses no leader. Once promoted, it is like a node that has just started.
            self.unreached, self.missed_count, self.connectivity = (), 0, NodeServingStatus.SERVING
            self._is_starting, self._first_update_s, self._worse_since_s = True, None, None
            return
        peers = self._peers()
        # Both directions count: a leader offers its jobs by calling the node at which the workers wait.
        reached = [node for node in peers if max(self.silent_s(node, now_s), now_s - self._responded_s.get(node, _NEVER)) < SILENT_AFTER_S]
        self.unreached = tuple(node for node in peers if node not in reached)
        self.loading_peers = {node for node in self.loading_peers if self.silent_s(node, now_s) < SILENT_AFTER_S}
        missed = self._groups.difference(self._led(), *map(self.groups_led_by, reached))
        if self._replicas.leads(META_GROUP):
            missed -= {META_GROUP}
        self.missed_count = len(missed)

        if self._first_update_s is None:
            self._first_update_s = now_s
        if not missed or now_s - self._first_update_s >= STARTING_S:
            self._is_starting = False

        connectivity = self._compare(missed, reached, node_count=len(peers) + 1)
        if connectivity is NodeServingStatus.SERVING:
            self._worse_since_s = None
        elif self._worse_since_s is None:
            self._worse_since_s = now_s
        if self._worse_since_s is None or now_s - self._worse_since_s >= CUT_OFF_AFTER_S:
            self._set_connectivity(connectivity)

    def _compare(self, missed: Collection[int], reached: Sequence[int], *, node_count: int) -> NodeServingStatus:
        if not missed:
            return NodeServingStatus.SERVING
        if any(self._gossip[node].missed_count < len(missed) for node in reached):
            return NodeServingStatus.BEHIND
        misses_data = any(group != META_GROUP for group in missed)
        if len(missed) == len(self._groups) or (misses_data and 2 * (len(reached) + 1) < node_count):
            return NodeServingStatus.ISOLATED
        return NodeServingStatus.SERVING

    def _set_connectivity(self, connectivity: NodeServingStatus) -> None:
        was_cut_off, self.connectivity = self.is_cut_off, connectivity
        if self.is_cut_off and not was_cut_off:
            log.warning("node_cut_off", reason=self.reason(), remedy="check the network between this node and its peers")
        elif was_cut_off and not self.is_cut_off:
            log.info("node_reconnected")
