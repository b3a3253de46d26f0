"""Writes the event feed, and handles the commands for the feed and its sinks.

Events are derived from an entry's effects and written in the same batch, so they are exactly as durable as the jobs. Sinks are defined in
the meta group, and each group stores how far each sink has delivered that group's events.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from wheelsched.core.limits import SINKS_MAX
from wheelsched.engine.context import ApplyContext
from wheelsched.engine.rules import rule
from wheelsched.model import keys
from wheelsched.model.commands import DropSink, NoteSinkProgress, PutSink, Reply, ReportTrouble, SetFeedId, TrimFeed
from wheelsched.model.effects import JobsChanged, QueueTroubleReported, SinkChanged
from wheelsched.model.events import (
    EVENTS,
    FEED_ID_KEY,
    POSITION,
    PROGRESS,
    ROW_BYTES_MAX,
    SINKS,
    TRIMMED,
    TROUBLE,
    EventFeedRow,
    decode,
    decode_sink,
    encode,
    feed_time_at,
    feed_time_now,
    key_of,
    name_in,
)
from wheelsched.model.rows import AttemptRow, JobState
from wheelsched.model.tenants import SYSTEM

_tenant_of: Final = attrgetter("tenant")
_key_of: Final = lru_cache(maxsize=4_096)(key_of)


def write_events(context: ApplyContext) -> None:
    """Append an event to the event feed for each job change or removal in this log entry. Call this once, at the end of the entry.

    Purges, and changes that keep the job's version, get no event. For speed, only the first job of each `JobsChanged` effect is checked for
    this, and the answer applies to all of the effect's jobs.

    The compiled fast path puts many jobs in one effect, whereas the Python rules emit one effect per job. Replicas must write the same
    bytes either way, so the feed's rows must not depend on that grouping.
    """
    states: list[JobState] = []
    records: dict[int, AttemptRow] = {}
    recorded = context.records
    for effect in context.effects:
        if type(effect) is not JobsChanged:
            continue
        befores, afters = effect.befores, effect.afters
        if befores:
            before = befores[0]
            if afters[0].version == before.version if afters else effect.cause == "purge":
                continue
            if recorded and (record := recorded.get((before.job_id, before.version, effect.cause))) is not None:
                records[len(states)] = record
        states += afters or befores
    if sum(map(len, context.encoded.values())) == len(states):
        for tenant, bodies in context.encoded.items():
            encoded_states: Any = msgspec.Raw(b"".join([_array_head(len(bodies)), *bodies]))
            _append(context, tenant, EventFeedRow(encoded_states, records), len(bodies))
        return
    for tenant, row in _by_tenant(states, records).items():
        _append(context, tenant, row, len(row.states))


@lru_cache(maxsize=1_024)
def _array_head(count: int) -> bytes:
    return msgspec.msgpack.encode([None] * count)[:-count]


def _by_tenant(states: list[JobState], records: dict[int, AttemptRow]) -> dict[str, EventFeedRow]:
    rows = {tenant: EventFeedRow([], {}) for tenant in dict.fromkeys(map(_tenant_of, states))}
    for index, state in enumerate(states):
        row = rows[state.tenant]
        if index in records:
            row.records[len(row.states)] = records[index]
        row.states.append(state)
    return rows


def _append(context: ApplyContext, tenant: str, row: EventFeedRow, event_count: int) -> None:
    if tenant == SYSTEM:
        return
    group, data = context.group_state, encode(row)
    if len(data) > ROW_BYTES_MAX and event_count > 1 and group.format >= 2:
        for part in _split(decode(data), len(data)):
            _append(context, tenant, part, len(part.states))
        return
    group.event_count += event_count
    context.txn.put(keys.META, _key_of(context.group, EVENTS, tenant) + POSITION.pack(feed_time_now(group), group.event_count), data)


def _split(row: EventFeedRow, size: int) -> Iterator[EventFeedRow]:
    """Split an oversized row of the event feed into parts of roughly half the maximum row size. `size` is the row's size in bytes.

    The split goes by number of events, not by bytes, so a part with large events may still be too big. The caller splits such a part again.
    """
    count = max(1, len(row.states) * ROW_BYTES_MAX // (2 * size))
    for start in range(0, len(row.states), count):
        records = {index - start: row.records[index] for index in range(start, start + count) if index in row.records}
        yield EventFeedRow(row.states[start : start + count], records)


@rule(ReportTrouble)
def tell_trouble(context: ApplyContext, command: ReportTrouble) -> Reply:
    """Record that a problem detected in a queue has started or ended, and add an event to the feed if `command.is_event` is set.

    A repeated report of the same start or end changes nothing.
    """
    trouble = command.trouble
    key = key_of(context.group, TROUBLE, command.tenant, trouble.queue, trouble.code)
    has_begun = context.txn.get(keys.META, key) is not None
    if has_begun != bool(trouble.until_ms):
        return Reply(replayed=True)
    if has_begun:
        context.txn.delete(keys.META, key)
    else:
        context.txn.put(keys.META, key, encode(trouble))
    if command.is_event:
        _append(context, command.tenant, EventFeedRow([], {}, trouble), 1)
        context.effects.append(QueueTroubleReported(command.tenant))
    return Reply()


@rule(TrimFeed)
def trim_feed(context: ApplyContext, command: TrimFeed) -> Reply:
    """Delete old events with one range deletion per tenant.

    Store the position of the last deleted event, so that a reader with an older cursor can be told that it missed events.
    """
    txn, before = context.txn, feed_time_at(context.group_state, command.before_ms)
    for tenant in command.tenants:
        prefix, mark_key = key_of(context.group, EVENTS, tenant), key_of(context.group, TRIMMED, tenant)
        mark = txn.get(keys.META, mark_key) or b""
        for last in txn.newest(keys.META, prefix + mark, 1, end=prefix + POSITION.pack(before, 0)):
            txn.delete_range(keys.META, prefix + mark, last + b"\0")
            txn.put(keys.META, mark_key, last[len(prefix) :])
    return Reply()


@rule(SetFeedId)
def name_feed(context: ApplyContext, command: SetFeedId) -> Reply:
    """Store the event feed's random id, unless it already has one. Cursors contain the id, to show which feed they belong to."""
    if context.txn.get(keys.META, FEED_ID_KEY) is None:
        context.txn.put(keys.META, FEED_ID_KEY, command.identity)
    return Reply()


