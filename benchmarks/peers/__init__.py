"""The producers and workers that `scenarios/peers.py` runs, and the pinned npm packages of BullMQ and Graphile Worker.

`node_driver.cjs` and `sdk_driver.py` take the same commands, and print their results as one line of JSON. Times are Unix seconds.

    ADDRESS enqueue JOBS BATCH CALLERS DUE_S
        Enqueues jobs that are due at DUE_S, or at once if that is 0. Prints `start_s`, `end_s` and how many are `unfinished`.
    ADDRESS enqueue_unbatched JOBS BATCH CALLERS DUE_S
        The same, but the client library must not combine concurrent calls into one request. Only wheelsched's would do so.
    ADDRESS enqueue_apart JOBS BATCH CALLERS DUE_S
        The same, but each caller has a client and a connection of its own, as separate web processes do.
    ADDRESS delay_async JOBS BATCH CALLERS DUE_S
        The same as `enqueue` with a BATCH of 1, but Python calls a function's `delay_async`, and gives its app no client.
    ADDRESS in_turn JOBS
        Enqueues due jobs one after another, in Python with the blocking client. A tenth more go first, and are neither timed nor counted.
    ADDRESS delay JOBS
        The same, but Python calls a function's `delay`.
    ADDRESS celery JOBS
        The same with a Celery task's `delay`. Only `sdk_driver.py` has this command, and also takes the port of Redis as its address.
    ADDRESS fill JOBS BATCH CALLERS DUE_S
        The same as `enqueue`, for a backlog that waits for a worker. PostgreSQL then collects the statistics for its query planner.
    ADDRESS work JOBS CONCURRENCY
        Prints "ready", and runs a worker until every job has started and the server has no unfinished job. Prints when each of these
        two things happened, as `last_start_s` and `end_s`, and when the first job started, as `first_start_s`.
    ADDRESS lone JOBS
        Runs a worker, and enqueues jobs with pauses between them. Prints the `median_ms` from calling the client until the handler starts.

With `BENCH_UNTUNED` set, jobs have payloads of 10 kB and the caller's own keys, and the Python SDK's are calls of an `@app.function`.
A node and Redis are then reached with `WHEELSCHED_TOKEN` as the password, over TLS that `WHEELSCHED_CA_FILE` verifies.
"""

from pathlib import Path
from typing import Final

PACKAGES: Final = Path(__file__).with_name("node_modules")
