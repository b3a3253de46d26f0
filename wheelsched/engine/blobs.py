"""Who names which blob: rows that come and go with those of their job or schedule. See `model/blobs.py`."""

from __future__ import annotations

from wheelsched.engine.transaction import Transaction
from wheelsched.model import keys
from wheelsched.model.blobs import NAMED_WITHIN_MS, cannot_be_named, named_by, naming_key, uploaded_at_ms
from wheelsched.model.commands import Reply


def keep_blobs(txn: Transaction, owner: bytes, spec: bytes) -> None:
    for ref in named_by(spec):
        txn.put(keys.META, naming_key(txn.group, ref, owner), b"")


def free_blobs(txn: Transaction, owner: bytes, spec: bytes) -> None:
    for ref in named_by(spec):
        txn.delete(keys.META, naming_key(txn.group, ref, owner))


def refuse_old_blobs(stamp_ms: int, spec: bytes, *, before: bytes = b"", under: str = "") -> Reply | None:
    """The refusal of a spec that names a blob too late. What the spec `before` it named may stay. `under`: where it stood in the body."""
    for ref, pointer in named_by(spec).items():
        if stamp_ms >= (uploaded_at_ms(ref) or 0) + NAMED_WITHIN_MS and ref not in named_by(before):
            return Reply("invalid-request", cannot_be_named(ref), pointer=under + pointer)
    return None
