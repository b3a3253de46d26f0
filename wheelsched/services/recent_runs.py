"""What became of a schedule's last occurrences: those with a job and those left out without one, in one list."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice

import msgspec

from wheelsched.cron import Timing
from wheelsched.model import keys
from wheelsched.model.rows import JobState, decode_skip, decode_state
from wheelsched.model.schedules import REASONS, Phase
from wheelsched.model.states import Status
from wheelsched.services.views import JobRecord, RecentRun
from wheelsched.store import Store

Complete = Callable[[JobState], JobRecord | None]


def recent_runs(
    store: Store, complete: Complete, group: int, schedule_id: bytes, timing: Timing, *, now_ms: int, count: int
) -> list[RecentRun]:
    """The last `count` whose time has come, newest first. O(count)."""
    runs = [
        *_with_job(store, complete, group, schedule_id, now_ms, count),
        *islice(_left_out(store, group, schedule_id, timing, count), count),
    ]
    return sorted(runs, key=lambda run: (run.fire_at_ms, run.scheduled_for_ms), reverse=True)[:count]


def _with_job(store: Store, complete: Complete, group: int, schedule_id: bytes, now_ms: int, count: int) -> Iterator[RecentRun]:
    start, end = keys.runs_prefix(group, schedule_id), keys.run_key(group, schedule_id, now_ms + 1, 0, b"")
    # One more: the waiting occurrence may be due and not decided yet.
    for key, _ in store.scan_back(keys.SCHEDULES, start, end, count + 1):
        row = store.get(keys.STATE, keys.state_key(group, keys.parse_run_key(key)[1]))
        record = None if row is None else complete(decode_state(row))
        if record is None or (run := record.state.run) is None or (run.phase == Phase.NEXT and record.status is Status.SCHEDULED):
            continue
        reason = msgspec.json.decode(record.error)["code"] if record.status is Status.SKIPPED and record.error else ""
        yield RecentRun(record.state.fire_at_ms, run.scheduled_for_ms, record.status, reason, record.state.job_id, record.state.queue)


def _left_out(store: Store, group: int, schedule_id: bytes, timing: Timing, count: int) -> Iterator[RecentRun]:
    prefix = keys.skips_prefix(group, schedule_id)
    for _, row in store.scan_back(keys.SCHEDULES, prefix, keys.prefix_end(prefix), count):
        skip = decode_skip(row)
        # A record names its first and its last occurrence. Those between are known as long as the pattern is the same.
        is_same = timing.count(skip.from_ms, skip.to_ms + 1) == skip.count
        between = timing.last_few(skip.to_ms, count, skip.from_ms) if is_same else []
        for at_ms in sorted({skip.from_ms, *between, skip.to_ms}, reverse=True):
            yield RecentRun(at_ms, at_ms, Status.SKIPPED, REASONS[skip.reason])
