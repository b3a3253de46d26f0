"""A key, and the hook that decrypts what the `on_enqueue` hook in the manual of release 0.4.0 has stored."""

from cryptography.fernet import Fernet

KEY = Fernet(b"a" * 43 + b"=")
CARD = "4111 1111 1111 1234"


def decrypt(job):
    if isinstance(job.payload, dict) and "encrypted" in job.payload:
        job.replace_payload(KEY.decrypt(job.payload["encrypted"]))
    yield
