"""Builds everything once and hands it around: one kind of node, alone or one of several.

`build.py` wires store, log, replicas and dispatcher from the settings; `node.py` is the running node and its parts: `jobs.py`, `queues.py`,
`schedules.py` and `forecast.py` answer for what this node leads, and put together what all leaders have. `leaders.py` knows who leads what,
and `calls.py` how nodes ask each other. `remote_claims.py` and `offers.py` bring the jobs of all to the workers of any, `allowances.py` and
`coordinator.py` keep the caps of queues together, `zones.py` lets schedules follow new time-zone data. `access.py` says who calls and what
they may, `tenants.py` makes tokens and tenants and takes them away, `quotas.py` keeps their limits. `callbacks.py` is what the
process that makes HTTP callbacks gets and reports, and `executor.py` keeps that process running. A node that stops drains first: new work
is refused, long polls are answered, what is in the log is applied.
"""

from wheelsched.node.build import open_node
from wheelsched.node.node import Node

__all__ = ["Node", "open_node"]
