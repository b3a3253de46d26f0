"""The meta group's handler for the keys that sign each tenant's callbacks."""

from __future__ import annotations

from wheelsched.engine.context import ApplyContext
from wheelsched.engine.rules import rule
from wheelsched.engine.tenants import has_tenant
from wheelsched.model import keys
from wheelsched.model.commands import PutSigningKey, Reply
from wheelsched.model.signing import SigningKey, TenantSigningKeysRow, decode_signing, encode_signing, live_keys, signing_row_key


@rule(PutSigningKey)
def put_signing_key(context: ApplyContext, command: PutSigningKey) -> Reply:
    """Install a new signing key. The previous key keeps signing as well for `overlap_ms`.

    The reply's `counts` holds the creation time of the newest key, and `replayed` is set if nothing changed.
    """
    if not has_tenant(context, command.tenant):
        return Reply("not-found", f"tenant {command.tenant} not found")  # a tenant created later under this name would inherit the key
    row_key, now_ms = signing_row_key(command.tenant), context.stamp_ms
    row = context.txn.get(keys.META, row_key)
    live = () if row is None else live_keys(decode_signing(row), now_ms)
    # Keys are 256 random bits, so a known key means that the command was retried after a lost response.
    if live and (command.overlap_ms < 0 or any(key.key == command.key for key in live)):
        return Reply(replayed=True, counts=(live[0].created_at_ms,))
    kept = [SigningKey(command.key, now_ms)]
    if live and command.overlap_ms > 0:
        kept.append(SigningKey(live[0].key, live[0].created_at_ms, now_ms + command.overlap_ms))
    context.txn.put(keys.META, row_key, encode_signing(TenantSigningKeysRow(tuple(kept))))
    context.record_audit(command.author, command.tenant, "")
    return Reply(counts=(now_ms,))
