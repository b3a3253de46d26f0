"""A worker whose handlers do what each job's payload says. It needs the SDK of 0.10.0 or later.

| field of the payload | what the handler does |
| --- | --- |
| `value` | It records this. A batch handler returns it, beside a string with `padding` characters. |
| `hold` | It waits until the drill lets the job go. |
| `sleep_s` | It sleeps, and notices no timeout. |
| `fail` | `retry` raises an error. `fatal` ends the job, and so does `until let go` until then. |
| `fail`, in a batch | `once` fails the job's first attempt, and `fatal` ends it. `whole call` makes the handler raise a fatal error. |
| `waits` | The task `waiting` waits for each of these names in turn, with its timeout in seconds. Steps come between them. |
"""

import asyncio
import os
import time
from functools import partial

from tests.drill import faults
from tests.drill.record import Record
from wheelsched.client import RetryPolicy
from wheelsched.worker import App, Fatal, Stopped

QUEUE, TRIAL = os.environ["DRILL_QUEUE"], os.environ["DRILL_TRIAL"]
BATCH_SIZE = 5
app, record = App(slots=2 * BATCH_SIZE, grace_s=1, lease_s=6), Record()
batched_runs = set()


@app.on_start
def announce():
    record.add("ready", pid=os.getpgid(0))


def run_of(job):
    return {"job": job.job_id, "token": job.fencing_token}


def record_start(job):
    facts = {"queue": TRIAL, "key": job.idempotency_key, "attempt": job.attempt, "value": job.payload.get("value")}
    record.add("started", **run_of(job), **facts, is_fenced=True)


def follow_script(job):
    while job.payload.get("hold") and not faults.is_let_go(record, job.job_id):
        job.raise_if_stopped()
        time.sleep(0.05)
    time.sleep(job.payload.get("sleep_s", 0))
    fail = job.payload.get("fail")
    if fail == "fatal" or (fail == "until let go" and not faults.is_let_go(record, job.job_id)):
        raise Fatal("raised by the drill")
    if fail == "retry":
        raise ConnectionError("raised by the drill")


@app.task(QUEUE, name="scripted")
def scripted(job):
    record_start(job)
    try:
        follow_script(job)
    except BaseException as error:
        record.add("ended", **run_of(job), outcome={Stopped: "stopped", Fatal: "fatal"}.get(type(error), "raised"))
        raise
    record.add("ended", **run_of(job), outcome="returned")


@app.task(QUEUE, name="daily", retry=RetryPolicy(delays_s=[86_400], max_attempts=50))
def daily(job):
    record_start(job)
    record.add("ended", **run_of(job), outcome="raised")
    raise ConnectionError("raised by the drill")


async def run_step(job, name):
    await job.step(name, partial(record.add, "step", **run_of(job), step=name, state="started"))
    record.add("step", **run_of(job), step=name, state="saved")


@app.task(QUEUE, name="waiting")
async def waiting(job):
    record_start(job)
    for name, timeout_s in job.payload["waits"].items():
        await run_step(job, f"before {name}")
        record.add("waiting", **run_of(job), name=name, timeout_s=timeout_s)
        value = await job.wait_for(name, timeout_s=timeout_s)
        record.add("waited", **run_of(job), name=name, value=value)
    await run_step(job, "last")
    record.add("ended", **run_of(job), outcome="returned")


def outcome_in_batch(job):
    fail = job.payload.get("fail")
    if fail == "fatal":
        outcome, result = "fatal", Fatal("raised by the drill")
    elif fail == "once" and job.attempt == 1:
        outcome, result = "raised", ConnectionError("raised by the drill")
    else:
        outcome, result = "returned", [job.payload["value"], "x" * job.payload.get("padding", 0)]
    record.add("ended", **run_of(job), outcome=outcome)
    return result


@app.batch(QUEUE, name="batched", max_size=BATCH_SIZE, max_wait_s=0.3)
async def batched(jobs):
    for job in jobs:
        if (job.job_id, job.fencing_token) not in batched_runs:  # A second call alone belongs to the same run.
            batched_runs.add((job.job_id, job.fencing_token))
            record_start(job)
    raises = any(job.payload.get("fail") == "whole call" for job in jobs)
    runs = [[job.job_id, job.fencing_token, job.redelivered and job._claimed.suspect is not False] for job in jobs]
    record.add("batch", queue=QUEUE, runs=runs, max_size=BATCH_SIZE, raises=raises)
    await asyncio.sleep(0.2)
    if raises:
        raise Fatal("raised by the drill")
    return [outcome_in_batch(job) for job in jobs]
