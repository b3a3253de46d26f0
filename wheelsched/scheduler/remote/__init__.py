"""Claims and queue limits across the nodes of a cluster.

A worker connected to any node can receive jobs from the leader of any group, and a queue's concurrency cap and rate limit apply to the
cluster as a whole. All state here is in memory, and a single node does not use this package. A lease is still created only by an entry in
the log of the job's group.

Read `claims.py` first: it describes the protocol and implements the worker's side, and `offers.py` implements the side of the job's leader.
`limit_coordinator.py` divides caps and rates among the nodes, and `limit_shares.py` is each node's client of it.
"""
