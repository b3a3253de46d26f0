"""The keys that sign callbacks.

Each tenant has a key that is never revealed. Each host's secret is derived from that key and the host name, so that the receiver for one
host cannot sign for another. A tenant's `TenantSigningKeysRow` is in the meta group, under the key `w tenant`.
"""

from __future__ import annotations

import hashlib
import hmac
from base64 import b64encode
from functools import lru_cache
from typing import Final

import msgspec

from wheelsched.core.invariants import invariant
from wheelsched.model.keys import META_GROUP, group_prefix

KEY_BYTES: Final = 32
_FORMAT: Final = b"\x01"
_PREFIX: Final = group_prefix(META_GROUP) + b"w"
_SECRET_PREFIX: Final = "whsec_"  # the prefix that the Standard Webhooks specification uses


class SigningKey(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One signing key of a tenant. `expires_at_ms` is 0 if it does not expire."""

    key: bytes
    created_at_ms: int
    expires_at_ms: int = 0


class TenantSigningKeysRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A tenant's signing keys, newest first. There is a second key only during a rotation."""

    keys: tuple[SigningKey, ...]


_decode = msgspec.msgpack.Decoder(TenantSigningKeysRow).decode


def signing_row_key(tenant: str) -> bytes:
    return _PREFIX + tenant.encode()


def encode_signing(row: TenantSigningKeysRow) -> bytes:
    return _FORMAT + msgspec.msgpack.encode(row)


def decode_signing(row: bytes) -> TenantSigningKeysRow:
    if row[:1] != _FORMAT:
        invariant(False, "row_format_known", first_byte=row[:1])
    return _decode(memoryview(row)[1:])


def live_keys(row: TenantSigningKeysRow, now_ms: int) -> tuple[SigningKey, ...]:
    """Return the keys that have not expired at `now_ms`, newest first."""
    return tuple(key for key in row.keys if not key.expires_at_ms or key.expires_at_ms > now_ms)


@lru_cache(maxsize=4_096)
def host_secret(key: bytes, host: str) -> str:
    """Derive the secret with which `host` verifies signatures. `host` must be normalised as in `core.schemas.callbacks.Origin`."""
    return _SECRET_PREFIX + b64encode(hmac.digest(key, host.encode(), hashlib.sha256)).decode()
