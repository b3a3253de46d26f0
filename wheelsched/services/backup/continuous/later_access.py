"""Keeps a restore from bringing back access that was ended after its time.

The restored tokens and signing keys are compared with those at the end of the backup. That also finds a revocation in a gap of the log.
A restore to a time before the cluster had its data id gets that from there too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from wheelsched.engine.restore_fencing_tokens import FENCING_GAP
from wheelsched.model import keys, tenants
from wheelsched.model.backups import DATA_ID_KEY, TIMELINE_KEY
from wheelsched.model.rows import GroupState
from wheelsched.model.signing import TenantSigningKeysRow, decode_signing, encode_signing, signing_row_key
from wheelsched.model.tenants import TokenRow
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows


class AccessRows(NamedTuple):
    """The meta group's tokens and signing keys at one time, by row key, and the creation time of each tenant that is not deleted.

    `continues_another` says that the timeline began with a restore, a promotion or a switch, and not with an empty cluster.
    """

    tokens: dict[bytes, TokenRow]
    signing: dict[bytes, TenantSigningKeysRow]
    tenants: dict[str, int]
    data_id: bytes | None
    applied_index: int
    continues_another: bool

    @classmethod
    def read(cls, store: Store, state: GroupState) -> AccessRows:
        def rows(prefix: bytes) -> list[tuple[bytes, bytes]]:
            return list(scan_rows(store, keys.META, prefix, size=1_000))

        known = {tenants.parse_tenant_key(key): tenants.decode_tenant(row) for key, row in rows(tenants.TENANTS_PREFIX)}
        return cls(
            # When a token was last used must not matter, because that keeps changing while the old cluster runs.
            {key: replace(tenants.decode_token(row), used_at_ms=0) for key, row in rows(tenants.TOKENS_PREFIX)},
            {key: decode_signing(row) for key, row in rows(signing_row_key(""))},
            {name: row.created_at_ms for name, row in known.items() if not row.deleted_at_ms and name != tenants.DEFAULT},
            store.get(keys.META, DATA_ID_KEY),
            state.applied_index,
            # Only a restore or a forced promotion raises the meta group's fencing counter.
            state.fencing >= FENCING_GAP or store.get(keys.META, TIMELINE_KEY) is not None,
        )

    def has_same_tenant(self, other: AccessRows, tenant: str) -> bool:
        return self.tenants.get(tenant) == other.tenants.get(tenant)


@dataclass(slots=True)
class AccessChanges:
    """The rows that a restore changes, and what to tell the operator: the ids of the tokens, and the tenants with new signing keys."""

    rows: dict[bytes, bytes | None] = field(default_factory=dict)
    ended_tokens: set[str] = field(default_factory=set)
    rotated_tenants: set[str] = field(default_factory=set)


def find_changes(restored: AccessRows, later: Sequence[AccessRows]) -> AccessChanges:
    """Return the revocations and rotations that the `later` rows, oldest first, have and the `restored` ones lack."""
    changes = AccessChanges()
    for rows in later:
        _follow_tokens(restored, rows, changes)
        _follow_signing_keys(restored, rows, changes)
        if restored.data_id is None and rows.data_id is not None:  # without it, the cluster would not own its own backup
            changes.rows.setdefault(DATA_ID_KEY, rows.data_id)
    return changes


def _follow_tokens(restored: AccessRows, later: AccessRows, changes: AccessChanges) -> None:
    """End each token that `later` lacks or ends sooner, and add the tokens that a rotation has put in its place."""
    ended = set()
    for key, row in list(restored.tokens.items()):
        tenant, digest = tenants.parse_token_key(key)
        now = later.tokens.get(key) if restored.has_same_tenant(later, tenant) else None
        if now is None:
            del restored.tokens[key]
            changes.rows[key] = None
        elif now.expires_at_ms and (not row.expires_at_ms or now.expires_at_ms < row.expires_at_ms):
            restored.tokens[key], changes.rows[key] = now, tenants.encode(now)
        else:
            continue
        changes.ended_tokens.add(tenants.format_token_id(digest))
        ended.add((tenant, row.name, row.scopes, row.queues))
    for key, row in later.tokens.items():
        tenant = tenants.parse_token_key(key)[0]
        is_new = key not in restored.tokens and key not in changes.rows
        if is_new and (tenant, row.name, row.scopes, row.queues) in ended and restored.has_same_tenant(later, tenant):
            restored.tokens[key], changes.rows[key] = row, tenants.encode(row)


def _follow_signing_keys(restored: AccessRows, later: AccessRows, changes: AccessChanges) -> None:
    for key, row in restored.signing.items():
        tenant, now = key.removeprefix(signing_row_key("")).decode(), later.signing.get(key, row)
        if now != row and now.keys[0].created_at_ms >= row.keys[0].created_at_ms and restored.has_same_tenant(later, tenant):
            restored.signing[key], changes.rows[key] = now, encode_signing(now)
            changes.rotated_tenants.add(tenant)
