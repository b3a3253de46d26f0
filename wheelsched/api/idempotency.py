"""Idempotency keys, and the fingerprints that tell whether a key comes with the body it came with before."""

from __future__ import annotations

import hashlib
import re
from typing import Final

from wheelsched.api.canonical import canonical
from wheelsched.api.request import Request
from wheelsched.contract.problem import invalid
from wheelsched.core import limits

_KEY: Final = re.compile(r"[!-~]{1,255}\Z")
# Without its time, the reference of a blob that was uploaded `by_content` stands for its bytes; any other is still one of a kind.
_UPLOADED_AT: Final = re.compile(rb'(?<="payload_ref":"blob_)[0-9a-f]{12}')


def header_key(request: Request) -> str:
    """The Idempotency-Key, empty: none."""
    key = request.headers.get("Idempotency-Key")
    return "" if key is None else checked_key(key, "", "Idempotency-Key")


def checked_key(key: str, pointer: str, what: str) -> str:
    if _KEY.match(key) is None:
        bad = next((letter for letter in key if not "!" <= letter <= "~"), None)
        fault = f"contains {bad!a} (U+{ord(bad):04X})" if bad else f"has {len(key)} characters"
        raise invalid(pointer, f"{what} {fault}; use 1 to {limits.IDEMPOTENCY_KEY_LENGTH_MAX} visible ASCII characters")
    return key


def fingerprint(body: bytes) -> bytes:
    """16 bytes that two bodies share if they say the same: order of members and white space do not count, numbers compare as written."""
    return digest(canonical(body))


def digest(form: bytes) -> bytes:
    """The fingerprint of a body in canonical form."""
    if form.find(b"blob_") >= 0:  # with `in`, or a longer word, the search costs as much as the hash
        form = _UPLOADED_AT.sub(b"", form)
    return hashlib.sha256(form).digest()[:16]  # which processors do by themselves
