"""Handlers for pool processes whose work must run once. Each records its work in the file that its payload names."""

from __future__ import annotations

from wheelsched.worker import App, SoftTimeout

app = App("http://127.0.0.1:1", wait_s=0.1, slots=1, processes=True)


def charge(path):
    with open(path, "a") as file:
        print("charged", file=file)
    return object()


@app.task("unsaved")
def unsaved(job):
    job.step_blocking("charge", lambda: charge(job.payload))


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