def wipe_feed(context: ApplyContext, tenant: str, _limit: int) -> int:
    """Delete a tenant's event feed from this group, as one step of wiping a deleted tenant (`WipeTenant`).

    Return the number of items to count towards `WipeTenant.limit`. That is always 0, because range deletions are not counted.

    If the same command also deletes jobs, their events are written after this step. A later `WipeTenant` deletes those events. The last one
    finds no jobs, so the feed ends up empty.
    """
    for letter in (EVENTS, TRIMMED, PROGRESS, TROUBLE):
        prefix = key_of(context.group, letter, tenant)
        if context.txn.scan(keys.META, prefix, keys.prefix_end(prefix), 1):
            context.txn.delete_range(keys.META, prefix, keys.prefix_end(prefix))
    return 0


@rule(PutSink)
def put_sink(context: ApplyContext, command: PutSink) -> Reply:
    """Create or replace an event sink, a destination to which a tenant's events are delivered.

    Replacing a sink does not change where in the feed its delivery began (`SinkRow.starts`). The reply's `count` is 1 if the sink is new.
    """
    key, sink = key_of(context.group, SINKS, command.tenant, command.name), command.sink
    row = context.txn.get(keys.META, key)
    if row is not None:
        before = decode_sink(row)
        sink = replace(sink, starts=before.starts)
        if sink == before:
            return Reply(replayed=True)
    elif len(_sink_names(context, command.tenant, SINKS_MAX)) == SINKS_MAX:
        return Reply("quota-exceeded", f"tenant {command.tenant} has {SINKS_MAX} sinks, which is the limit; delete one")
    context.txn.put(keys.META, key, encode(sink))
    context.effects.append(SinkChanged(command.tenant, command.name))
    context.record_audit(command.author, command.tenant, command.name)
    return Reply(count=int(row is None))


@rule(DropSink)
def drop_sink(context: ApplyContext, command: DropSink) -> Reply:
    key = key_of(context.group, SINKS, command.tenant, command.name)
    if context.txn.get(keys.META, key) is None:
        return Reply("not-found", f"sink {command.name} not found")
    context.txn.delete(keys.META, key)
    context.effects.append(SinkChanged(command.tenant, command.name))
    context.record_audit(command.author, command.tenant, command.name)
    return Reply()


@rule(NoteSinkProgress)
def note_sink_progress(context: ApplyContext, command: NoteSinkProgress) -> Reply:
    """Store how far a sink has delivered this group's events, or delete that row if the command has no progress."""
    key = key_of(context.group, PROGRESS, command.tenant, command.name)
    if command.progress is None:
        context.txn.delete(keys.META, key)
    else:
        context.txn.put(keys.META, key, encode(command.progress))
    return Reply()


def drop_sinks_of(context: ApplyContext, tenant: str) -> None:
    """Delete all sinks of a tenant, so that nothing more is delivered once the tenant is deleted."""
    for name in _sink_names(context, tenant, SINKS_MAX):
        drop_sink(context, DropSink(tenant, name))


def _sink_names(context: ApplyContext, tenant: str, limit: int) -> list[str]:
    prefix = key_of(context.group, SINKS, tenant)
    return [name_in(key, 1) for key, _ in context.txn.scan(keys.META, prefix, keys.prefix_end(prefix), limit)]
