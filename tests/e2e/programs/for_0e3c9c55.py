"""A program written for release 0.5.0. It must pass with that release's SDK, and with today's. Do not modernise it."""

import base64
import sys
import threading

from wheelsched.client import Client, Codec
from wheelsched.worker import App, Retry, current_job

URL = sys.argv[1]
CODEC = Codec(base64.b85encode, base64.b85decode)
app = App(URL, codec=CODEC)
booked, finished = [], []


@app.function("ledger")
def book(entry: str) -> str:
    job = current_job()
    receipt = job.step_blocking("book", lambda: booked.append(entry) or entry.upper())
    if entry == "deposit" and job.attempt == 1:
        raise Retry(after_s=0.2)
    finished.append(entry)
    return receipt


with Client(URL, codec=CODEC) as client:
    client.queues.set("ledger", ordered_keys=True, fair_keys=True)
    client.queues.set("hooks", connect_when_due=True, count_every_response=True)
    jobs = [book.options(job_key="ada").delay(entry) for entry in ("deposit", "withdrawal", "interest")]
    worker = threading.Thread(target=app.run, daemon=True)
    worker.start()
    assert [book.wait_blocking(job, timeout_s=60) for job in jobs] == ["DEPOSIT", "WITHDRAWAL", "INTEREST"]
    app.stop()
    worker.join()
    assert booked == finished == ["deposit", "withdrawal", "interest"]
    assert client.jobs.get(jobs[0].job_id).result == "DEPOSIT"
    assert "deposit" not in str(client.request("GET", f"/v1/jobs/{jobs[0].job_id}")).lower()
