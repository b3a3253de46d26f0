"""The product's features as operations, which `api/` exposes over HTTP. Times are in milliseconds and payloads are bytes.

A service reads the groups that this node leads from the store and the dispatcher's memory, and uses RPCs to merge the results of all
leaders. A method whose name ends in `_here` uses only this node's data. Replicated state changes only through the Raft log.

Read `result_types.py` (the result types) and `jobs/service.py` first.

- Workers: `claims.py` serves claims, `attempts.py` handles leases and completions, and `workers.py` lists the workers.
- Queues: `queues.py` reads and configures them, and `queue_problems.py` diagnoses them.
- Schedules: `schedules.py` manages them, `time_zones.py` applies new time-zone data, and `forecast.py` counts upcoming jobs.

Each larger feature has a subpackage. Keep this file free of imports, so that importing one service does not load the whole server.
"""
