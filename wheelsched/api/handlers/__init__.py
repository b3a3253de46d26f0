"""The request handlers, one module per resource.

A handler takes the node and a `Request`, and returns a `Response` or raises a `WheelschedError`. By the time it runs, the caller has
been authorised. If its route names a `group`, it runs on that group's leader. `routes.py` lists each handler with its path and summary.

To follow a job, read `create_jobs.py`, `claims.py` and `attempts.py`, in that order.
"""
