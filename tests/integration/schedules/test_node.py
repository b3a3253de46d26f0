"""Schedules on a whole node: what only shows where rows, memory and log meet."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from tests.harness.checks import check_audit, check_rows, check_schedules
from tests.harness.node import open_test_node
from wheelsched.model.rows import JobState
from wheelsched.model.schedules import SkipReason
from wheelsched.model.states import Status

MINUTE_MS, HOUR_MS = 60_000, 3_600_000
START_MS = 1_767_607_200_000  # a full minute


async def test_what_becomes_due_and_is_taken_away_in_one_entry_leaves_the_depth_right() -> None:
    """It leaves the ready queue before the entry's records come there: a queue that never had any stopped the node."""
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        job = await node.create("fresh", delay_s=60)
        results = await node.together(node.run_now(job), node.cancel(job))
        assert [result.status for result in results if not isinstance(result, BaseException)] == [Status.SCHEDULED, Status.CANCELLED]
        assert await node.claim("fresh") == []
        assert await node.depth("fresh") == {"CANCELLED": (0, 1, 0)}
        later = await node.create("fresh")
        (claimed,) = await node.claim("fresh")
        assert claimed.state.job_id == later.job_id


async def test_a_run_that_was_leased_under_allow_counts_until_its_end_when_the_policy_becomes_forbid() -> None:
    async with open_test_node(start_ms=START_MS) as node:
        await node.put_schedule(cron="* * * * *")
        await node.advance(s=60)
        (first,) = await node.claim(lease_s=600)
        await node.put_schedule(cron="* * * * *", overlap="forbid")
        await node.advance(s=60)
        assert (await node.schedule()).course.skipped[SkipReason.OVERLAP] == 1
        await node.complete(first)
        await node.advance(s=60)
        assert Counter(job.status.name for job in (await node.runs())[0]) == {"SUCCEEDED": 1, "SKIPPED": 1, "QUEUED": 1, "SCHEDULED": 1}


async def test_a_waiting_occurrence_patched_to_the_time_it_has_keeps_its_chain() -> None:
    async with open_test_node(start_ms=START_MS) as node:
        await node.put_schedule(cron="* * * * *")
        waiting = (await node.schedule()).course.next_job
        await node.update(waiting, run_at_ms=START_MS + MINUTE_MS)
        await node.advance(s=180)
        assert [job.status.name for job in (await node.runs())[0]] == ["QUEUED"] * 3 + ["SCHEDULED"]
        check_schedules(node.store, node.settings.cluster.group_count)


async def test_what_was_decided_before_the_clock_was_set_back_is_not_decided_again_after_a_pause() -> None:
    """The occurrences of an outage are on record; the clock goes back over them, and the schedule is paused and goes on."""
    async with open_test_node(start_ms=START_MS) as node:
        await node.put_schedule(cron="* * * * *", missed="skip")
        await node.crash()
        node.clock.advance(ms=30 * MINUTE_MS + 1_000)
        await node.open()
        await node.step_wall_clock(s=-1_200)
        await node.pause_schedule()
        await node.resume_schedule()
        await node.put_schedule(cron="* * * * *", missed="skip", priority="bulk")
        assert (await node.schedule()).course.next_at_ms == START_MS + 31 * MINUTE_MS
        await node.advance(s=1_300)
        jobs, skipped = await node.runs()
        assert [(row.from_ms, row.to_ms, row.count) for row in skipped] == [(START_MS + 2 * MINUTE_MS, START_MS + 30 * MINUTE_MS, 29)]
        assert [job.status.name for job in jobs] == ["SKIPPED", "QUEUED", "SCHEDULED"]
        await check_audit(node)


async def test_pauses_are_on_record_whole_also_where_the_schedule_was_changed_in_between() -> None:
    async with open_test_node(start_ms=START_MS) as node:
        await node.put_schedule(cron="* * * * *")
        await node.advance(s=90)
        await node.pause_schedule()
        await node.advance(s=180)
        await node.put_schedule(cron="* * * * *", priority="bulk")
        await node.advance(s=180)
        await node.resume_schedule()
        _, (row,) = await node.runs()
        assert (row.from_ms, row.to_ms, row.count, row.reason) == (START_MS + 2 * MINUTE_MS, START_MS + 7 * MINUTE_MS, 6, SkipReason.PAUSED)


