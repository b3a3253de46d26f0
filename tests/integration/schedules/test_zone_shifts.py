"""A difference in time zone data moves an occurrence, and never adds or loses one, whatever computes the schedule's next time.

Each test runs with a zone whose local times move an hour later, and with one whose local times move an hour earlier.
"""

import asyncio
from datetime import UTC, date, datetime
from itertools import pairwise

import pytest
from msgspec.structs import replace

from tests.harness.checks import check_rows
from tests.harness.node import open_test_node
from tests.harness.zone_data import CHANGED_ZONES, real_release
from wheelsched.cron import ZoneData
from wheelsched.model.states import Status

pytestmark = pytest.mark.slow

MINUTE_MS, HOUR_MS = 60_000, 3_600_000
UTC_OFFSETS_H = {("Africa/Casablanca", True): 1, ("Africa/Casablanca", False): 0}
UTC_OFFSETS_H |= {("America/Vancouver", True): -8, ("America/Vancouver", False): -7}


class Story:
    """One schedule on a node whose data changes. Times are local, in December 2026."""

    def __init__(self, folder, zone, change):
        self.zone, self.change = zone, change
        self.is_old = self._was_old = change != "older-leader"
        self._folders = {is_old: real_release(folder / str(is_old), is_old=is_old) for is_old in (True, False)}

    def read_zones(self):
        return ZoneData.of_folder(self._folders[self.is_old])

    def before(self, day, hour=9, minute=0):
        return self._instant_ms(self._was_old, day, hour, minute)

    def after(self, day, hour=9, minute=0):
        return self._instant_ms(not self._was_old, day, hour, minute)

    def _instant_ms(self, is_old, day, hour, minute):
        return round(datetime(2026, 12, day, hour, minute, tzinfo=UTC).timestamp() * 1000) - UTC_OFFSETS_H[self.zone, is_old] * HOUR_MS

    async def put(self, cron="0 9 * * *", skip_days=(), **options):
        definition = replace(self.node.definition(cron=cron, zone=self.zone, **options), skip_days=skip_days)
        await self.node.while_running(self.node.node.schedules.put(definition))

    async def change_data(self):
        """Give the node the other data. Only with "applied" does the pending occurrence move at once."""
        self.is_old = not self.is_old
        if self.change == "applied":
            await self.node.node.zones.reload_everywhere()
        elif self.change == "older-leader":
            await self.node.graceful_restart()
        else:
            self.node.node.dispatcher.timetable.use(self.read_zones())

    async def pending_job(self):
        return (await self.node.schedule()).course.next_job

    async def occurrences(self):
        """Return (time, status) for each occurrence that has a job, and the number of others that were skipped."""
        jobs, skipped = await self.node.runs()
        return sorted((job.state.run.scheduled_for_ms, job.status) for job in jobs), sum(row.count for row in skipped)

    async def days_until(self, day):
        """Run until the evening of `day`, and return the day and status of each nine o'clock so far."""
        await self.node.advance(to=self.after(day, 20))
        jobs, skipped_count = await self.occurrences()
        assert skipped_count == 0 and jobs[-1][1] is Status.SCHEDULED
        days = {at_ms: day for day in range(1, 32) for at_ms in (self.before(day), self.after(day))}
        return [(days[at_ms], status) for at_ms, status in jobs[:-1]]


def ran(*days):
    return [(day, Status.QUEUED) for day in days]


@pytest.fixture(params=["applied", "not-yet-applied", "older-leader"])
def change(request):
    return request.param


@pytest.fixture(params=CHANGED_ZONES)
async def story(request, tmp_path, change):
    story = Story(tmp_path, request.param, change)
    async with open_test_node(start_ms=story.before(1, 0), read_zones=story.read_zones) as story.node:
        while not story.node.node.zones.is_followed:  # noqa: ASYNC110  # each turn of the loop continues the check
            await asyncio.sleep(0)
        yield story
        check_rows(story.node.store, story.node.settings.cluster.group_count)


async def test_a_monthly_run_is_not_repeated_ten_days_later(story):
    await story.put("0 9 1 * *")
    await story.node.advance(to=story.before(11))
    await story.change_data()
    assert await story.days_until(20) == ran(1)


@pytest.mark.parametrize(("hour", "minute"), [(8, 30), (9, 30)])
@pytest.mark.parametrize("edit", [None, {"skip_days": ((date(2026, 12, 25) - date(1970, 1, 1)).days,)}], ids=["unedited", "edited"])
async def test_each_day_runs_once_whenever_the_data_changes_and_the_schedule_is_edited(story, hour, minute, edit):
    await story.put()
    await story.node.advance(to=story.before(2, hour, minute))
    await story.change_data()
    if edit:
        await story.put(**edit)
    assert await story.days_until(3) == ran(1, 2, 3)
    assert (await story.node.schedule()).course.next_at_ms == story.after(4)
    runs = [job.state.run for job in (await story.node.runs())[0]]
    assert all(earlier.scheduled_for_ms == later.from_ms for earlier, later in pairwise(runs))


