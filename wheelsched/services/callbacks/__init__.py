"""The node's side of HTTP callbacks. `scheduler/callbacks/` decides which is next, and `executor/` sends it from a child process.

If an executor dies, its attempts end as if their leases had expired, and it is restarted.

Read `executor_handoff.py` first: it hands callbacks to an executor and records the results. `supervisor.py` keeps the process running,
`signing.py` manages the signing keys, and `target_health.py` merges the circuit breakers of all nodes into one view.
"""
