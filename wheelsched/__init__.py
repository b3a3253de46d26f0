"""wheelsched, a distributed job scheduler. The way in: README, `cli/`, `node/`, `cluster/replication/multi_raft.py`,
`engine/state_machine.py`."""

__version__ = "0.11.0"
