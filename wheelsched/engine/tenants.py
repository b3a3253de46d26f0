"""The meta group: tenants, and the tokens that stand for them.

A token that has expired is treated as one that is gone; its row goes when its tenant gets another token, for only then does it count.
"""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.core.limits import TOKENS_MAX
from wheelsched.engine.context import ApplyContext
from wheelsched.engine.sinks import drop_sinks_of
from wheelsched.model import keys, tenants
from wheelsched.model.commands import CreateToken, DropTenant, NoteTokensUsed, PutTenant, Reply, RevokeToken, RotateToken
from wheelsched.model.effects import TenantChanged, TokenChanged
from wheelsched.model.tenants import TenantRow, TokenRow, has_expired, token_key


def put_tenant(context: ApplyContext, command: PutTenant) -> Reply:
    """Make a tenant, or change it. `count` of the reply is 1 where it was made, `replayed` where nothing changed."""
    tenant = command.tenant
    existing = _tenant(context, tenant)
    if existing is not None and existing.deleted_at_ms:
        return Reply("name-taken", f"tenant {tenant} is being deleted; create it again once the deletion has finished")
    if existing is None and tenant == tenants.DEFAULT:
        existing = TenantRow()
    row = replace(command.settings, created_at_ms=context.time_ms if existing is None else existing.created_at_ms)
    if row == existing:
        return Reply(replayed=True)
    _put_tenant(context, tenant, row)
    context.note(command.author, "", tenant)
    return Reply(count=int(existing is None))


def drop_tenant(context: ApplyContext, command: DropTenant) -> Reply:
    """Once more: the same answer, for as long as something is left of it."""
    assert command.tenant != tenants.DEFAULT
    existing = _tenant(context, command.tenant)
    if existing is None:
        return Reply("not-found", f"tenant {command.tenant} not found")
    if not existing.deleted_at_ms:
        _put_tenant(context, command.tenant, replace(existing, deleted_at_ms=context.time_ms))
        drop_sinks_of(context, command.tenant)
        context.note(command.author, "", command.tenant)
    return Reply()


def _put_tenant(context: ApplyContext, tenant: str, row: TenantRow) -> None:
    context.txn.put(keys.META, tenants.tenant_key(tenant), tenants.encode(row))
    context.effects.append(TenantChanged(tenant))


def create_token(context: ApplyContext, command: CreateToken) -> Reply:
    """Repeated because its answer was lost, it changes nothing: nobody draws the same 256 bits twice."""
    tenant, now_ms = command.tenant, context.stamp_ms
    if _token(context, tenant, command.digest) is not None:
        return Reply(replayed=True)
    if tenant and not has_tenant(context, tenant):
        return Reply("not-found", f"tenant {tenant} not found")
    if refusal := _make_room(context, tenant):
        return refusal
    lifetime_ms = command.expires_at_ms - now_ms if command.expires_at_ms else 0
    row = TokenRow(command.name, command.scopes, command.queues, now_ms, command.expires_at_ms, lifetime_ms)
    _put(context, tenant, command.digest, row)
    context.note(command.author, tenant, tenants.format_token_id(command.digest))
    return Reply()


def rotate_token(context: ApplyContext, command: RotateToken) -> Reply:
    """A token of the same name, scopes and queues; the old one ends after the overlap, or earlier if it was to."""
    tenant, now_ms = command.tenant, context.stamp_ms
    if _token(context, tenant, command.digest) is not None:
        return Reply(replayed=True)
    old = _token(context, tenant, command.old)
    if old is None:
        return _no_token(command.old)
    if refusal := _make_room(context, tenant):
        return refusal
    lifetime_ms, expires_at_ms = old.lifetime_ms, command.expires_at_ms
    if expires_at_ms < 0:
        expires_at_ms = now_ms + lifetime_ms if lifetime_ms else 0
    else:
        lifetime_ms = expires_at_ms - now_ms if expires_at_ms else 0
    new = TokenRow(old.name, old.scopes, old.queues, now_ms, expires_at_ms, lifetime_ms)
    _put(context, tenant, command.digest, new)
    ends_at_ms = now_ms + command.overlap_ms
    if command.overlap_ms == 0:
        _drop(context, tenant, command.old)
    elif not old.expires_at_ms or ends_at_ms < old.expires_at_ms:
        _put(context, tenant, command.old, replace(old, expires_at_ms=ends_at_ms))
    context.note(command.author, tenant, tenants.format_token_id(command.old))
    return Reply()


def revoke_token(context: ApplyContext, command: RevokeToken) -> Reply:
    if _token(context, command.tenant, command.digest) is None:
        return _no_token(command.digest)
    _drop(context, command.tenant, command.digest)
    context.note(command.author, command.tenant, tenants.format_token_id(command.digest))
    return Reply()


def note_tokens_used(context: ApplyContext, command: NoteTokensUsed) -> Reply:
    """Several nodes may tell of the same hour, and one of an earlier one late."""
    for tenant, digest in command.tokens:
        row = _token(context, tenant, digest)
        if row is not None and row.used_at_ms < command.hour_ms:
            _put(context, tenant, digest, replace(row, used_at_ms=command.hour_ms))
    return Reply()


def has_tenant(context: ApplyContext, tenant: str) -> bool:
    """Whether it is there, and not being deleted."""
    row = _tenant(context, tenant)
    return tenant == tenants.DEFAULT if row is None else not row.deleted_at_ms


def _tenant(context: ApplyContext, tenant: str) -> TenantRow | None:
    row = context.txn.get(keys.META, tenants.tenant_key(tenant))
    return None if row is None else tenants.decode_tenant(row)


def _token(context: ApplyContext, tenant: str, digest: bytes) -> TokenRow | None:
    """The token, unless it has expired."""
    data = context.txn.get(keys.META, token_key(tenant, digest))
    row = None if data is None else tenants.decode_token(data)
    return None if row is None or has_expired(row, context.stamp_ms) else row


def _no_token(digest: bytes) -> Reply:
    return Reply("not-found", f"token {tenants.format_token_id(digest)} not found")


def _make_room(context: ApplyContext, tenant: str) -> Reply | None:
    """Forget the tenant's expired tokens; the refusal of one more, where it has as many as it may."""
    prefix = tenants.tokens_prefix(tenant)
    rows = context.txn.scan(keys.META, prefix, keys.prefix_end(prefix), 2 * TOKENS_MAX)
    expired = [key for key, row in rows if has_expired(tenants.decode_token(row), context.stamp_ms)]
    for key in expired:
        _drop(context, *tenants.parse_token_key(key))
    if len(rows) - len(expired) < TOKENS_MAX:
        return None
    whose = f"tenant {tenant} has" if tenant else "there are"
    return Reply("quota-exceeded", f"{whose} {TOKENS_MAX} tokens, which is the limit; revoke an unused one")


def _put(context: ApplyContext, tenant: str, digest: bytes, row: TokenRow) -> None:
    context.txn.put(keys.META, token_key(tenant, digest), tenants.encode(row))
    context.effects.append(TokenChanged(tenant, digest))


def _drop(context: ApplyContext, tenant: str, digest: bytes) -> None:
    context.txn.delete(keys.META, token_key(tenant, digest))
    context.effects.append(TokenChanged(tenant, digest))
