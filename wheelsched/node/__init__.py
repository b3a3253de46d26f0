"""Builds everything once and hands it around: one kind of node, alone or one of several.

`build.py` chooses store, clock and network from the settings; `node.py` is the running node. A node that stops drains first: new work
is refused, long polls are answered, what is in the log is applied.
"""

from wheelsched.node.build import open_node
from wheelsched.node.node import Node

__all__ = ["Node", "open_node"]
