"""The meta group: what callbacks of each tenant are signed with."""

from __future__ import annotations

from wheelsched.engine.context import ApplyContext
from wheelsched.engine.tenants import has_tenant
from wheelsched.model import keys
from wheelsched.model.commands import PutSigningKey, Reply
from wheelsched.model.signing import SigningKey, SigningRow, decode_signing, encode_signing, live_keys, signing_row_key


def put_signing_key(context: ApplyContext, command: PutSigningKey) -> Reply:
    """A new key signs from now on, the one before it too for the overlap. `counts`: when the newest was made; `replayed`: it was there."""
    if not has_tenant(context, command.tenant):
        return Reply("not-found", f"tenant {command.tenant} not found")  # a later one of that name would inherit the key
    row_key, now_ms = signing_row_key(command.tenant), context.stamp_ms
    row = context.txn.get(keys.META, row_key)
    live = () if row is None else live_keys(decode_signing(row), now_ms)
    # Nobody draws the same 256 bits twice: the command came again, for its answer was lost.
    if live and (command.overlap_ms < 0 or any(key.key == command.key for key in live)):
        return Reply(replayed=True, counts=(live[0].created_at_ms,))
    kept = [SigningKey(command.key, now_ms)]
    if live and command.overlap_ms > 0:
        kept.append(SigningKey(live[0].key, live[0].created_at_ms, now_ms + command.overlap_ms))
    context.txn.put(keys.META, row_key, encode_signing(SigningRow(tuple(kept))))
    context.note(command.author, command.tenant, "")
    return Reply(counts=(now_ms,))
