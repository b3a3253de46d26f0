"""The application of `benchmarks.scenarios.celery_brokers`. Its task appends the time of its start to a file."""

import os
import struct
import time

from celery import Celery

import wheelsched.celery  # noqa: F401

app = Celery("bench", broker=os.environ["BENCH_BROKER"])
_starts = os.open(os.environ["BENCH_STARTS"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)


@app.task(name="note", ignore_result=True, acks_late=bool(os.environ.get("BENCH_ACKS_LATE")))
def note(number: int) -> None:
    os.write(_starts, struct.pack("d", time.monotonic()))
