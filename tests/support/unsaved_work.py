"""Handlers for pool processes whose work must run once. Each records its work in the file that its payload names."""

from __future__ import annotations

import os
import signal
from contextlib import suppress

from wheelsched.core.errors import PayloadTooLarge
from wheelsched.worker import App, SoftTimeout

app = App("http://127.0.0.1:1", wait_s=0.1, slots=1, processes=True)


def charge(path):
    with open(path, "a") as file:
        print("charged", file=file)
    return "x" * 70_000


@app.task("unsaved")
def unsaved(job):
    job.step_blocking("charge", lambda: charge(job.payload))


@app.task("killed")
def killed(job):
    with suppress(PayloadTooLarge):
        job.step_blocking("charge", lambda: charge(job.payload))
    os.kill(os.getpid(), signal.SIGKILL)  # as the worker does at a timeout


@app.task("recovered")
def recovered(job):
    if job.attempt == 1:
        with suppress(PayloadTooLarge):
            job.step_blocking("read", lambda: "x" * 70_000)
    first_attempt = job.step_blocking("read", lambda: job.attempt)
    if job.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return first_attempt + 1


@app.task("slow")
def slow(job):
    job.acknowledge_blocking()
    charge(job.payload)
    raise SoftTimeout  # A real deadline could strike before the acknowledgement on a busy machine.


@app.task("refused", soft_timeout_s=600)
def refused(job):
    job.acknowledge_blocking()
    if job.attempt == 1:
        raise ConnectionRefusedError
    return job.attempt
