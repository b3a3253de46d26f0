"""Handlers for tenants and their API tokens, which live in the meta group, and for wiping a deleted tenant's data from any group.

An expired token is treated as deleted. Its row is removed when the tenant next gets a token, since only the token limit depends on it.
If only a clock that is ahead has made it expire, the row stays, and the token works again after the correction unless it is revoked.
"""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.core.limits import TOKENS_MAX
from wheelsched.engine.context import ApplyContext
from wheelsched.engine.events import drop_sinks_of, wipe_feed
from wheelsched.engine.purge import forget_finished
from wheelsched.engine.quotas import wipe_minutes
from wheelsched.engine.rules import rule
from wheelsched.engine.schedules import forget_schedule, withdraw
from wheelsched.model import keys, tenants
from wheelsched.model.commands import CreateToken, DropTenant, NoteTokensUsed, PutTenant, Reply, RevokeToken, RotateToken, WipeTenant
from wheelsched.model.effects import QueueChanged, TenantChanged, TokenChanged
from wheelsched.model.rate_limit_rows import last_starts_prefix
from wheelsched.model.rows import decode_definition, decode_done
from wheelsched.model.signing import signing_row_key
from wheelsched.model.tenants import TenantRow, TokenRow, has_expired, token_key


@rule(PutTenant)
def put_tenant(context: ApplyContext, command: PutTenant) -> Reply:
    """Create or change a tenant. The reply's `count` is 1 if the tenant is new, and `replayed` is set if nothing changed."""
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
    context.record_audit(command.author, "", tenant)
    return Reply(count=int(existing is None))


@rule(DropTenant)
def drop_tenant(context: ApplyContext, command: DropTenant) -> Reply:
    """Mark a tenant as deleted. Repeating the command succeeds until the tenant has been wiped completely."""
    assert command.tenant != tenants.DEFAULT
    existing = _tenant(context, command.tenant)
    if existing is None:
        return Reply("not-found", f"tenant {command.tenant} not found")
    if not existing.deleted_at_ms:
        _put_tenant(context, command.tenant, replace(existing, deleted_at_ms=context.time_ms))
        drop_sinks_of(context, command.tenant)
        context.record_audit(command.author, "", command.tenant)
    return Reply()


def _put_tenant(context: ApplyContext, tenant: str, row: TenantRow) -> None:
    context.txn.put(keys.META, tenants.tenant_key(tenant), tenants.encode(row))
    context.effects.append(TenantChanged(tenant))


@rule(CreateToken)
def create_token(context: ApplyContext, command: CreateToken) -> Reply:
    """Store a new API token.

    If a token with this digest already exists, nothing changes. Tokens are 256 random bits and do not collide, so the command must be a
    retry.
    """
    tenant, now_ms = command.tenant, context.latest_ms
    if _token(context, tenant, command.digest) is not None:
        return Reply(replayed=True)
    if tenant and not has_tenant(context, tenant):
        return Reply("not-found", f"tenant {tenant} not found")
    if refusal := _check_token_limit(context, tenant):
        return refusal
    lifetime_ms = command.expires_at_ms - now_ms if command.expires_at_ms else 0
    row = TokenRow(command.name, command.scopes, command.queues, now_ms, command.expires_at_ms, lifetime_ms)
    _put(context, tenant, command.digest, row)
    context.record_audit(command.author, tenant, tenants.format_token_id(command.digest))
    return Reply()


@rule(RotateToken)
def rotate_token(context: ApplyContext, command: RotateToken) -> Reply:
    """Replace an API token with a new one that has the same name, scopes and queues.

    The old token stays valid for `command.overlap_ms`, unless it expires sooner.
    """
    tenant, now_ms = command.tenant, context.latest_ms
    if _token(context, tenant, command.digest) is not None:
        return Reply(replayed=True)
    old = _token(context, tenant, command.old)
    if old is None:
        return _no_token(command.old)
    if refusal := _check_token_limit(context, tenant):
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
    context.record_audit(command.author, tenant, tenants.format_token_id(command.old))
    return Reply()


@rule(RevokeToken)
def revoke_token(context: ApplyContext, command: RevokeToken) -> Reply:
    data = context.txn.get(keys.META, token_key(command.tenant, command.digest))
    if data is None or has_expired(tenants.decode_token(data), context.expiry_ms):
        return _no_token(command.digest)
    _drop(context, command.tenant, command.digest)
    context.record_audit(command.author, command.tenant, tenants.format_token_id(command.digest))
    return Reply()


@rule(NoteTokensUsed)
def note_tokens_used(context: ApplyContext, command: NoteTokensUsed) -> Reply:
    """Record the hour in which tokens were last used. Reports from several nodes may be repeated or arrive out of order."""
    for tenant, digest in command.tokens:
        row = _token(context, tenant, digest)
        if row is not None and row.used_at_ms < command.hour_ms:
            _put(context, tenant, digest, replace(row, used_at_ms=command.hour_ms))
    return Reply()


