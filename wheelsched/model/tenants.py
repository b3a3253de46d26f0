"""The meta group's rows for tenants and API tokens. Only a token's SHA-256 is stored, from which the token cannot be recovered.

The keys in the `meta` family, after the group, are:

- `n tenant`: a `TenantRow`. The tenant `default` exists even without one.
- `t tenant NUL sha256`: a `TokenRow`. The tenant is empty for a cluster token.
"""

from __future__ import annotations

from enum import IntFlag
from typing import Final

import msgspec

from wheelsched.core.invariants import invariant
from wheelsched.model.appended_fields import used_fields
from wheelsched.model.keys import META_GROUP, group_prefix

_FORMAT: Final = b"\x01"
_PREFIX: Final = group_prefix(META_GROUP)
TENANTS_PREFIX: Final = _PREFIX + b"n"
TOKENS_PREFIX: Final = _PREFIX + b"t"

DIGEST_BYTES: Final = 32
TOKEN_ID_BYTES: Final = 10  # a token's id is this prefix of its digest, which identifies the token without revealing it
_TOKEN_ID: Final = "tok_"

DEFAULT: Final = "default"  # this tenant always exists
SYSTEM: Final = "system"  # the tenant of the cluster's own jobs


class Scope(IntFlag):
    """The permissions of a token. ADMIN implies all others, and no other scope implies anything."""

    ANY = 0  # for a route that every token may call
    PRODUCE = 1
    WORK = 2
    READ = 4
    OPERATE = 8
    ADMIN = 16
    MONITOR = 32  # since format 8


def scope_name(scope: Scope) -> str:
    """Return the name of a single scope, as it appears in requests and responses."""
    assert scope.name is not None
    return scope.name.lower()


class TenantRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A tenant's settings. A limit of -1 means no limit (see `services/tenants/quotas.py`).

    `deleted_at_ms`: if not 0, the tenant is treated as unknown and its data is being wiped.
    `weight`: the tenant's share of capacity when tenants compete for it.
    """

    deleted_at_ms: int = 0
    weight: int = 1
    creates_per_s: int = -1
    max_pending: int = -1
    max_concurrency: int = -1
    max_stored_bytes: int = -1
    max_due_per_minute: int = -1
    created_at_ms: int = 0  # older audit rows belong to an earlier tenant with the same name
    reject_credentials: bool = False  # see `api/codec/credential_detection.py`


class TokenRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An API token's permissions and lifetime.

    `queues`: the queue names that it may access, each of which may end in `*`; None for all queues.
    `lifetime_ms`: the lifetime that it was created with, even if a rotation has cut it short; 0 for unlimited.
    `used_at_ms`: the hour in which it was last used; 0 for never.
    """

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
    """Return the `(tenant, digest)` of a token row's key."""
    return key[len(TOKENS_PREFIX) : -DIGEST_BYTES - 1].decode(), key[-DIGEST_BYTES:]


def format_token_id(digest: bytes) -> str:
    """Return a token's id, which is `tok_` and 20 hex digits. `digest` may be the whole digest or just its start."""
    return _TOKEN_ID + digest[:TOKEN_ID_BYTES].hex()


def parse_token_id(text: str) -> bytes | None:
    """Return the digest prefix that a token id encodes, or None if `text` is not a token id."""
    digits = text.removeprefix(_TOKEN_ID)
    if len(text) != len(_TOKEN_ID) + 2 * TOKEN_ID_BYTES or digits == text or any(digit not in "0123456789abcdef" for digit in digits):
        return None
    return bytes.fromhex(digits)


def covers(queues: tuple[str, ...] | None, queue: str) -> bool:
    """Return whether a token that is limited to `queues` may access `queue`."""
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
