"""Drives the groups of this node: commands become log entries, entries become durable, and only then are applied.

The only place where log, disk and state meet. One driver, `raft_replicas.py`, for a node that is alone as for one of many: alone it is the
only voter. `proposals.py` is the way in, `applying.py` what follows once entries are durable. Around them: `raft_member.py` is what is kept
for each group, `leaderships.py` who leads and reads, `inboxes.py` what waits for the log, `snapshot_traffic.py` and `snapshots.py` whole
states on their way, `compaction.py` how much log stays, `membership.py` which changes are let in, `leaving.py` what becomes of a replica
whose group went on without it, `digests.py` the check that replicas hold the same rows, `loading.py` the start, `peers.py` what is asked of
the transport.

Promises: nothing is applied, and so answered, before its entry is durable (`never_lost`); state and applied index are one batch, so that
after a crash entries are applied again from where the state stands, each exactly once in the result (`applied_agrees`); no vote and no
acknowledgement leaves before what it tells of is durable (`acknowledged_is_durable`); at most one node acts for a group at a time, as far
as clocks keep within their bounds (`one_live_lease`). `tests/sim/cluster_sim.py` checks them under faults.

Read `raft_replicas.py` first: the order of one turn is there.
"""

from wheelsched.cluster.replication.apply import EffectSink
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.replication.proposals import Batch, Proposer, propose_each

__all__ = ["Batch", "EffectSink", "MultiRaft", "Proposer", "propose_each"]
