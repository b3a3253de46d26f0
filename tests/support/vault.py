"""An app with the encryption hooks from the manual of release 0.3.0, which pool processes can import."""

from __future__ import annotations

from pathlib import Path

from cryptography.fernet import Fernet

from wheelsched.worker import App, Retry, current_job

KEY = Fernet(b"a" * 43 + b"=")
CARD = "4111 1111 1111 1234"


def encrypt(job):
    return job.replace(payload={"encrypted": KEY.encrypt(job.payload_raw).decode()})


def decrypt(job):
    if job.payload is not None:
        job.replace_payload(KEY.decrypt(job.payload["encrypted"]))
    yield


def encrypting(app, decoder=decrypt):
    app.on_enqueue(encrypt)
    app.around(decoder)
    return app


app = encrypting(App("http://127.0.0.1:1", wait_s=0.1, slots=1, processes=True))


@app.function("charges")
def charge(ledger: str) -> bool:
    def pay():
        with Path(ledger).open("a") as file:
            file.write("charged\n")
        return CARD

    card = current_job().step_blocking("charge", pay)
    if current_job().attempt == 1:
        raise Retry(after_s=0)
    return card == CARD
