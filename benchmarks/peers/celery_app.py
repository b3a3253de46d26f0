"""The application of the Celery benchmarks. Its task appends the time of its start to a file."""

import os
import struct
import sys
import time

from celery import Celery, group

import wheelsched.celery  # noqa: F401

app = Celery("bench", broker=os.environ["BENCH_BROKER"])
_starts = os.open(os.environ["BENCH_STARTS"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)


@app.task(name="note", ignore_result=True, acks_late=bool(os.environ.get("BENCH_ACKS_LATE")))
def note(number: int) -> None:
    os.write(_starts, struct.pack("d", time.monotonic()))


if __name__ == "__main__":
    # A producer. For each line, such as "group 200", it publishes tasks and prints when that began and ended.
    for how, count in map(str.split, sys.stdin):
        began_s = time.monotonic()
        if how == "group":
            group(note.s(number) for number in range(int(count))).delay()
        else:
            for number in range(int(count)):
                app.send_task("note", [number])
        print(began_s, time.monotonic(), flush=True)
