"""Like `application.py`, for what format 4 added: a checkpoint that hooks encrypt, and a stored Celery revocation."""

import base64
import inspect
import sys
import threading

from celery import Celery, signals
from celery.contrib.testing.worker import start_worker
from cryptography.fernet import Fernet

import wheelsched.celery
import wheelsched.client
from tests.e2e.http_calls import wait_until
from wheelsched.client import Client
from wheelsched.worker import App, Snooze, current_job

URL, STAGE = sys.argv[1:]
CARD = "4111 1111 1111 1234"
KEY = Fernet(base64.urlsafe_b64encode(b"a fixture's key, and no real one"))
HAS_CODEC = "replaces_payload" in inspect.signature(App.around).parameters  # From release 0.10.0, only a codec encrypts.
app = App(URL, codec=wheelsched.client.Codec(KEY.encrypt, KEY.decrypt)) if HAS_CODEC else App(URL)
shop = Celery("shop", broker=URL.replace("http://", "wheelsched://"))
shop.conf.task_default_queue = "parcels"
shipped, revoked = [], []


def encrypt(job):
    return job.replace(payload={"encrypted": KEY.encrypt(job.payload_raw).decode()})


def decrypt(job):
    if isinstance(job.payload, dict) and "encrypted" in job.payload:
        job.replace_payload(KEY.decrypt(job.payload["encrypted"]))
    yield


if HAS_CODEC:
    app.around(decrypt, replaces_payload=True)
else:
    app.on_enqueue(encrypt)
    app.around(decrypt)


@app.function("cards", name="charge")
def charge(card: str) -> str:
    receipt = current_job().step_blocking("charge", lambda: f"{card} at the {STAGE}")
    if STAGE == "start":
        raise Snooze(3_000)
    return receipt


@shop.task(name="ship")
def ship(parcel):
    shipped.append(parcel)


@signals.task_revoked.connect
def note_revocation(request, **_):
    revoked.append(request.id)


worker = threading.Thread(target=app.run, daemon=True)
worker.start()
with Client(URL) as client:
    if STAGE == "start":
        shop.control.revoke("withdrawn")
        job_id = charge.delay(CARD).job_id
        wait_until(lambda: bytes((job := client.jobs.get(job_id)).checkpoint_raw) != b"null" and job.status != "RUNNING", timeout_s=120)
        assert CARD.encode() not in bytes(client.jobs.get(job_id).checkpoint_raw)
    else:
        (job,) = client.jobs.iterate(queue="cards")
        assert charge.wait_blocking(job.job_id, timeout_s=120) == f"{CARD} at the start"
        for parcel in ("withdrawn", "wanted"):
            ship.apply_async([parcel], task_id=parcel)
        with start_worker(shop, perform_ping_check=False, shutdown_timeout=60):
            wait_until(lambda: len({*shipped, *revoked}) == 2, timeout_s=120)
        assert shipped == ["wanted"]
app.stop()
worker.join()
