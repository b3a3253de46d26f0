"""Makes a queue's concurrency cap and rate limit apply to a cluster as a whole. A single node does not use this package.

`limit_coordinator.py` divides caps and rates among the nodes, and `limit_shares.py` is each node's client of it. They exchange the
messages in `limit_messages.py`, and `limit_ledgers.py` has the coordinator's accounts for each queue. All state is in memory.
"""
