"""Enforces `cluster.standby_lag_max_s`: a data group stops while its standby copies are too far behind, or out of reach.

The leader regularly sends each standby copy a numbered heartbeat, which tells it how much of its log is committed. The response proves
that the copy holds everything that was committed up to some moment *before the heartbeat was sent*. The group may work until the limit has
passed since the latest moment that a majority of its standby copies has confirmed.

A forced promotion seals a majority of the standby copies, which then confirm nothing more. Once it has waited for the limit, the old side
has therefore stopped, even if it is still running somewhere.

A planned promotion puts leaders in both regions for a while. So the standby copies are always those in the region that the leader is not
in, whichever nodes the member table calls standby nodes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

import structlog

from wheelsched.cluster.replication.replica import Replica
from wheelsched.model.keys import META_GROUP
from wheelsched.raft import Heartbeat

log = structlog.get_logger()

PROBE_MS: Final = 200
# A group stops this much before the limit, because writes that it has already accepted still commit afterwards.
IN_FLIGHT_MS: Final = 250
_PROBES_MAX: Final = 50  # unanswered heartbeats that are remembered for each copy
_NEVER: Final = -(1 << 62)


@dataclass(slots=True)
class _StandbyReplicaProgress:
    """The leader's record of how current one standby replica is.

    `confirmed_ms`: the monotonic time up to which the replica is known to be current.
    `probes`: for each unanswered heartbeat, its number and the value that `confirmed_ms` gets if it is answered.
    """

    confirmed_ms: int
    probes: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=_PROBES_MAX))


@dataclass(slots=True)
class _GroupLagState:
    """What `StandbyLagGuard` tracks for one group during one term in which this node leads it.

    `commits`: recent (commit index, monotonic time) pairs, which tell when the log was committed up to each index.
    """

    term: int
    commits: deque[tuple[int, int]] = field(default_factory=deque)
    copies: dict[int, _StandbyReplicaProgress] = field(default_factory=dict)
    probed_ms: int = _NEVER
    is_stopped: bool = False


class StandbyLagGuard:
    """Stops a data group while its replicas on standby nodes lag by more than `cluster.standby_lag_max_s`, or cannot be reached.

    The guard does this by setting the replica's `works_until_ms`. After that monotonic time, the replica accepts no write and holds no
    leader lease.
    """

    def __init__(self) -> None:
        self._lag_max_ms = 0
        self._is_configured = False
        self._standby: frozenset[int] = frozenset()
        self._terms: dict[int, _GroupLagState] = {}

    @property
    def is_on(self) -> bool:
        return bool(self._lag_max_ms and self._standby)

    def configure(self, lag_max_ms: int, standby: Collection[int], replicas: Iterable[Replica], now_ms: int) -> None:
        """Set how far the standby replicas may lag, and apply the limit to `replicas` at once. A `lag_max_ms` of 0 means no limit.

        `standby` has the raft ids of the nodes in the other region, which are normally the standby nodes.
        """
        self._lag_max_ms, self._standby = max(lag_max_ms - IN_FLIGHT_MS, 0), frozenset(standby)
        for replica in replicas:
            self.review(replica, now_ms)
        self._is_configured = True

    def review(self, replica: Replica, now_ms: int) -> None:
        """Update `replica.works_until_ms`, the time at which the group must stop unless its standby replicas confirm more progress.

        This reads their responses to earlier heartbeats, and sends them another if one is due.
        """
        raft, group = replica.raft, replica.group
        nodes = [node for node in raft.configuration.members() if node in self._standby]
        if not self._lag_max_ms or not nodes or group == META_GROUP:
            replica.works_until_ms = None
            self._terms.pop(group, None)
            return
        if raft.leadership is None:
            replica.works_until_ms = _NEVER  # a new leader knows nothing of the standby copies yet
            self._terms.pop(group, None)
            return
        guarded = self._terms.get(group)
        if guarded is None or guarded.term != raft.term:
            guarded = self._terms[group] = _GroupLagState(raft.term)
        if replica.works_until_ms is not None:
            first_ms = replica.works_until_ms - self._lag_max_ms if guarded.copies else _NEVER  # a new copy neither helps nor harms
        else:
            # If the limit has only just begun to apply to a working group, its copies get that long for their first response.
            first_ms = now_ms if replica.leading and self._is_configured else _NEVER
        guarded.copies = {node: guarded.copies.get(node) or _StandbyReplicaProgress(first_ms) for node in nodes}
        if raft.leadership.has_committed_own and now_ms - guarded.probed_ms >= PROBE_MS:
            self._probe(replica, guarded, now_ms)
        for node, copy in guarded.copies.items():
            while copy.probes and copy.probes[0][0] <= raft.leadership.peers[node].read_seq:
                copy.confirmed_ms = max(copy.confirmed_ms, copy.probes.popleft()[1])
        confirmed = sorted((copy.confirmed_ms for copy in guarded.copies.values()), reverse=True)
        replica.works_until_ms = confirmed[len(confirmed) // 2] + self._lag_max_ms
        self._report(replica, guarded, is_stopped=now_ms >= replica.works_until_ms)

    def _probe(self, replica: Replica, guarded: _GroupLagState, now_ms: int) -> None:
        raft, commits = replica.raft, guarded.commits
        assert raft.leadership is not None
        guarded.probed_ms = now_ms
        commits.append((raft.commit, now_ms))
        while commits[0][1] < now_ms - self._lag_max_ms:
            commits.popleft()
        number = raft.next_read_number()
        for node, copy in guarded.copies.items():
            told = min(raft.commit, raft.leadership.peers[node].match)
            if covered := bisect_right(commits, (told, now_ms)):
                copy.probes.append((number, commits[covered - 1][1]))
                raft.send_now(Heartbeat(replica.group, raft.node_id, node, raft.term, told, number))

    @staticmethod
    def _report(replica: Replica, guarded: _GroupLagState, *, is_stopped: bool) -> None:
        is_starting = len(guarded.commits) * PROBE_MS < 2_000  # a new leader's first confirmation takes a round trip
        if is_stopped and not guarded.is_stopped and not is_starting:
            guarded.is_stopped = True
            remedy = "restore the link to the standby nodes, or set cluster.standby_lag_max_s to 0 and send SIGHUP"
            log.warning("standby_lag_exceeded", group=replica.group, remedy=remedy)
        elif guarded.is_stopped and not is_stopped:
            guarded.is_stopped = False
            log.info("standby_caught_up", group=replica.group)
