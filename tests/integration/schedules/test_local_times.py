"""A fixed-time occurrence is identified by its local time, so each has one run, however close they are and whenever the data changes."""

import asyncio

import pytest

from tests.harness.node import open_test_node
from tests.harness.zone_data import zone_data
from tests.integration.schedules.test_zone_shifts import HOUR_MS, change, story  # noqa: F401
from wheelsched.cron import ZoneData
from wheelsched.model.states import Status

pytestmark = pytest.mark.slow


async def run_count(story, day):  # noqa: F811
    """Run until the evening of `day`, check that the runs' intervals join, and return how many have fired."""
    await story.node.advance(to=story.after(day, 20))
    jobs, skipped = await story.node.runs()
    runs = sorted((job.state.run for job in jobs), key=lambda run: run.scheduled_for_ms)
    assert not skipped and [run.from_ms for run in runs[1:]] == [run.scheduled_for_ms for run in runs[:-1]]
    assert runs[-1].scheduled_for_ms == story.after(day + 1)
    return sum(job.status is Status.QUEUED for job in jobs)


@pytest.mark.parametrize(("cron", "per_day", "minute"), [("0 9,10 * * *", 2, 30), ("0,5,10 9 * * *", 3, 2), ("0 9-17 * * *", 9, 30)])
@pytest.mark.parametrize("edit", [False, True])
async def test_data_that_changes_between_close_runs_neither_repeats_nor_drops_one(story, cron, per_day, minute, edit):  # noqa: F811
    await story.put(cron)
    await story.node.advance(to=story.before(1, 9, minute))
    await story.change_data()
    if edit:
        await story.put(cron, payload="edited")
    assert await run_count(story, 2) == 2 * per_day


@pytest.mark.parametrize("change", ["older-leader"])
async def test_an_outage_between_close_runs_misses_each_once(story):  # noqa: F811
    await story.put("0,5,10 9 * * *", missed="run_all")
    await story.node.advance(to=story.before(1, 9, 2))
    await story.change_data()
    story.node.clock.advance_to(story.before(1, 15))
    assert await run_count(story, 1) == 3


async def test_a_pause_just_after_the_data_has_changed_does_not_repeat_the_last_run(story):  # noqa: F811
    await story.put()
    await story.node.advance(to=story.before(1, 9, 10))
    await story.change_data()
    await story.node.pause_schedule()
    await story.node.resume_schedule()
    assert await run_count(story, 2) == 2


async def test_a_run_that_moves_to_before_its_schedule_was_created_still_happens(story):  # noqa: F811
    await story.node.advance(to=story.before(1, 8, 30))
    await story.put()
    await story.change_data()
    assert await run_count(story, 1) == 1


@pytest.mark.parametrize("change", ["applied"])
async def test_a_backfill_recognises_the_runs_of_other_data_and_creates_the_rest(story):  # noqa: F811
    await story.node.advance(to=story.before(1, 9, 30))
    await story.put("0 9,10 * * *")
    await story.node.advance(to=story.before(2, 20))
    await story.change_data()
    for expected in ((1, 0, 3), (0, 0, 4)):
        counts = await story.node.backfill(from_ms=story.before(1, 1), to_ms=story.before(2, 20))
        assert (counts.created, counts.skipped, counts.existing) == expected


@pytest.mark.parametrize(("old", "new"), [("Pacific/Honolulu", "Pacific/Kiritimati"), ("Pacific/Kiritimati", "Pacific/Honolulu")])
async def test_a_zone_that_crosses_the_date_line_has_one_run_for_each_date(tmp_path, old, new):
    folder = zone_data(tmp_path / "zones", "2098a", Berlin=old)
    async with open_test_node(read_zones=lambda: ZoneData.of_folder(folder)) as node:
        while not node.node.zones.is_followed:  # noqa: ASYNC110  # each turn of the loop continues the check
            await asyncio.sleep(0)
        await node.while_running(node.node.schedules.put(node.definition(cron="0 9 * * *", zone="Europe/Berlin")))
        await node.advance(to=(await node.schedule()).course.next_at_ms + HOUR_MS)
        zone_data(folder, "2099a", Berlin=new)
        await node.node.zones.reload_everywhere()
        await node.advance(ms=72 * HOUR_MS)
        jobs, _ = await node.runs()
        assert len(jobs) - 1 == (5 if new == "Pacific/Kiritimati" else 3)


async def test_local_times_are_stored_with_the_schedule_and_its_run():
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        await node.while_running(node.node.schedules.put(node.definition(cron="0 9 * * *", zone="Europe/Berlin")))
        (job,), _ = await node.runs()
        assert (await node.schedule()).course.local and job.state.run.nominal
