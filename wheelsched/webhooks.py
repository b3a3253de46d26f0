"""Verify the signature of an HTTP callback from wheelsched, or sign a request to test a receiver.

    from wheelsched.webhooks import InvalidSignature, verify

    call = verify(body, headers, "whsec_…")     # the raw body, before any parsing
    call.idempotency_key, call.payload          # signed
    call.attempt, call.fencing_token, call.deadline     # from unsigned headers

Signatures follow Standard Webhooks (https://www.standardwebhooks.com): HMAC-SHA256 over the id, timestamp and body. Any library for that
standard also works. This module imports only the standard library.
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
    """The request could not be verified as coming from wheelsched. Respond with 401 and do not process it."""


@dataclass(frozen=True, slots=True)
class Callback:
    """A verified callback. Only `idempotency_key` and `body` are signed. The other fields are None if their header is missing or invalid.

    Attributes:
        idempotency_key: The same for every attempt of one run. Use it to detect duplicates.
        body: The raw request body.
        attempt: The number of this attempt, starting at 1.
        fencing_token: Increases with every attempt of the job.
        deadline: When the attempt times out.
        attempts_left: How many attempts may follow this one, so 0 on the last. It is None for a job with `retry.for_s`.
    """

    idempotency_key: str
    body: bytes
    attempt: int | None
    fencing_token: int | None
    deadline: datetime | None
    attempts_left: int | None = None

    @property
    def payload(self) -> Any:
        """The body parsed as JSON on each access, or None if it is empty. Raises ValueError if it is not JSON."""
        return json.loads(self.body) if self.body else None


def verify(
    body: bytes,
    headers: Mapping[str, str],
    secrets: str | Iterable[str],
    *,
    tolerance_s: float = TOLERANCE_S,
    now: Callable[[], float] = time.time,
) -> Callback:
    """Check a callback's signature and return its contents.

    Raises `InvalidSignature` if a header is missing or malformed, the timestamp is out of range, or no signature matches. Respond to
    that with 401.

    Raises ValueError if a secret is empty or malformed or `tolerance_s` is negative, and TypeError if `secrets` is None. Those are mistakes
    in the receiver, so respond with 503, which makes the job wait.

    Args:
        body: The request body exactly as received, before any parsing.
        headers: The request headers. Their names are case-insensitive.
        secrets: This host's signing secret, or several during a rotation. One match is enough.
        tolerance_s: How far the request's timestamp may be from the current time, in either direction.
        now: Returns the current Unix time. Replace it in tests.
    """
    if secrets is None:
        raise TypeError(f"the signing secret is missing: expected {SECRET_PREFIX} followed by base64, not None")
    keys = [_key_of(secret) for secret in ((secrets,) if isinstance(secrets, str) else secrets)]
    del secrets  # An error tracker would send it with the traceback.
    _check_keys(keys)
    if not keys:
        raise ValueError("at least one signing secret is required")
    if tolerance_s < 0:
        raise ValueError(f"tolerance_s must be 0 or more, not {tolerance_s}")
    found = {name.lower(): value for name, value in headers.items()}
    try:
        message_id, timestamp, signatures = (found[f"webhook-{name}"] for name in ("id", "timestamp", "signature"))
    except KeyError as missing:
        raise InvalidSignature(f"the {missing.args[0]} header is missing") from None
    if (at_s := _whole(timestamp)) is None:
        raise InvalidSignature(f"webhook-timestamp {timestamp[:40]!r} is not a whole number of seconds")
    if abs(now() - at_s) > tolerance_s:
        raise InvalidSignature(f"webhook-timestamp {timestamp} is more than {tolerance_s:g} s from now; check this machine's clock")
    given = [_bytes(signature) for signature in signatures.split(" ")]
    # All are compared, whatever matches first: how long that takes tells nothing.
    if not sum(compare_digest(_signature(key, message_id, timestamp, body), signature) for key in keys for signature in given):
        raise InvalidSignature("no signature matches; check that the secret is for this host and that the body is unmodified")
    return Callback(
        _key_from(message_id),
        body,
        _whole(found.get("wheelsched-attempt")),
        _whole(found.get("wheelsched-fencing-token")),
        _instant(found.get("wheelsched-deadline")),
        _whole(found.get("wheelsched-attempts-left")),
    )


def signed(body: bytes, *, idempotency_key: str, at_s: int, secrets: Sequence[str]) -> dict[str, str]:
    """Return the headers that sign a request, for example to test a receiver.

    Args:
        body: The request body.
        idempotency_key: The key from which the `webhook-id` header is made.
        at_s: The request's timestamp, in Unix seconds.
        secrets: The signing secrets. There is one signature for each, in order.
    """
    try:
        signer = Signer(idempotency_key=idempotency_key, at_s=at_s, secrets=secrets)
    finally:
        del secrets
    signer.update(body)
    return signer.headers()


class Signer:
    """Signs a request whose body arrives in chunks. Call `update` for each chunk, then `headers`.

    Args:
        idempotency_key: The key from which the `webhook-id` header is made.
        at_s: The request's timestamp, in Unix seconds.
        secrets: The signing secrets. There is one signature for each, in order.
    """

    def __init__(self, *, idempotency_key: str, at_s: int, secrets: Sequence[str]) -> None:
        keys = [_key_of(secret) for secret in secrets]
        del secrets
        _check_keys(keys)
        # Standard Webhooks wants no full stop in the id, which stands before one in what is signed.
        self._id, self._timestamp = idempotency_key.replace(".", "_"), str(at_s)
        self._macs = [HMAC(key, _bytes(f"{self._id}.{at_s}."), "sha256") for key in keys]

    def update(self, piece: bytes) -> None:
        """Add `piece`, the next chunk of the body."""
        for mac in self._macs:
            mac.update(piece)

    def headers(self) -> dict[str, str]:
        """Return the `webhook-id`, `webhook-timestamp` and `webhook-signature` headers for the body so far."""
        signatures = " ".join("v1," + b64encode(mac.digest()).decode() for mac in self._macs)
        return {"webhook-id": self._id, "webhook-timestamp": self._timestamp, "webhook-signature": signatures}


def _signature(key: bytes, message_id: str, timestamp: str, body: bytes) -> bytes:
    return b"v1," + b64encode(digest(key, b"%b.%b.%b" % (_bytes(message_id), timestamp.encode(), body), "sha256"))


def _bytes(text: str) -> bytes:
    # Servers hand out what is no UTF-8 as halves of surrogate pairs: no reason to fail otherwise than for any wrong signature.
    return text.encode(errors="surrogatepass")


class _Key(bytes):
    """A signing key that a traceback's local variables do not show."""

    def __repr__(self) -> str:
        return "<masked>"


@lru_cache(maxsize=1_024)
def _key_of(secret: str) -> bytes:
    """Return the key in a secret, or nothing if the secret is malformed."""
    try:
        return _Key(b64decode(secret.removeprefix(SECRET_PREFIX), validate=True)) if secret.startswith(SECRET_PREFIX) else b""
    except (binascii.Error, ValueError, TypeError, AttributeError):
        return b""


def _check_keys(keys: Sequence[bytes]) -> None:
    if not all(keys):
        raise ValueError(f"invalid signing secret: expected {SECRET_PREFIX} followed by base64")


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
