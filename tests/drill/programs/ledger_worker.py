"""A worker that applies the entries of a ledger, and fails at random before or after applying one."""

import asyncio
import os
import random

from tests.drill.record import Record
from wheelsched.worker import App

app, record = App(grace_s=1, lease_s=5), Record()


@app.on_start
def announce():
    record.add("ready", pid=os.getpgid(0))


@app.task("ledger")
async def apply_entry(job):
    rng = random.Random(f"{job.job_key} {job.payload} {job.attempt}")
    for kind in ("entry_started", "entry_applied"):
        record.add(kind, account=job.job_key, number=job.payload, token=job.fencing_token)
        await asyncio.sleep(rng.uniform(0, 0.2))
        if rng.random() < 0.15:
            raise ConnectionError("raised by the drill")
