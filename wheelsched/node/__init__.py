"""Builds everything once and hands it around: one kind of node, alone or one of several.

Read in this order: `build.py` chooses store, clock and network from the settings, `parts.py` wires all parts, and `node.py` gives them a
life. A node that stops drains first: new work is refused, long polls are answered, what is in the log is applied.

`gate.py` takes what peers send before there is a node. `time_travel.py` moves a virtual clock. `fitness.py` and `clock_guard.py` make a
node step back that should not lead; `status.py`, `gauges.py` and `canaries.py` tell how it is doing.
"""

from wheelsched.node.build import open_node
from wheelsched.node.node import Node

__all__ = ["Node", "open_node"]
