"""Claims across the nodes of a cluster.

A worker connected to any node can receive jobs from the leader of any group. All state here is in memory, and a single node does not use
this package. A lease is still created only by an entry in the log of the job's group.

There are two protocols. In `claims.py`, a claim pulls jobs from the nodes that have reported some. In `offers.py` and `acceptance.py`, a
leader offers its jobs to the long polls on other nodes. Both rely on the demand that `demand.py` sends, and `batching.py` combines
the offers of many queues.
"""