@pytest.mark.parametrize("change", ["applied"])
@pytest.mark.parametrize(
    ("cron", "times"),
    [
        ("0 9-17 * * *", [(hour, 0) for hour in range(9, 18)]),
        ("0,5 9 * * *", [(9, 0), (9, 5)]),
        ("*/30 9-10 * * *", [(9, 0), (9, 30), (10, 0), (10, 30)]),
    ],
)
async def test_close_times_all_move_if_the_data_changes_overnight(story, cron, times):
    await story.put(cron)
    await story.node.advance(to=story.before(1, 22))
    await story.change_data()
    await story.node.advance(to=story.after(2, 22))
    expected = [story.before(1, *time) for time in times] + [story.after(2, *time) for time in times]
    assert await story.occurrences() == ([*((at_ms, Status.QUEUED) for at_ms in expected), (story.after(3), Status.SCHEDULED)], 0)


async def test_an_edit_after_the_pending_occurrence_has_fired_does_not_bring_it_back(story):
    await story.put()
    await story.change_data()
    await story.node.advance(to=min(story.before(1, 9, 30), story.after(1, 9, 30)))
    await story.put(payload="edited")
    assert await story.days_until(2) == ran(1, 2)


@pytest.mark.parametrize("change", ["older-leader"])
@pytest.mark.parametrize("missed", ["run_all", "run_latest", "skip"])
@pytest.mark.parametrize(("day", "minutes"), [(1, 30), (1, 300), (3, 300)])
@pytest.mark.parametrize("deadline", [{}, {"starting_deadline_s": 36_000}], ids=["no-deadline", "deadline"])
async def test_an_outage_misses_each_day_once(story, missed, day, minutes, deadline):
    await story.put(missed=missed, **deadline)
    await story.change_data()
    story.node.clock.advance_to(story.before(day) + minutes * MINUTE_MS)
    await story.node.advance(to=story.after(day, 20))
    jobs, skipped_count = await story.occurrences()
    assert jobs.pop() == (story.after(day + 1), Status.SCHEDULED)
    assert len(jobs) + skipped_count == day
    run_count = {"run_all": 1 if deadline else day, "run_latest": 1, "skip": 0}[missed]
    assert [status for _, status in jobs].count(Status.QUEUED) == run_count


@pytest.mark.parametrize(("action", "then"), [("move", "nothing"), ("run_now", "edit"), ("cancel", "pause")])
@pytest.mark.parametrize("is_data_first", [True, False])
async def test_a_run_that_was_cancelled_or_started_early_does_not_come_back(story, action, is_data_first, then):
    await story.put()
    if is_data_first:
        await story.change_data()
    job_id = await story.pending_job()
    await (story.node.update(job_id, delay_s=60) if action == "move" else getattr(story.node, action)(job_id))
    if not is_data_first:
        await story.change_data()
    if then == "edit":
        await story.put(payload="edited")
    elif then == "pause":
        await story.node.pause_schedule()
        await story.node.resume_schedule()
    assert await story.days_until(2) == [(1, Status.CANCELLED if action == "cancel" else Status.QUEUED), *ran(2)]


@pytest.mark.parametrize("minutes", [20, 300])
async def test_data_that_changes_during_a_pause_neither_repeats_the_last_run_nor_counts_it_as_skipped(story, minutes):
    await story.put()
    await story.node.advance(to=story.before(1, 9, 10))
    await story.node.pause_schedule()
    await story.change_data()
    await story.node.advance(s=minutes * 60)
    await story.node.resume_schedule()
    assert await story.days_until(2) == ran(1, 2)


async def test_the_last_run_of_a_schedule_that_has_ended_does_not_come_back(story):
    await story.put(end_ms=story.before(1, 20))
    await story.node.advance(to=story.before(1, 9, 10))
    await story.change_data()
    await story.put(end_ms=story.before(1, 20), payload="edited")
    assert await story.occurrences() == ([(story.before(1), Status.QUEUED)], 0)


async def test_the_upcoming_runs_and_the_forecast_show_each_day_once(story):
    await story.put()
    await story.change_data()
    assert (await story.node.schedule()).preview.next_runs[1:3] == (story.after(2), story.after(3))
    minutes = await story.node.node.forecasts.minutes(story.node.tenant, from_ms=story.before(1, 6), to_ms=story.before(1, 12))
    assert sum(count for minute in minutes for _, count in minute.queues) == 1