def has_tenant(context: ApplyContext, tenant: str) -> bool:
    """Return whether the tenant exists and is not being deleted."""
    row = _tenant(context, tenant)
    return tenant == tenants.DEFAULT if row is None else not row.deleted_at_ms


def _tenant(context: ApplyContext, tenant: str) -> TenantRow | None:
    row = context.txn.get(keys.META, tenants.tenant_key(tenant))
    return None if row is None else tenants.decode_tenant(row)


def _token(context: ApplyContext, tenant: str, digest: bytes) -> TokenRow | None:
    """Return the token's row, or None if it does not exist or has expired."""
    data = context.txn.get(keys.META, token_key(tenant, digest))
    row = None if data is None else tenants.decode_token(data)
    return None if row is None or has_expired(row, context.latest_ms) else row


def _no_token(digest: bytes) -> Reply:
    return Reply("not-found", f"token {tenants.format_token_id(digest)} not found")


def _check_token_limit(context: ApplyContext, tenant: str) -> Reply | None:
    """Delete the tenant's expired tokens. Return a rejection if it still has the maximum number, or None."""
    prefix = tenants.tokens_prefix(tenant)
    rows = context.txn.scan(keys.META, prefix, keys.prefix_end(prefix), 2 * TOKENS_MAX)
    tokens = {key: tenants.decode_token(row) for key, row in rows}
    expired = [key for key, token in tokens.items() if has_expired(token, context.latest_ms)]
    deleted = [key for key in expired if has_expired(tokens[key], context.expiry_ms)]
    if len(rows) == 2 * TOKENS_MAX and expired and not deleted:  # one scan must always find all rows
        deleted = [min(expired, key=lambda key: tokens[key].expires_at_ms)]
    for key in deleted:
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


@rule(WipeTenant)
def wipe_tenant(context: ApplyContext, command: WipeTenant) -> Reply:
    """Delete up to `limit` items of a deleted tenant from this group, whatever state they are in.

    A data group deletes schedules, jobs and finished jobs. The meta group deletes queues, tokens and finally the tenant itself. The reply's
    `count` is the number deleted, and a count below `limit` means that nothing is left.
    """
    count = 0
    for wipe in (
        (_wipe_settings,)
        if context.group == keys.META_GROUP
        else (_wipe_schedules, _wipe_jobs, _wipe_history, wipe_minutes, _wipe_last_starts, wipe_feed)
    ):
        if count < command.limit:
            count += wipe(context, command.tenant, command.limit - count)
    return Reply(count=count)


def _wipe_schedules(context: ApplyContext, tenant: str, limit: int) -> int:
    prefix = keys.definitions_prefix(context.group, tenant)
    rows = context.txn.scan(keys.SCHEDULES, prefix, keys.prefix_end(prefix), limit)
    for _, row in rows:
        forget_schedule(context, decode_definition(row))
    return len(rows)


def _wipe_jobs(context: ApplyContext, tenant: str, limit: int) -> int:
    """Delete unfinished jobs. A worker that is running one of them is told that its lease is stale."""
    prefix = keys.counts_prefix(context.group, tenant)
    rows = context.txn.scan(keys.INDEX, prefix, keys.prefix_end(prefix), limit)
    for key, _ in rows:
        state = context.txn.state(keys.parse_place(key[-keys.PLACE_BYTES :])[2])
        assert state is not None
        withdraw(context, state)
    return len(rows)


def _wipe_history(context: ApplyContext, tenant: str, limit: int) -> int:
    prefix = keys.counts_prefix(context.group, tenant)
    rows = context.txn.scan(keys.DONE, prefix, keys.prefix_end(prefix), limit)
    for key, row in rows:
        forget_finished(context, decode_done(row))
        context.txn.delete(keys.DONE, key)
    return len(rows)


def _wipe_last_starts(context: ApplyContext, tenant: str, limit: int) -> int:
    prefix = last_starts_prefix(context.group, tenant)
    rows = context.txn.scan(keys.META, prefix, keys.prefix_end(prefix), limit)
    for key, _ in rows:
        context.txn.delete(keys.META, key)
    return len(rows)


def _wipe_settings(context: ApplyContext, tenant: str, limit: int) -> int:
    txn = context.txn
    prefix = keys.queue_row_key(tenant, "")
    queues = txn.scan(keys.META, prefix, keys.prefix_end(prefix), limit)
    for key, _ in queues:
        txn.delete(keys.META, key)
        context.effects.append(QueueChanged(tenant, key[len(prefix) :].decode()))
    prefix = tenants.tokens_prefix(tenant)
    tokens = txn.scan(keys.META, prefix, keys.prefix_end(prefix), limit - len(queues)) if len(queues) < limit else []
    for key, _ in tokens:
        txn.delete(keys.META, key)
        context.effects.append(TokenChanged(*tenants.parse_token_key(key)))
    count = len(queues) + len(tokens)
    if count < limit:
        drop_sinks_of(context, tenant)  # a sink's creation may have been in flight when the tenant was deleted
        txn.delete(keys.META, signing_row_key(tenant))
        txn.delete(keys.META, tenants.tenant_key(tenant))
        context.effects.append(TenantChanged(tenant))
    return count
