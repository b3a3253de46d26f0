"""Handlers for `processes=True` and for a worker of its own process: they are imported by name."""

from __future__ import annotations

import os
import sys
import threading
import time
from decimal import Decimal
from pathlib import Path
from typing import Any

from wheelsched.worker import App, Fatal, Job, Retry

app = App()


def square(job: Job) -> dict[str, Any]:
    return {"square": job.payload**2, "pid": os.getpid(), "attempt": job.attempt, "remaining": job.remaining_s is not None}


def die(job: Job) -> None:
    os._exit(9)


def refuse(job: Job) -> None:
    raise Fatal("not this one")


class BadInput(Fatal):
    def __init__(self, field: str, why: str) -> None:
        super().__init__(f"{field}: {why}")


class Forgetful(Fatal):
    def __init__(self, field: str) -> None:
        self.field = field


class Throttled(Exception):
    """Its arguments are not those of `Exception`, as with many libraries' errors: it pickles, and cannot be unpickled."""

    def __init__(self, response: dict[str, Any], operation: str) -> None:
        super().__init__(f"{operation}: {response['code']}")


class Silent:
    def __repr__(self) -> str:
        raise RuntimeError


def leave(job: Job) -> None:
    sys.exit("usage: ...")


def leave_in_silence(job: Job) -> None:
    sys.exit(Silent())  # type: ignore[arg-type]


def take_first(job: Job) -> Any:
    return next(iter([]))


def refuse_input(job: Job) -> None:
    raise BadInput("age", "negative")


def refuse_and_forget(job: Job) -> None:
    raise Forgetful("age")


def refuse_in_silence(job: Job) -> None:
    raise Fatal({"what": Silent()})


def be_throttled(job: Job) -> None:
    raise Throttled({"code": "SlowDown"}, "PutObject")


def give_a_lock(job: Job) -> Any:
    return threading.Lock()


def wait_a_decimal(job: Job) -> None:
    raise Retry(after_s=Decimal("2.5"))  # type: ignore[arg-type]


def hang(job: Job) -> None:
    Path(job.payload).write_text(str(os.getpid()))
    time.sleep(600)


@app.task("quick")
async def quick(job: Job) -> Any:
    return job.payload


@app.task("slow")
def slow(job: Job) -> str:
    Path(job.payload).with_suffix(".started").touch()
    while not Path(job.payload).exists() and not job.should_stop:
        time.sleep(0.01)
    return "done"