async def test_an_instant_that_was_backfilled_runs_once() -> None:
    """`one_job_per_occurrence`: a client may backfill the gap before the node has decided what it missed."""
    for missed in ("run_latest", "run_all"):
        async with open_test_node(start_ms=START_MS) as node:
            await node.put_schedule(cron="* * * * *", missed=missed)
            await node.crash()
            node.clock.advance(ms=330_000)
            await node.open(settle=False)
            await node.backfill(from_ms=START_MS + MINUTE_MS + 1, to_ms=START_MS + 330_000)
            ran = await node.claim(jobs_max=9, wait_s=1)
            for job in ran:
                await node.complete(job)
            await node.settle()
            again = await node.claim(jobs_max=9)
            assert not {job.state.job_id for job in ran} & {job.state.job_id for job in again}
            assert {job.status.name for job in (await node.runs())[0]} <= {"SUCCEEDED", "RUNNING", "SCHEDULED", "SKIPPED"}
            check_rows(node.store, node.settings.cluster.group_count)


async def test_a_dead_run_that_is_to_run_later_holds_up_nobody_until_then() -> None:
    """Dead letters that are redriven spread over a day: each counts from its firing to its end, as any run."""
    async with open_test_node(start_ms=START_MS) as node:
        await node.put_schedule(cron="* * * * *", overlap="forbid")
        await node.advance(s=60)
        (dead,) = await node.claim()
        await node.complete(dead, "fatal_failure")
        await node.redrive(dead, delay_s=90)
        await node.advance(s=60)
        (second,) = await node.claim()
        await node.complete(second)
        await node.advance(s=30)
        (again,) = await node.claim(lease_s=600)
        assert again.state.job_id == dead.state.job_id
        await node.advance(s=30)
        assert await node.claim() == [], "the redriven run goes on, and overlap is forbidden"
        await node.complete(again)
        await node.advance(s=60)
        assert len(await node.claim()) == 1
        check_schedules(node.store, node.settings.cluster.group_count)


async def test_a_run_by_hand_is_known_after_its_schedule() -> None:
    """It was answered 201: it does not vanish because it waits for an earlier run."""
    async with open_test_node(start_ms=START_MS) as node:
        await node.put_schedule(overlap="buffer_one")
        first = await node.start_run()
        second = await node.start_run(key="mine")
        await node.drop_schedule()
        assert await node.status(first) == "QUEUED"
        assert await node.status(second) == "CANCELLED"
        (row,) = await node.attempts(await node.get(second))
        assert (row.cause, row.detail, row.actor) == ("cancel", "its schedule was deleted", "test")


async def test_what_waits_in_the_buffer_ends_with_the_policy() -> None:
    """It waits for a run's end, and `replace` lets each run be ended by the next."""
    async with open_test_node(start_ms=START_MS) as node:
        await node.put_schedule(cron="* * * * *", overlap="buffer_one")
        await node.advance(s=60)
        await node.claim(lease_s=6_000)
        await node.advance(s=60)
        await node.put_schedule(cron="* * * * *", overlap="replace")
        await node.advance(s=60)
        first, waited, third, _ = (await node.runs())[0]
        assert [run.status.name for run in (first, waited, third)] == ["CANCEL_REQUESTED", "SKIPPED", "QUEUED"]
        assert b"replaced" in waited.error
        check_schedules(node.store, node.settings.cluster.group_count)


