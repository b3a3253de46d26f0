"""Like `application.py`, for what release 0.5.0 added: payloads, checkpoints and results that a codec encrypts."""

import base64
import json
import sys
import threading

from cryptography.fernet import Fernet

from tests.e2e.http_calls import wait_until
from wheelsched.client import Client, Codec
from wheelsched.worker import App, Snooze, current_job

URL, STAGE = sys.argv[1:]
CARD = "4111 1111 1111 1234"
KEY = Fernet(base64.urlsafe_b64encode(b"a fixture's key, and no real one"))
app = App(URL, codec=Codec(KEY.encrypt, KEY.decrypt))


@app.function("vault", name="charge")
def charge(card: str, *, pauses: bool) -> str:
    receipt = current_job().step_blocking("charge", lambda: f"{card} at the {STAGE}")
    if pauses and STAGE == "start":
        raise Snooze(3_000)
    return f"{receipt} for {card[-4:]}"


def stored(job_id):
    return json.loads(without_codec.request("GET", f"/v1/jobs/{job_id}"))


worker = threading.Thread(target=app.run, daemon=True)
worker.start()
with Client(URL) as without_codec:
    if STAGE == "start":
        charge.wait_blocking(charge.delay(CARD, pauses=False), timeout_s=120)
        job_id = charge.delay(CARD, pauses=True).job_id
        wait_until(lambda: (job := stored(job_id)).get("checkpoint") and job["status"] != "RUNNING", timeout_s=120)
    jobs = list(without_codec.jobs.iterate(queue="vault"))
    if STAGE == "finish":
        assert [charge.wait_blocking(job, timeout_s=120) for job in jobs] == [f"{CARD} at the start for 1234"] * 2
    assert CARD not in str([stored(job.job_id) for job in jobs])
app.stop()
worker.join()
