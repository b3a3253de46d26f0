"""Enforces a tenant's `max_due_per_minute` by counting the jobs that this group has accepted for each UTC minute of `fire_at`.

Each count is an 8-byte row in the `meta` family, under the key `group d tenant NUL minute`. Only tenants with the limit have rows.

Each command carries the group's share of the limit. The rule cannot read it from the meta group, because replicas would see a change to it
at different points in this group's log.

A parent's children are all in one group, so their commands carry the whole limit. From format 4 they have a count of their own, under the
same key with a suffix, so that they do not use up the share of the group's other jobs.
"""

from __future__ import annotations

from typing import Final

from wheelsched.core.instants import format_instant
from wheelsched.engine.context import ApplyContext
from wheelsched.model import keys
from wheelsched.model.commands import Reply

_MINUTE_MS: Final = 60_000
_OF_CHILDREN: Final = b"c"
_EXPIRED_ROWS_PER_WRITE: Final = 4


def minute_of(at_ms: int) -> int:
    return at_ms // _MINUTE_MS


def count_due(context: ApplyContext, tenant: str, fire_at_ms: int, most: int, *, is_child: bool = False) -> Reply | None:
    """Count a job towards its tenant's quota of jobs due per minute. Call this when a job is created or rescheduled.

    `most` is the number of jobs that this group allows in the minute that contains `fire_at_ms`. Return None if the job fits. Otherwise
    return a rejection whose `detail` is the start of that minute.
    """
    prefix, minute = _prefix(context, tenant), minute_of(fire_at_ms)
    key = prefix + keys.time_prefix(minute) + (_OF_CHILDREN if is_child and context.group_state.format >= 4 else b"")
    count = int.from_bytes(context.txn.get(keys.META, key) or b"")
    if count >= most:
        return Reply("quota-exceeded", format_instant(minute * _MINUTE_MS))
    if not count:  # each new minute's row deletes a few rows of past minutes
        _forget(context, prefix, prefix + keys.time_prefix(minute_of(context.expiry_ms)), _EXPIRED_ROWS_PER_WRITE)
    context.txn.put(keys.META, key, (count + 1).to_bytes(8))
    return None


def wipe_minutes(context: ApplyContext, tenant: str, limit: int) -> int:
    prefix = _prefix(context, tenant)
    return _forget(context, prefix, keys.prefix_end(prefix), limit)


def _prefix(context: ApplyContext, tenant: str) -> bytes:
    return b"%bd%b\0" % (keys.group_prefix(context.group), tenant.encode())


def _forget(context: ApplyContext, start: bytes, end: bytes, limit: int) -> int:
    rows = context.txn.scan(keys.META, start, end, limit)
    for key, _ in rows:
        context.txn.delete(keys.META, key)
    return len(rows)
