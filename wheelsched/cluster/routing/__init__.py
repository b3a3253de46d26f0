"""The ways to whoever leads a group: what every part of a node above this one asks and proposes through.

A caller need not know where a group is led, or whether there are other nodes at all. What was refused before it was in a log is sent on
to the next leader; what has an unknown outcome is repeated only where that does no harm.

Read `leaders.py` first. `calls.py` is how nodes ask each other, and `pages.py` makes one page of the answers of several. `reach.py`
decides whether this node is cut off.
"""
