"""A program written for release 0.3.0. It must pass with that release's SDK, and with today's. Do not modernise it."""

import sys
import threading
from datetime import date, timedelta

from celery import Celery
from celery.contrib.testing.worker import start_worker

import wheelsched.celery  # noqa: F401
from wheelsched.client import Client, NewJob
from wheelsched.worker import App, Job, Retry, current_job

URL = sys.argv[1]
app = App(URL)
shop = Celery("shop", broker=URL.replace("http://", "wheelsched://"))
charges, rows, hooked = [], [], []
reminded = threading.Event()


@app.on_enqueue
def label(job: NewJob) -> NewJob:
    hooked.append(job.queue)
    return job


@app.function("loans", retry={"max_attempts": 3}, retry_on=OSError)
def due_date(borrowed: date, weeks: int = 2) -> date:
    return borrowed + timedelta(weeks=weeks)


@app.function
def charge(order: int) -> str:
    job = current_job()
    paid = job.step_blocking("charge", lambda: charges.append(order) or {"on": date(2027, 3, 1)})
    if job.attempt == 1:
        raise Retry(after_s=0)
    return paid["on"]


@app.task("exports")
async def export(job: Job) -> int:
    for row in range(job.checkpoint or 0, 4):
        rows.append(row)
        await job.save_checkpoint(row + 1)
        if row == 1:
            raise Retry(after_s=0)
    await job.acknowledge()
    return len(rows)


@app.task("resize")
def resize(job: Job[str]) -> int:
    return len(job.payload)


@app.task("report")
def report(job: Job[str]) -> str:
    size = sum(child.result for child in job.iterate_children_blocking(status="SUCCEEDED"))
    return f"{job.payload}: {job.children.succeeded} of {job.children.total} files, {size} bytes"


@shop.task(name="remind")
def remind():
    reminded.set()


with Client(URL) as client:
    try:
        with client.jobs.fan_out("abandoned") as abandoned:
            abandoned.add_many([NewJob("never", 1)])
            raise ConnectionError
    except ConnectionError:
        assert client.jobs.get(abandoned.job.job_id).status == "CANCELLED"
    assert client.queues.set("spaced", rate_per_key_per_s=2).settings.rate_per_key_per_s == 2

    worker = threading.Thread(target=app.run, daemon=True)
    worker.start()
    assert due_date(date(2027, 3, 1)) == date(2027, 3, 15)
    assert due_date.wait_blocking(due_date.delay(date(2027, 3, 1), weeks=4), timeout_s=60) == date(2027, 3, 29)
    assert hooked == ["loans"]
    assert charge.wait_blocking(charge.delay(7), timeout_s=60) == "2027-03-01" and charges == [7]
    assert export.wait_blocking(export.create_blocking(None), timeout_s=60) == 4 and rows == [0, 1, 2, 3]
    with report.fan_out_blocking("holiday") as parent:
        parent.add_many(resize.new(name) for name in ["a.png", "b.png", "c.png"])
    assert report.wait_blocking(parent.job, timeout_s=60) == "holiday: 3 of 3 files, 15 bytes"
    app.stop()
    worker.join()

    remind.apply_async(countdown=0.1)
    with start_worker(shop, perform_ping_check=False, shutdown_timeout=60):
        assert reminded.wait(60)