async def test_runs_are_listed_by_when_they_fire_and_those_of_one_moment_by_their_occurrence() -> None:
    """A run that was moved, started early or redriven stands where it runs; those of a recovery have one fire_at."""
    async with open_test_node(start_ms=START_MS) as node:
        await node.put_schedule(cron="* * * * *", missed="run_all")
        moved = (await node.schedule()).course.next_job
        await node.update(moved, run_at_ms=START_MS + 20 * MINUTE_MS)
        await node.advance(s=120)
        (dead,) = await node.claim()
        await node.complete(dead, "fatal_failure")
        await node.crash()
        node.clock.advance(ms=8 * MINUTE_MS)
        await node.open()
        await node.redrive(dead, delay_s=7 * 60 + 30)
        by_hand = await node.start_run(delay_s=90)
        listed: list[JobState] = []
        cursor = None
        while not listed or cursor is not None:
            page = await node.node.schedules.runs(node.tenant, "schedule", cursor=cursor, limit=3)
            assert page is not None
            listed += [job.state for job in page.jobs]
            cursor = page.cursor
        assert [state.fire_at_ms for state in listed] == sorted((state.fire_at_ms for state in listed), reverse=True)
        minutes = [(state.run.scheduled_for_ms - START_MS) // MINUTE_MS for state in listed if state.run and state.job_id != by_hand.job_id]
        assert minutes == [1, 2, 11, 10, 9, 8, 7, 6, 5, 4, 3]


SPREADS = pytest.mark.parametrize("spread", [{"jitter_s": 3_600}, {"window_s": 3_600}], ids=["jitter", "window"])


@SPREADS
@pytest.mark.parametrize("change", [{"payload": 2}, {"jitter_s": 0}, {"window_s": 0}], ids=["payload", "no jitter", "no window"])
async def test_a_change_between_an_instant_and_its_start_loses_no_run(spread: dict[str, Any], change: dict[str, Any]) -> None:
    """A deployment that changes the daily job at the wrong moment costs no day of it. Without its jitter or window it starts at once, and
    is not late."""
    async with open_test_node(start_ms=START_MS, seed=5) as node:
        at_ms = node.now_ms + HOUR_MS
        options = {"every_s": 86_400, "anchor_ms": at_ms, "starting_deadline_s": 0, **spread}
        made = await node.put_schedule(**options)
        assert made.course.next_fire_at_ms > at_ms + 5_000
        await node.advance(to=at_ms + 5_000)
        changed = await node.put_schedule(**(options | change))
        assert changed.course.next_at_ms == at_ms
        await node.advance(to=at_ms + HOUR_MS)
        (job,) = await node.claim()
        assert job.state.job_id == made.course.next_job
        assert (await node.schedule()).course.next_at_ms == at_ms + 24 * HOUR_MS


@SPREADS
@pytest.mark.parametrize("how", ["pause", "put"])
@pytest.mark.parametrize("until_start", [False, True])
async def test_a_pause_between_an_instant_and_its_start_loses_no_run_silently(spread: dict[str, Any], how: str, until_start: bool) -> None:
    """Short, it costs nothing; where the start fell into it, that is on record."""
    async with open_test_node(start_ms=START_MS, seed=5) as node:
        at_ms = node.now_ms + HOUR_MS
        options: dict[str, Any] = {"every_s": 86_400, "anchor_ms": at_ms, **spread}
        made = await node.put_schedule(**options)
        await node.advance(to=at_ms + 1)
        await (node.pause_schedule() if how == "pause" else node.put_schedule(**options, paused=True))
        await node.advance(to=made.course.next_fire_at_ms + 1 if until_start else at_ms + 2)
        await (node.resume_schedule() if how == "pause" else node.put_schedule(**options, paused=False))
        await node.advance(to=at_ms + HOUR_MS)
        _, skipped = await node.runs()
        assert [(row.from_ms, row.to_ms, row.count, row.reason) for row in skipped] == [(at_ms, at_ms, 1, SkipReason.PAUSED)] * until_start
        assert len(await node.claim()) == (not until_start)
        check_schedules(node.store, node.settings.cluster.group_count)


async def test_what_was_left_out_stays_on_record_where_the_clock_was_set_back() -> None:
    """Another pattern begins with the clock as it is: it may leave out instants that the one before has left out already."""
    async with open_test_node(start_ms=START_MS) as node:
        await node.put_schedule(cron="* * * * *", shadow=True)
        await node.advance(s=180)
        await node.step_wall_clock(s=-170)
        await node.put_schedule(cron="*/1 * * * *", shadow=True)
        await node.advance(s=120)
        _, skipped = await node.runs()
        assert [(row.from_ms - START_MS, row.count) for row in skipped] == [(MINUTE_MS, 3), (MINUTE_MS, 2)]
        check_schedules(node.store, node.settings.cluster.group_count)


async def test_a_pause_is_on_record_whole_also_where_it_ends_with_another_jitter() -> None:
    """What the old one had left to start, and the new one has not, was left out, too."""
    async with open_test_node(start_ms=START_MS, seed=5) as node:
        await node.put_schedule(cron="* * * * *", jitter_s=600)
        offset_ms = (await node.schedule()).definition.offset_ms
        assert offset_ms > 2 * MINUTE_MS
        await node.pause_schedule()
        await node.advance(s=600)
        await node.put_schedule(cron="* * * * *", paused=False)
        _, (row,) = await node.runs()
        assert (row.from_ms, row.to_ms, row.count) == (START_MS + MINUTE_MS, START_MS + 10 * MINUTE_MS, 10)
        assert (await node.schedule()).course.next_at_ms == START_MS + 11 * MINUTE_MS


async def test_no_run_is_skipped_when_the_window_is_longer_than_the_period() -> None:
    """An occurrence is made when the one before it fires, and its own place in the window may have passed by then."""
    async with open_test_node() as node:
        await node.put_schedule(every_s=3, window_s=30, starting_deadline_s=5)
        await node.advance(s=100)
        jobs, skipped = await node.runs()
    assert len(jobs) > 23 and not skipped
    assert {job.status.name for job in jobs} == {"QUEUED", "SCHEDULED"}
