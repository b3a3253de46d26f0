"""A producer and a worker, which `test_last_release.py` runs with the last release's SDK and command line."""

import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import wheelsched
from wheelsched.client import Client, JobFailed, NewJob
from wheelsched.worker import App, Fatal, Retry, current_job

app, charges = App(), []


@app.function("orders", name="charge", timeout_s=45)
def charge(card: str) -> int:
    job = current_job()
    length = job.step_blocking("charge", lambda: charges.append(card) or len(card))
    if job.attempt == 1:
        raise Retry(after_s=0)
    return length


@app.task("failing")
def fail(job):
    raise Fatal("it failed")


def command(*arguments):
    return json.loads(subprocess.check_output([sys.executable, "-m", "wheelsched", *arguments, "--json"], stdin=subprocess.DEVNULL))


def produce(client):
    cards = ["4111", "x" * 100_000]  # The second becomes a blob.
    assert [charge.wait_blocking(charge.delay(card), timeout_s=60) for card in cards] == [4, 100_000]
    assert charges == cards

    client.schedules.put("weekly", charge.new("5500"), cron="7 8 * * MON")
    run = client.jobs.wait(client.schedules.run("weekly"), timeout_s=60)
    assert (run.result, run.timeout_s) == (4, 45)

    dead = client.jobs.create("failing")
    with suppress(JobFailed):
        client.jobs.wait(dead, timeout_s=60)
    assert [job["job_id"] for job in command("dead-letters", "list", "failing")["jobs"]] == [dead.job_id]

    first, second = client.jobs.create_many([NewJob("later", number, delay_s=3_600, job_key="k", on_conflict="keep") for number in (1, 2)])
    assert first.job_id == second.job_id
    assert client.jobs.cancel(first.job_id).status == "CANCELLED"
    assert client.queues.set("later", max_concurrency=3).settings.max_concurrency == 3
    assert command("cluster", "status")["nodes"]


def produce_and_stop():
    try:
        with Client() as client:
            produce(client)
    finally:
        os.kill(os.getpid(), signal.SIGTERM)


with ThreadPoolExecutor() as threads:
    produced = threads.submit(produce_and_stop)
    app.run()
produced.result()
print(wheelsched.__file__)
