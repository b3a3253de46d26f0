"""An application whose work is stored by one release and finished by a later one: `python application.py URL start|finish`.

The SDK and the Celery transport choose the shapes of these payloads and checkpoints, so plain HTTP cannot stand in for them.
"""

import sys
import threading
import time
from datetime import UTC, datetime
from decimal import Decimal

from celery import Celery
from celery.contrib.testing.worker import start_worker

import wheelsched.celery  # noqa: F401
from wheelsched.client import Client
from wheelsched.worker import App, Snooze, current_job

URL, STAGE = sys.argv[1:]
app = App(URL)
shop = Celery("shop", broker=URL.replace("http://", "wheelsched://"))
reminded = []


@app.function("invoices", name="invoice")
def invoice(customer: int, amount: Decimal) -> str:
    charge = current_job().step_blocking("charge", lambda: {"stage": STAGE})
    if STAGE == "start":
        raise Snooze(3_000)
    return f"customer {customer} paid {amount} at the {charge['stage']}"


@shop.task(name="remind")
def remind(number, due):
    reminded.append((number, due))


def wait_until(condition):
    give_up = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < give_up
        time.sleep(0.05)


due = datetime(2027, 1, 5, 10, tzinfo=UTC)
worker = threading.Thread(target=app.run, daemon=True)
worker.start()
with Client(URL) as client:
    if STAGE == "start":
        (remind.s(7, due=due).set(eta=due) | remind.si(8, due=None)).delay()
        job_id = invoice.delay(7, amount=Decimal("19.90")).job_id
        wait_until(lambda: (job := client.jobs.get(job_id)).checkpoint and job.status != "RUNNING")
    else:
        (job,) = client.jobs.iterate(queue="invoices")
        assert invoice.wait_blocking(job, timeout_s=120) == "customer 7 paid 19.90 at the start"
        with start_worker(shop, perform_ping_check=False, shutdown_timeout=60):
            wait_until(lambda: len(reminded) == 2)
        assert reminded == [(7, due), (8, None)]
app.stop()
worker.join()
