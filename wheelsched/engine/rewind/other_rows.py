"""Corrects the times in the audit log, in the records of strict rates, in the settings of tenants and queues, and of rotations."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from wheelsched.core.limits import TOKENS_MAX
from wheelsched.engine.context import ApplyContext
from wheelsched.engine.rewind.job_times import JobClock
from wheelsched.engine.rules import rule
from wheelsched.model import audit, keys, tenants
from wheelsched.model.commands import Reply, RewindOtherRows
from wheelsched.model.effects import QueueChanged, TenantChanged, TokenChanged
from wheelsched.model.rate_limit_rows import LAST_START, encode_last_start, latest_start_ms
from wheelsched.model.rewinds import OTHER_ROWS
from wheelsched.model.rows import decode_queue, encode_row
from wheelsched.model.signing import TenantSigningKeysRow, decode_signing, encode_signing


@rule(RewindOtherRows)
def rewind_other_rows(context: ApplyContext, command: RewindOtherRows) -> Reply:
    state, prefix = context.group_state, keys.group_prefix(context.group)
    if state.rewinding is None or state.rewinding.stage != OTHER_ROWS:
        return Reply(replayed=True)
    clock = JobClock(state)
    for letter, correct in _BY_LETTER:
        start = max(prefix + letter, prefix + state.rewinding.cursor + b"\0")
        # The audit log has its newest rows first, so only its beginning is wrong.
        end = prefix + letter + audit.place(context.time_ms) if correct is _correct_audit_row else keys.prefix_end(prefix + letter)
        if start < end and (rows := context.txn.scan(keys.META, start, end, command.limit)):
            for key, row in rows:
                correct(context, clock, key, row)
            state.rewinding = replace(state.rewinding, cursor=rows[-1][0][len(prefix) :])
            return Reply(cursor=rows[-1][0])
    return Reply()


def _correct_audit_row(context: ApplyContext, clock: JobClock, key: bytes, stored: bytes) -> None:
    row = audit.decode(stored)
    row = replace(row, author=replace(row.author, at_ms=clock.true_ms(row.author.at_ms)))
    context.txn.delete(keys.META, key)
    context.txn.put(keys.META, audit.audit_prefix(context.group) + audit.place_of(row), audit.encode(row))


def _correct_tenant(context: ApplyContext, clock: JobClock, key: bytes, stored: bytes) -> None:
    before = tenants.decode_tenant(stored)
    if clock.is_wrong(before.created_at_ms):
        context.txn.put(keys.META, key, tenants.encode(replace(before, created_at_ms=clock.true_ms(before.created_at_ms))))
        context.effects.append(TenantChanged(tenants.parse_tenant_key(key)))


def _correct_queue(context: ApplyContext, clock: JobClock, key: bytes, stored: bytes) -> None:
    before = decode_queue(stored)
    if (pause := before.pause) is None or not clock.is_wrong(pause.at_ms):
        return
    # A pause that began after the clock had been corrected ends before its wrong timestamp.
    until_ms = clock.moved_ms(before.paused_until_ms, pause.at_ms) if before.paused_until_ms > pause.at_ms else before.paused_until_ms
    after = replace(before, pause=replace(pause, at_ms=clock.true_ms(pause.at_ms)), paused_until_ms=until_ms)
    context.txn.put(keys.META, key, encode_row(after))
    context.effects.append(QueueChanged(*keys.parse_schedule_key(key)))  # the two kinds of key have the same layout


def _correct_last_start(context: ApplyContext, clock: JobClock, key: bytes, stored: bytes) -> None:
    if clock.is_wrong(at_ms := latest_start_ms([stored])):
        context.txn.put(keys.META, key, encode_last_start(clock.true_ms(at_ms)))


def _correct_token(context: ApplyContext, clock: JobClock, key: bytes, stored: bytes) -> None:
    """Count the overlap of a rotated token from the true time of its rotation, which is when its successor was created."""
    old = tenants.decode_token(stored)
    if not clock.is_wrong(old.expires_at_ms) or old.expires_at_ms == old.created_at_ms + old.lifetime_ms:
        return
    tenant, digest = tenants.parse_token_key(key)
    prefix = tenants.tokens_prefix(tenant)
    for other_key, row in context.txn.scan(keys.META, prefix, keys.prefix_end(prefix), 2 * TOKENS_MAX):
        new = tenants.decode_token(row)
        is_successor = other_key != key and (new.name, new.scopes, new.queues) == (old.name, old.scopes, old.queues)
        if is_successor and clock.is_wrong(new.created_at_ms) and old.created_at_ms <= new.created_at_ms < old.expires_at_ms:
            context.txn.put(
                keys.META, key, tenants.encode(replace(old, expires_at_ms=clock.moved_ms(old.expires_at_ms, new.created_at_ms)))
            )
            context.effects.append(TokenChanged(tenant, digest))
            return


def _correct_signing_keys(context: ApplyContext, clock: JobClock, key: bytes, stored: bytes) -> None:
    before = decode_signing(stored).keys
    if clock.is_wrong(rotated_at_ms := before[0].created_at_ms):
        after = tuple(
            replace(
                each,
                created_at_ms=clock.true_ms(each.created_at_ms),
                expires_at_ms=each.expires_at_ms and clock.moved_ms(each.expires_at_ms, rotated_at_ms),
            )
            for each in before
        )
        context.txn.put(keys.META, key, encode_signing(TenantSigningKeysRow(after)))


# The kinds of row in the `meta` family, by the letter after the group, in key order.
_BY_LETTER: Final[tuple[tuple[bytes, Callable[[ApplyContext, JobClock, bytes, bytes], None]], ...]] = (
    (b"a", _correct_audit_row),
    (b"n", _correct_tenant),
    (b"q", _correct_queue),
    (LAST_START, _correct_last_start),
    (b"t", _correct_token),
    (b"w", _correct_signing_keys),
)
