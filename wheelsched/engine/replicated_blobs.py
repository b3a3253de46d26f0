"""The rules that store and delete the blobs of a cluster without object storage."""

from __future__ import annotations

from wheelsched.engine.context import ApplyContext
from wheelsched.engine.rules import rule
from wheelsched.model import keys
from wheelsched.model.commands import DropBlob, PutBlobPiece, Reply
from wheelsched.model.replicated_blobs import piece_count, piece_key, size_key, total_key


@rule(PutBlobPiece)
def put_piece(context: ApplyContext, command: PutBlobPiece) -> Reply:
    """Store a piece. The whole blob counts towards its tenant's total from its first piece on."""
    blob = context.group, command.tenant, command.ref
    if context.txn.get(keys.META, size_key(*blob)) is None:
        context.txn.put(keys.META, size_key(*blob), command.size.to_bytes(8))
        _add_to_total(context, command.tenant, command.size)
    context.txn.put(keys.META, piece_key(*blob, command.index), command.data)
    return Reply()


@rule(DropBlob)
def drop(context: ApplyContext, command: DropBlob) -> Reply:
    """Delete a blob, whether or not it is complete."""
    blob = context.group, command.tenant, command.ref
    if (row := context.txn.get(keys.META, size_key(*blob))) is None:
        return Reply(replayed=True)
    size = int.from_bytes(row)
    context.txn.delete(keys.META, size_key(*blob))
    for index in range(piece_count(size)):
        context.txn.delete(keys.META, piece_key(*blob, index))
    _add_to_total(context, command.tenant, -size)
    return Reply()


def _add_to_total(context: ApplyContext, tenant: str, size: int) -> None:
    key = total_key(context.group, tenant)
    if total := int.from_bytes(context.txn.get(keys.META, key) or b"") + size:
        context.txn.put(keys.META, key, total.to_bytes(8))
    else:
        context.txn.delete(keys.META, key)
