"""Tenants and tokens, as rows of the meta group. Of a token only its SHA-256 is ever kept, and no text leads back from that.

meta   n tenant               TenantRow; `default` is there without one
meta   t tenant NUL sha256    TokenRow; the tenant of a cluster token is empty
"""

from __future__ import annotations

from enum import IntFlag
from typing import Final

import msgspec

from wheelsched.core.invariants import invariant
from wheelsched.model.appended import used_fields
from wheelsched.model.keys import META_GROUP, group_prefix

_FORMAT: Final = b"\x01"
_PREFIX: Final = group_prefix(META_GROUP)
TENANTS_PREFIX: Final = _PREFIX + b"n"
TOKENS_PREFIX: Final = _PREFIX + b"t"

DIGEST_BYTES: Final = 32
TOKEN_ID_BYTES: Final = 10  # of the digest: enough to tell tokens apart, and no way to one
_TOKEN_ID: Final = "tok_"

DEFAULT: Final = "default"  # exists always
SYSTEM: Final = "system"  # the cluster's own


class Scope(IntFlag):
    """What a token may do. ADMIN includes the others, nothing else includes anything."""

    ANY = 0  # of a call that every token may make
    PRODUCE = 1
    WORK = 2
    READ = 4
    OPERATE = 8
    ADMIN = 16


def scope_name(scope: Scope) -> str:
    """Of one alone, as in requests and answers."""
    assert scope.name is not None
    return scope.name.lower()


class TenantRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """`deleted_at_ms` not 0: nobody knows it any more, and what it has goes. `weight`: its part of what tenants share while it is short.
    The others are limits, -1 for none: see `services/tenants/quotas.py`."""

    deleted_at_ms: int = 0
    weight: int = 1
    creates_per_s: int = -1
    max_pending: int = -1
    max_concurrency: int = -1
    max_stored_bytes: int = -1
    max_due_per_minute: int = -1
    created_at_ms: int = 0  # what is on record from before is another's, which had this name
    reject_credentials: bool = False  # see `api/codec/credentials.py`


class TokenRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """`queues`: names, each of which may end in `*`; None: all. `lifetime_ms`: how long it was meant to live, 0: for ever, whatever a
    rotation made of it since. `used_at_ms`: the hour in which it was used last, 0: never."""

    name: str
    scopes: int
    queues: tuple[str, ...] | None = None
    created_at_ms: int = 0
    expires_at_ms: int = 0  # 0: never
    lifetime_ms: int = 0
    used_at_ms: int = 0


def tenant_key(tenant: str) -> bytes:
    return TENANTS_PREFIX + tenant.encode()


def token_key(tenant: str, digest: bytes) -> bytes:
    assert len(digest) == DIGEST_BYTES
    return tokens_prefix(tenant) + digest


def tokens_prefix(tenant: str) -> bytes:
    return b"%b%b\0" % (TOKENS_PREFIX, tenant.encode())


def parse_tenant_key(key: bytes) -> str:
    return key[len(TENANTS_PREFIX) :].decode()


def parse_token_key(key: bytes) -> tuple[str, bytes]:
    """(tenant, digest)."""
    return key[len(TOKENS_PREFIX) : -DIGEST_BYTES - 1].decode(), key[-DIGEST_BYTES:]


def format_token_id(digest: bytes) -> str:
    """`tok_` and 20 letters; `digest` may be its beginning alone."""
    return _TOKEN_ID + digest[:TOKEN_ID_BYTES].hex()


def parse_token_id(text: str) -> bytes | None:
    """The beginning of a token's digest, or None where the text is no id."""
    digits = text.removeprefix(_TOKEN_ID)
    if len(text) != len(_TOKEN_ID) + 2 * TOKEN_ID_BYTES or digits == text or any(digit not in "0123456789abcdef" for digit in digits):
        return None
    return bytes.fromhex(digits)


def covers(queues: tuple[str, ...] | None, queue: str) -> bool:
    """Whether a token of these queues is good for this one."""
    return queues is None or any(queue == name or (name[-1] == "*" and queue.startswith(name[:-1])) for name in queues)


def has_expired(row: TokenRow, now_ms: int) -> bool:
    return 0 < row.expires_at_ms <= now_ms


_encode = msgspec.msgpack.Encoder().encode
_decode_tenant = msgspec.msgpack.Decoder(TenantRow).decode
_decode_token = msgspec.msgpack.Decoder(TokenRow).decode


def encode(row: TenantRow | TokenRow) -> bytes:
    return _FORMAT + _encode(used_fields(row, "created_at_ms") if isinstance(row, TenantRow) else row)


def _body(row: bytes) -> memoryview:
    invariant(row[:1] == _FORMAT, "row_format_known", first_byte=row[:1])
    return memoryview(row)[1:]


def decode_tenant(row: bytes) -> TenantRow:
    return _decode_tenant(_body(row))


def decode_token(row: bytes) -> TokenRow:
    return _decode_token(_body(row))
