"""Signatures of HTTP callbacks, for both ends: `verify` in the service that is called, `signed` in the executor that calls.

    from wheelsched.webhooks import InvalidSignature, verify

    call = verify(body, headers, "whsec_…")     # the body as received, before anything parsed it
    call.idempotency_key, call.payload          # signed
    call.attempt, call.fencing_token, call.deadline     # from headers that are not

The scheme is that of Standard Webhooks (https://www.standardwebhooks.com): HMAC-SHA256 over id, time and body. Any library that follows it
does as well. Nothing but the standard library and `core` is imported, so a service that only receives needs nothing else installed.
"""

from __future__ import annotations

import binascii
import json
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from hmac import HMAC, compare_digest, digest
from typing import Any, Final

SECRET_PREFIX: Final = "whsec_"
TOLERANCE_S: Final = 300


class InvalidSignature(Exception):
    """The call is not known to come from the node that has the secret: answer 401, and do nothing."""


@dataclass(frozen=True, slots=True)
class Callback:
    """A call that was verified. What stands after the body is not signed, and None where its header is missing or none."""

    idempotency_key: str
    body: bytes
    attempt: int | None
    fencing_token: int | None
    deadline: datetime | None

    @property
    def payload(self) -> Any:
        """The job's payload, parsed anew each time; None where there is no body. Raises ValueError for a body that is not JSON."""
        return json.loads(self.body) if self.body else None


def verify(
    body: bytes,
    headers: Mapping[str, str],
    secrets: str | Iterable[str],
    *,
    tolerance_s: float = TOLERANCE_S,
    now: Callable[[], float] = time.time,
) -> Callback:
    """The call that `body`, as received, and `headers`, names in any case, make up.

    `secrets`: that of the host that was called, or several during a rotation; one that matches is enough. Raises `InvalidSignature` for a
    missing or malformed header, for a time more than `tolerance_s` away in either direction, and where no signature matches; ValueError for
    a secret that is none.
    """
    keys = [_key_of(secret) for secret in ((secrets,) if isinstance(secrets, str) else secrets)]
    if not keys:
        raise ValueError("no secret is given")
    found = {name.lower(): value for name, value in headers.items()}
    try:
        message_id, timestamp, signatures = (found[f"webhook-{name}"] for name in ("id", "timestamp", "signature"))
    except KeyError as missing:
        raise InvalidSignature(f"there is no header {missing.args[0]}") from None
    if (at_s := _whole(timestamp)) is None:
        raise InvalidSignature(f"webhook-timestamp {timestamp[:40]!r} is no number of seconds")
    if abs(now() - at_s) > tolerance_s:
        raise InvalidSignature(f"webhook-timestamp {timestamp} is more than {tolerance_s:g} s from now; check this machine's clock")
    given = [_bytes(signature) for signature in signatures.split(" ")]
    # All are compared, whatever matches first: how long that takes tells nothing.
    if not sum(compare_digest(_signature(key, message_id, timestamp, body), signature) for key in keys for signature in given):
        raise InvalidSignature("no signature matches; check that the secret is this host's, and that the body is as it was received")
    return Callback(
        _key_from(message_id),
        body,
        _whole(found.get("wheelsched-attempt")),
        _whole(found.get("wheelsched-fencing-token")),
        _instant(found.get("wheelsched-deadline")),
    )


def signed(body: bytes, *, idempotency_key: str, at_s: int, secrets: Sequence[str]) -> dict[str, str]:
    """The headers that sign `body` at an instant, in Unix seconds; a signature for each secret, in their order."""
    signer = Signer(idempotency_key=idempotency_key, at_s=at_s, secrets=secrets)
    signer.update(body)
    return signer.headers()


class Signer:
    """The same for a body that comes in pieces."""

    def __init__(self, *, idempotency_key: str, at_s: int, secrets: Sequence[str]) -> None:
        # Standard Webhooks wants no full stop in the id, which stands before one in what is signed.
        self._id, self._timestamp = idempotency_key.replace(".", "_"), str(at_s)
        self._macs = [HMAC(_key_of(secret), _bytes(f"{self._id}.{at_s}."), "sha256") for secret in secrets]

    def update(self, piece: bytes) -> None:
        for mac in self._macs:
            mac.update(piece)

    def headers(self) -> dict[str, str]:
        signatures = " ".join("v1," + b64encode(mac.digest()).decode() for mac in self._macs)
        return {"webhook-id": self._id, "webhook-timestamp": self._timestamp, "webhook-signature": signatures}


def _signature(key: bytes, message_id: str, timestamp: str, body: bytes) -> bytes:
    return b"v1," + b64encode(digest(key, b"%b.%b.%b" % (_bytes(message_id), timestamp.encode(), body), "sha256"))


def _bytes(text: str) -> bytes:
    # Servers hand out what is no UTF-8 as halves of surrogate pairs: no reason to fail otherwise than for any wrong signature.
    return text.encode(errors="surrogatepass")


@lru_cache(maxsize=1_024)
def _key_of(secret: str) -> bytes:
    try:
        key = b64decode(secret.removeprefix(SECRET_PREFIX), validate=True)
    except (binascii.Error, ValueError):
        key = b""
    if not key or not secret.startswith(SECRET_PREFIX):
        # Not the text itself: it may be a secret of something else.
        raise ValueError(f"this is no signing secret: those are {SECRET_PREFIX} and base64")
    return key


def _key_from(message_id: str) -> str:
    """The idempotency key again. A full stop can only stand in its instant, and an underscore only in the job's id."""
    job_id, at, instant = message_id.rpartition("@")
    return job_id + at + instant.replace("_", ".")


def _whole(text: str | None) -> int | None:
    # Python reads no integer of thousands of digits.
    return int(text) if text and len(text) <= 20 and text.isascii() and text.isdigit() else None


def _instant(text: str | None) -> datetime | None:
    try:
        return datetime.fromisoformat(text) if text else None
    except ValueError:
        return None
