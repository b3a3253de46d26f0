"""Runs several node processes on one machine (`cluster.processes`), so that `wheelsched serve` can use more than one core.

Read `supervisor.py` first: it is the parent, which holds no data and serves no requests. `preflight.py` has its checks before the start,
`child.py` its handle on one node process, and `__main__.py` is what that process runs. `core/node_process_layout.py` and
`runtime/per_process_settings.py` give each process its name, ports and settings.
"""
