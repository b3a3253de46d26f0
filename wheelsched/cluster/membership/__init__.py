"""Cluster membership: which nodes belong to the cluster, and which of them hold and lead each Raft group.

Guarantees:

- A raft id belongs to one data directory forever, and is never reused.
- A node takes part in consensus only after its data directory has been durably recorded.
- Every change in progress is recorded in the meta group's log, so a new leader of that group continues it.

Read `member_table.py` first, which holds the member table and the changes that operators can request. The other modules are:

- `identity.py`: this node's durable identity, and the data directories that it has seen for its peers.
- `bootstrap.py`, `initial_placement.py`: forming or joining a cluster, and the initial placement of replicas.
- `reconciler.py`, `rpcs.py`: the loop that moves replicas to match the table, and its RPCs.
- `placement.py`, `planner.py`: that loop's pure decisions, on where replicas belong and on the steps that take them there.
- `node_health.py`, `health_records.py`: which nodes are too sick to lead, and every node's copy of that judgement.
- `failure_domains.py`, `placement_risks.py`: the rule for zones and machines, and the warnings if a cluster would not survive losing one.
- `standby.py`, `standby_lag.py`, `planned_promotion.py`: which nodes are standby nodes, how far behind, and whether they can take over.
- `admin.py`: the operations and the cluster view behind the HTTP API.
- `service.py`: connects all of these on a node.
"""
