"""Fencing counters after forced promotions, compared between clusters that know nothing of each other."""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.engine import GroupStateMachine, JobCache, Transaction
from wheelsched.model.commands import EntryPayload, Fire, RaiseFormat, RecordForcedPromotion
from wheelsched.model.rows import GroupState
from wheelsched.services.backup import restored_state
from wheelsched.store.memory import MemoryStore

NOW_MS, MINUTE_MS = 1_800_000_000_000, 60_000


def after(state, minutes, command=None):
    """Return a copy of the state after one more log entry."""
    state, stamp_ms = replace(state), NOW_MS + minutes * MINUTE_MS
    entry = EntryPayload(state.format, stamp_ms, [command or Fire(stamp_ms)])
    GroupStateMachine(0).apply(state, Transaction(0, MemoryStore(), {}, JobCache(1)), entry)
    return state


def test_an_old_side_that_keeps_running_never_overtakes_the_promoted_one():
    restored = after(restored_state(GroupState(format=3)), 0)
    promoted = after(restored, 1, RecordForcedPromotion(1, NOW_MS))
    assert after(restored, 600).fencing + 1_000_000 < promoted.fencing


def test_restores_soon_after_two_promotions_differ():
    once = after(GroupState(format=3), 0, RecordForcedPromotion(1, NOW_MS))
    twice = after(once, 1, RecordForcedPromotion(2, NOW_MS))
    first, second, older = after(restored_state(twice), 2), after(restored_state(twice), 3), after(restored_state(once), 4)
    assert once.fencing < twice.fencing < first.fencing < second.fencing < older.fencing


def test_restores_differ_even_if_format_2_left_the_counter_ahead_of_the_clock():
    promoted = after(after(restored_state(GroupState(format=2)), 0), 1, RecordForcedPromotion(1, NOW_MS))
    upgraded = after(promoted, 2, RaiseFormat(3))
    assert upgraded.fencing < after(restored_state(upgraded), 3).fencing < after(restored_state(upgraded), 4).fencing


def test_restores_of_a_format_1_backup_differ_after_the_switch():
    first, second = (after(restored_state(GroupState(format=1)), minutes, RaiseFormat(3)) for minutes in (1, 2))
    assert first.fencing < second.fencing
