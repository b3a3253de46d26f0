"""The second tenant's Celery application. `top_up` may be delivered again, and `pay_out` is acknowledged before it starts."""

import os
import random
import time
from contextlib import contextmanager

from celery import Celery, signals

import wheelsched.celery  # noqa: F401
from examples.billing import provider
from tests.drill import faults
from tests.drill.record import Record

HANG_S = 3  # a Celery task cannot tell that it should stop
RETRIES = {"bind": True, "autoretry_for": (ConnectionError,), "max_retries": 10, "default_retry_delay": 1}

record = Record()
app = Celery("wallet", broker=os.environ["DRILL_BROKER_URL"])
app.conf.broker_transport_options = {"token_file": os.environ["DRILL_BROKER_TOKEN_FILE"], "lease_s": 10}
app.conf.broker_connection_retry_on_startup = True


@signals.worker_ready.connect
def announce(**_):
    record.add("ready", pid=os.getpgid(0))


@contextmanager
def recording_run(task, reference):
    run = {"job": task.request.id, "token": random.SystemRandom().getrandbits(48)}
    record.add("started", **run, reference=reference, queue="celery", key=task.request.id)
    if not task.acks_late:
        record.add("acknowledged", **run)
    try:
        fault = faults.take(record, "celery.start", run)
        if fault == faults.RAISE:
            raise ConnectionError("raised by the drill")
        if fault == faults.HANG:
            time.sleep(HANG_S)
        yield
    except Exception as error:
        record.add("ended", **run, outcome="raised", error=repr(error))
        raise
    record.add("ended", **run, outcome="returned")


@app.task(name="top_up", acks_late=True, **RETRIES)
def top_up(task, reference, cents):
    with recording_run(task, reference):
        provider.post("charges", reference, cents, key=task.request.id)


@app.task(name="pay_out", **RETRIES)
def pay_out(task, reference, cents):
    with recording_run(task, reference):
        provider.post("payouts", reference, cents, key=task.request.id)


@app.task(name="grant", **RETRIES)
def grant(_task, reference):
    """Its producer may send it twice, so its runs are not recorded."""
    provider.post("mail", reference, 0, key=reference)


@app.task(name="tick", time_limit=5)
def tick():
    """It can exceed its limit only if something other than its own work is counted."""
