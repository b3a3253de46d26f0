"""What is left of a tenant that is being deleted goes, in slices and whatever would have become of it."""

from __future__ import annotations

from wheelsched.engine.context import ApplyContext
from wheelsched.engine.events import wipe_feed
from wheelsched.engine.purge import forget_finished
from wheelsched.engine.quotas import wipe_minutes
from wheelsched.engine.schedules import forget_schedule, withdraw
from wheelsched.engine.sinks import drop_sinks_of
from wheelsched.model import keys, tenants
from wheelsched.model.commands import Reply, WipeTenant
from wheelsched.model.effects import QueueChanged, TenantChanged, TokenChanged
from wheelsched.model.rates import last_starts_prefix
from wheelsched.model.rows import decode_definition, decode_done
from wheelsched.model.signing import signing_row_key


def wipe_tenant(context: ApplyContext, command: WipeTenant) -> Reply:
    """Remove the next `limit` schedules, jobs and finished jobs, or, of the meta group, queues, tokens and then the tenant itself. `count`
    says how many; fewer than asked for: nothing is left."""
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
    """A worker that has one of them hears of it as of a lease that is over."""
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
        drop_sinks_of(context, tenant)  # one that was on its way
        txn.delete(keys.META, signing_row_key(tenant))
        txn.delete(keys.META, tenants.tenant_key(tenant))
        context.effects.append(TenantChanged(tenant))
    return count
