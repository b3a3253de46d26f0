"""An app with typed handlers that pool processes can import. Its own address has no node, so a worker must be given one."""

from __future__ import annotations

from datetime import date
from decimal import Decimal

import pydantic

from wheelsched.worker import App, Job, Snooze

app = App("http://127.0.0.1:1", wait_s=0.1, slots=1)


@app.task("billing", name="charge", processes=True)
def charge(job: Job[Invoice]) -> Receipt:
    return Receipt(paid=job.payload.total, on=job.payload.due)


@app.task("billing", name="thank", processes=True)
def thank(job: Job) -> str:
    return f"paid in {job.upstream_blocking('charge', Receipt).on.year}"


@app.task("quiet", processes=True, ignore_result=True)
@app.task("opaque", processes=True)
def opaque(job: Job) -> object:
    return object()


@app.task("poll", processes=True)
def poll(job: Job) -> None:
    raise Snooze(60, count=False)


# These are defined after the handlers that refer to them.
class Invoice(pydantic.BaseModel):
    total: Decimal
    due: date


class Receipt(pydantic.BaseModel):
    paid: Decimal
    on: date
