"""The web server of both tenants, as its customers use it: `customers.py SEED FIRST_NUMBER CUSTOMER_COUNT`. It runs until SIGTERM."""

import itertools
import logging
import os
import random
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from examples.billing import orders, refunds
from tests.drill.programs import celery_app
from tests.drill.record import Record

HOLD_S = 3
record = Record()
due_at = {}
log = logging.getLogger("customers")


def cancel_release(*, job_key, original=orders.release.task.cancel_blocking):
    """Record a cancellation that has certainly reached the job before it was due."""
    reference = job_key.replace("order", "released")
    if original(job_key=job_key) and time.time() < due_at[reference]:
        record.add("cancelled", reference=reference, attempt=0)


def order(number, rng, customer_count):
    reference = f"released-{number}"
    due_at[reference] = time.time() + HOLD_S
    record.add("due", reference=reference, due_at=due_at[reference])
    orders.place(number, rng.randint(1, customer_count), rng.randrange(100, 9000), hold=timedelta(seconds=HOLD_S))
    time.sleep(rng.choice([0, 0.5, 0.5, 0.5, HOLD_S]))
    if rng.random() < 0.7 and orders.pay(number):
        record.expect(f"order-{number}", ["charges", "webhooks"])
    else:
        record.expect(reference, ["mail"])


def refund(number, rng, customer_count):
    refunds.request(refunds.Refund(f"refund-{number}", rng.randint(1, customer_count), rng.randrange(100, 9000)))
    record.expect(f"refund-{number}", ["reservations", "transfers", "mail"], ["reservations", "escalations"])
    time.sleep(1)


def use_wallet(number, rng, _customer_count):
    task, service = rng.choice([(celery_app.top_up, "charges"), (celery_app.pay_out, "payouts")])
    reference, delay_s = f"wallet-{number}", rng.choice([0, 2])
    record.add("due", reference=reference, due_at=time.time() + delay_s)
    try:
        result = task.apply_async((reference, rng.randrange(100, 9000)), countdown=delay_s or None)
    except Exception:  # the customer sees an error, so nothing was accepted
        log.exception("publishing %s failed", reference)
    else:
        record.expect(reference, [service], job=result.id)
    time.sleep(0.7)


def main(seed, first_number, customer_count):
    is_stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: is_stopping.set())
    orders.release.task.cancel_blocking = cancel_release
    record.add("ready", pid=os.getpgid(0))

    def repeat(visit):
        for number in itertools.count(first_number):
            if is_stopping.is_set():
                return
            visit(number, random.Random(f"{seed} {visit.__name__} {number}"), customer_count)

    with ThreadPoolExecutor() as pool:
        list(pool.map(repeat, (order, refund, use_wallet)))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
