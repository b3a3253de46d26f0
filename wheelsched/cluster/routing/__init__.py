"""Routes commands and RPCs to the leader of a Raft group. The layers above propose and query through this package.

A caller need not know which node leads a group, or whether there are other nodes at all. A request that was rejected before it reached a
log is retried at the next leader. A request with an unknown outcome is retried only if repeating it is harmless.

Read `router.py` first. `rpc.py` defines typed RPCs between nodes, `paging.py` merges pages from several nodes, and `reachability.py`
decides whether this node is cut off from the cluster. `places.py` steers clients' new jobs to the groups that this node leads.
`meta_gate.py` decides whether this node's tokens and settings are recent enough to act on.
"""
