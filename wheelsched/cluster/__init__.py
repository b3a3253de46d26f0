"""Runs the Raft groups across the nodes of a cluster. A single node uses the same code, as the only voter of every group.

- `replication/` drives this node's replicas: it writes, syncs, replicates and applies log entries. Read it first.
- `transport/` carries Raft messages, snapshots and RPCs between nodes.
- `membership/` bootstraps the cluster, adds and removes nodes, and places replicas.
- `promotion/` lets the standby nodes take over after the active side has been lost.
- `routing/` sends commands and RPCs to the leader of a group.

This file imports nothing, so that importing one subpackage does not load the others.
"""
