"""The demo's worker application. Its handler records each run before doing anything else, and fails when the payload says so."""

from __future__ import annotations

import asyncio
import json
import os
import time
from pathlib import Path

from wheelsched.cli.demo.workload import LEASE_S, QUEUE
from wheelsched.worker import App, Job

# There are more slots than jobs due at once, so that lateness measures the scheduler and not busy workers.
app = App(slots=50, lease_s=LEASE_S, wait_s=5, grace_s=5)

_folder = os.environ.get("WHEELSCHED_DEMO_RUNS", ".")
# Each record is one small append, so concurrent handlers cannot interleave, and the records survive if this process is killed.
_notes = os.open(Path(_folder) / f"runs-{os.getpid()}.jsonl", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)


class PlannedFailure(Exception):
    """A deliberate failure that the job's payload asked for."""


@app.task(QUEUE)
async def handle(job: Job) -> str:
    os.write(_notes, (json.dumps({"job_id": job.job_id, "attempt": job.attempt, "at_s": time.time()}) + "\n").encode())
    await asyncio.sleep(job.payload["run_s"])
    fail_times = job.payload["fail_times"]
    if fail_times < 0 or job.attempt <= fail_times:
        raise PlannedFailure(f"attempt {job.attempt} fails, as planned")
    return str(job.payload["kind"])
