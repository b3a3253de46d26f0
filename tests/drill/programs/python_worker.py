"""The example's worker, with its runs and steps recorded, and with points at which it suffers faults. The example itself is unchanged.

`DRILL_VERSION` is `old`, whose `remind` lacks a parameter, `buggy`, which cannot render an invoice, or `current`.
"""

import asyncio
import inspect
import os
import time
from contextlib import contextmanager

from examples.billing import provider, settings
from examples.billing.worker import app, outbox
from tests.drill import faults
from tests.drill.record import Record
from wheelsched.client import FanOut
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.worker import Fatal, Job, Stopped, current_job

__all__ = ["app", "outbox"]

VERSION = os.environ["DRILL_VERSION"]
POLL_S = 0.05
record = Record()


def run_of(job):
    return {"job": job.job_id, "token": job.fencing_token}


def reference_of(job):
    """Return the name under which the job's work appears in the provider's books."""
    match job.queue, job.payload:
        case "invoices", {"args": [customer_id, month, _]}:
            return f"invoice-{month[:7]}-{customer_id}"
        case "summaries", {"args": [month]}:
            return f"summary-{month[:7]}"
        case "releases", {"args": [order_id]}:
            return f"released-{order_id}"
        case "orders", {"args": [order_id]}:
            return f"order-{order_id}"
        case (_, {"reference": reference}) | ("reminders", {"args": [reference]}):
            return reference


def suffer(job, point):
    """Suffer the fault at `point`, if it has one. This is a generator, which yields whenever its caller is to sleep."""
    fault = faults.take(record, f"{job.queue}.{point}", run_of(job))
    while fault == faults.HANG or (fault == faults.WAIT_AND_RAISE and not faults.is_let_go(record, job.job_id)):
        job.raise_if_stopped()
        yield
    if fault in (faults.RAISE, faults.WAIT_AND_RAISE):
        raise ConnectionError("raised by the drill")
    return fault


def pass_blocking(job, point):
    for _ in suffer(job, point):
        time.sleep(POLL_S)


async def pass_async(job, point):
    for _ in suffer(job, point):
        await asyncio.sleep(POLL_S)


def spoil(job, point, result):
    """Return `result`, or a value that cannot be stored if `point` has such a fault."""
    fault = faults.take(record, f"{job.queue}.{point}", run_of(job))
    # A step that returns a function counts as not having run. Any other object would be saved, and fail every attempt that uses it.
    return {faults.TOO_LARGE: "x" * 70_000, faults.NOT_JSON: print}.get(fault, result)


@app.on_start
def announce():
    record.add("ready", pid=os.getpgid(0))


@app.around
def record_run(job):
    run = run_of(job)
    facts = {"queue": job.queue, "key": job.idempotency_key, "attempt": job.attempt, "due_at": job.run_at and job.run_at.timestamp()}
    record.add("started", **run, **facts, reference=reference_of(job), max_attempts=settings.RETRY.max_attempts, is_fenced=True)
    try:
        pass_blocking(job, "start")
        yield
        pass_blocking(job, "end")
    except BaseException as error:
        outcome = "stopped" if isinstance(error, Stopped | asyncio.CancelledError) else "fatal" if isinstance(error, Fatal) else "raised"
        record.add("ended", **run, outcome=outcome, error=f"{type(error).__name__}: {error}"[:300])
        raise
    record.add("ended", **run, outcome="returned")


@contextmanager
def recording_save(job, name, has_returned):
    """Record whether a step's result is saved or rejected. If the worker is cut off or told to stop, it is neither."""
    try:
        yield
    except (Unavailable, OutcomeUnknown):
        raise
    except Exception:
        if has_returned():
            record.add("step", **run_of(job), step=name, state="rejected")
        raise
    if has_returned():
        record.add("step", **run_of(job), step=name, state="saved")


async def step(job, name, function, *args, original=Job.step, **options):
    results = []

    async def call():
        record.add("step", **run_of(job), step=name, state="started")
        if VERSION == "buggy" and name == "render":
            record.add("fault", **run_of(job), point="invoices.render", fault=faults.BUG)
            raise KeyError("a bug in this version")
        result = function()
        result = await result if inspect.isawaitable(result) else result
        await pass_async(job, f"{name}.unsaved")
        results.append(spoil(job, f"{name}.result", result))
        return results[0]

    await pass_async(job, f"{name}.before")
    try:
        with recording_save(job, name, lambda: bool(results)):
            result = await original(job, name, call, *args, **options)
    except TypeError:
        await pass_async(job, f"{name}.rejected")
        raise
    await pass_async(job, f"{name}.after")
    return result


def acknowledge_blocking(job, original=Job.acknowledge_blocking):
    original(job)
    record.add("acknowledged", **run_of(job))
    pass_blocking(job, "acknowledged")


async def add_many(parent, children, original=FanOut.add_many):
    children = list(children)
    count = await original(parent, children[:2])
    await pass_async(current_job(), "fan-out")
    return count + await original(parent, children[2:])


Job.step, Job.acknowledge_blocking, FanOut.add_many = step, acknowledge_blocking, add_many


def send_reminder(reference):
    job = current_job()
    return spoil(job, "result", provider.post("mail", reference, 0, key=job.idempotency_key))


if VERSION == "old":

    @app.function("reminders", name="remind")
    def remind(reference: str):
        return send_reminder(reference)

else:

    @app.function("reminders", name="remind")
    def remind(reference: str, locale: str = "en"):
        return send_reminder(reference)
