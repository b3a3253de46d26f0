"""The Python producer and worker that `tests/harness/fan_out_kills.py` describes."""

from __future__ import annotations

import sys

import msgspec

from wheelsched.client import Client, NewJob, RetryPolicy
from wheelsched.worker import App, Fatal, Job

RETRY = RetryPolicy(max_attempts=100, initial_backoff_s=0, max_backoff_s=0)
app = App(slots=200, lease_s=5)


@app.task("children", retry=RETRY)
async def child(job: Job[int]) -> int:
    if job.payload > 0 and job.payload % 100 == 7:
        raise Fatal("a seven")
    if job.payload > 0 and job.payload % 100 == 3:
        await child.create(-job.payload, parent=job.parent, idempotency_key=f"sibling-{job.payload}")
    return job.payload


@app.task("parents")
async def parent(job: Job) -> dict:
    total = sum([each.result async for each in job.iterate_children(status="SUCCEEDED")])
    return {"children": msgspec.structs.asdict(job.children), "sum": total}


if __name__ == "__main__":
    if sys.argv[1] == "work":
        app.run()
    else:
        with Client(retries=100) as client, client.jobs.fan_out("parents", retry=RETRY, when="ended") as block:
            print(block.job_id, flush=True)
            block.add(NewJob("gate"))
            block.add_many(map(child.new, range(int(sys.argv[2]))))
