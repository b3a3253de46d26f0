"""Drives this node's Raft groups: commands become log entries, entries become durable, and only then are they applied.

This is the only package in which the Raft core, the disk and the state machine meet. A single node runs the same code as a member of a
cluster. It guarantees the following, which `tests/sim/cluster_sim.py` checks under injected faults:

- `never_lost`: no entry is applied, and so no command is answered, before the entry is durable.
- `applied_agrees`: rows and the applied index are written in one batch, so each entry takes effect exactly once, even after a crash.
- `acknowledged_is_durable`: no vote or acknowledgement is sent before the state that it reports is durable.
- `one_live_lease`: at most one node acts for a group at a time, as long as clock drift stays within its bound.

Read `multi_raft.py` first: it has the public interface and the order of one loop iteration. The other modules are:

- The path of a command: `proposals.py` and `proposal_queue.py` (batching), `log_writer.py` (write and fsync), `apply_queue.py` and
  `apply.py` (applying). `fast_path.py` selects compiled helpers.
- The state of a group: `replica.py`, `leadership.py` (leader leases, reads and transfers) and `recovery.py` (start-up).
- Heartbeats: `pulses.py` (one message for each peer) and `tick_timing.py` (when the node wakes).
- Snapshots and log size: `snapshots.py` (format), `snapshot_transfer.py` (sending and receiving) and `compaction.py`.
- Membership: `conf_change_checks.py` (which changes are allowed) and `replica_removal.py` (deleting a removed replica).
- Support: `checksums.py` (detects replicas that diverge), `peer_outbox.py` (the interface to the transport) and `settings_and_status.py`.
"""

from wheelsched.cluster.replication.apply import EffectSink
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.replication.proposals import ProposalReplyCollector, Proposer, propose_each

__all__ = ["EffectSink", "MultiRaft", "ProposalReplyCollector", "Proposer", "propose_each"]
