"""A worker whose steps are not idempotent. Its handler runs some in parallel, and catches the errors of the others."""

import asyncio
import os
from contextlib import suppress

from tests.drill.record import Record
from wheelsched.worker import App, Stopped

STEP_S = 0.4
app, record = App(grace_s=4), Record()


@app.on_start
def announce():
    record.add("ready", pid=os.getpgid(0))


@app.task("newsletters")
async def newsletter(job):
    run = {"job": job.job_id, "token": job.fencing_token}

    def note_interruption():
        if is_interrupted := job.should_stop:
            record.add("interrupted", **run)
        return is_interrupted

    async def watch():  # A step that waits for a frozen node may never end.
        while not note_interruption():  # noqa: ASYNC110
            await asyncio.sleep(STEP_S)

    async def send(name):
        watching = asyncio.create_task(watch())
        try:
            await job.step(name, lambda: asyncio.sleep(STEP_S, record.add("effect", **run, step=name)))
        finally:
            watching.cancel()
            note_interruption()

    async def fail_once():
        await asyncio.sleep(STEP_S / 4)
        if job.attempt == 1:
            raise ConnectionError("raised by the drill")

    record.add("started", **run, queue=job.queue, key=job.idempotency_key, attempt=job.attempt, is_fenced=True)
    first, second, *others = job.payload
    try:
        async with asyncio.TaskGroup() as group:
            for work in (send(first), send(second), job.step("check", fail_once)):
                group.create_task(work)
    except (Exception, Stopped, BaseExceptionGroup):
        record.add("ended", **run, outcome="raised")
        raise
    for name in others:
        with suppress(Exception, Stopped, asyncio.CancelledError):
            await send(name)
    record.add("ended", **run, outcome="returned")
