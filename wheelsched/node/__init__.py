"""Builds a node from its settings, starts it and stops it. The same `Node` class serves a single node and a cluster member.

A node drains before it stops: it rejects new work, responds to long polls, and applies everything that is already in its log.

Read `build.py` first: it chooses the store, clock and network. `components.py` wires the components together, and `node.py` adds the
lifecycle. The other modules:

- `peer_handler.py` receives messages from peers, even before the node exists.
- `meta_effects.py` updates the cached tokens and settings at start-up and after a snapshot.
- `health_checks.py` and `clock_skew_check.py` make an unhealthy node give up its leaderships.
- `status.py`, `gauges.py`, `canaries.py` and `systemd.py` report the node's health.
- `memory_monitor.py` compares the node's memory with its limit, and returns what is free.
- `config_reload.py` handles SIGHUP, `format_upgrade.py` raises the data format, and `virtual_time.py` advances a virtual clock.
"""

from wheelsched.node.build import open_node
from wheelsched.node.node import Node

__all__ = ["Node", "open_node"]
