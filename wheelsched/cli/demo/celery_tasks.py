"""The Celery application of `wheelsched demo --celery`. The demo sets `CELERY_BROKER_URL`, which Celery reads."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

from celery import Celery

import wheelsched.celery  # noqa: F401

app = Celery("shop", backend="cache+memory://")  # Without a result backend, Celery warns of each revocation.
app.conf.broker_transport_options = {"lease_s": 5}


def remind(invoice: int) -> None:
    """Record this run, independently of the node that is being checked."""
    with Path(os.environ["WHEELSCHED_DEMO_RUNS"], "reminders.jsonl").open("a", encoding="utf-8") as runs:
        runs.write(json.dumps([invoice, time.time()]) + "\n")


def charge(order: int) -> None:
    raise ValueError("the card is blocked")


app.task(name="shop.remind")(remind)
app.task(name="shop.charge")(charge)
