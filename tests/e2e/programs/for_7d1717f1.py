"""A program written for release 0.4.0. It must pass with that release's SDK, and with today's. Do not modernise it."""

import argparse
import base64
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import date

from wheelsched.client import Client, NewJob
from wheelsched.worker import App, Job, Retry, current_job
from wheelsched.worker.command import run_worker
from wheelsched.worker.options import WorkerOptions, add_arguments

URL = sys.argv[1]
app = App(URL)
charges = []


@app.on_enqueue
def encrypt(job: NewJob) -> NewJob:
    return job.replace(payload={"encrypted": base64.b85encode(job.payload_raw).decode()})


@app.around
def decrypt(job: Job):
    if isinstance(job.payload, dict) and "encrypted" in job.payload:
        job.replace_payload(base64.b85decode(job.payload["encrypted"]))
    yield


@app.function(timeout_s=7 * 86_400)
def charge(card: str, day: date) -> str:
    job = current_job()
    paid = job.step_blocking("charge", lambda: charges.append(card) or card)
    if job.attempt == 1:
        with Client(URL) as client:
            stored = client.jobs.get(job.job_id)
        charges.append(card in f"{stored.payload} {stored.checkpoint}")
        raise Retry(after_s=0)
    return f"{paid[-4:]} in {day.year}"


def produce():
    try:
        return charge.wait_blocking(charge.delay("4111 1111 1111 1234", date(2027, 3, 1)), timeout_s=60)
    finally:
        os.kill(os.getpid(), signal.SIGTERM)


parser = argparse.ArgumentParser()
add_arguments(parser)
with ThreadPoolExecutor() as threads:
    result = threads.submit(produce)
    run_worker(app, WorkerOptions.of(vars(parser.parse_args(["--slots", "2"]))))
assert result.result() == "1234 in 2027"
assert charges == ["4111 1111 1111 1234", False]
