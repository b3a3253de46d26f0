"""wheelsched, a distributed job scheduler. The way in: README, `cli/`, `node/`, `replica/raft_replicas.py`, `engine/machine.py`."""

__version__ = "0.2.0"
