"""Decides when a node wakes for its Raft ticks. Waking an idle process costs more than a tick, so it wakes seldom and with its peers.

A tick is only ever put off. An early one would shorten a voter's promise to its leader, on which the leader lease relies.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from wheelsched.cluster.replication.replica import Replica
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.runtime.naps import GRID_MS, PHASE_MS

DELAY_MS_MAX: Final = 5
# Both clocks are read in whole milliseconds, so their difference wavers by this much.
_TOLERANCE_MS: Final = 2
# More voters have no separate bands of election timeouts (`StaggeredElectionTimeouts`). Ticking together, they would split votes.
_ALIGNED_VOTERS_MAX: Final = 4


def alignment_delay_ms(replicas: Iterable[Replica], settings: RaftReplicaSettings, pulse_wall_ms: int) -> int:
    """Return how far to put off the ticks after the pulse due at `pulse_wall_ms`, so that pulses approach the instants of `naps.py`."""
    early_ms = (PHASE_MS - pulse_wall_ms) % GRID_MS
    if not _TOLERANCE_MS < early_ms < GRID_MS - _TOLERANCE_MS or settings.tick_ms * settings.raft.heartbeat_tick % GRID_MS:
        return 0
    if any(len(replica.raft.configuration.voters) > _ALIGNED_VOTERS_MAX for replica in replicas):
        return 0
    return min(early_ms, DELAY_MS_MAX)


def is_next_tick_uneventful(replicas: Iterable[Replica], settings: RaftReplicaSettings, now_ms: int) -> bool:
    """Return whether the tick after the pulse that is due now will only count: it sends no pulse, starts no election and ends no lease."""
    if settings.raft.heartbeat_tick == 1:
        return False
    elapsed_max, until_ms = settings.raft.election_tick - 3, now_ms + 2 * settings.tick_ms
    for replica in replicas:
        raft = replica.raft
        if raft.leadership is None:
            if raft.election_elapsed > elapsed_max and raft.configuration.is_voter(raft.node_id):
                return False
        elif not replica.leading or (replica.lease_until_ms <= until_ms and not replica.is_alone()):
            return False
    return True
