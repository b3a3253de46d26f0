"""A backfill creates the runs that never happened, and not those that have been deleted."""

import random

import pytest

from tests.support.builders import a_completion
from tests.support.schedule_builders import MINUTE_MS, START_MS, TENANT, ScheduleGroup
from wheelsched.model import deleted_runs
from wheelsched.model.commands import BackfillSchedule, DiscardJob, PurgeFinishedJobs, RaiseFormat
from wheelsched.model.states import Status


def finish(group, job):
    group.act(a_completion(group.claim(job)))


def purge(group):
    group.act(PurgeFinishedJobs(TENANT, group.definition().queue, Status.SUCCEEDED, group.now_ms + 1))


def backfill_and_finish(group, *minutes):
    counts = group.backfill(*minutes)
    for job in group.jobs():
        if job.status == Status.SCHEDULED and not job.held:
            finish(group, job)
    return counts


def skip_minutes(group, count):
    group.pause()
    group.advance(count * MINUTE_MS)
    group.resume()


@pytest.mark.parametrize("created_in_format", [7, 8])
@pytest.mark.parametrize("is_discarded", [False, True])
def test_only_the_occurrences_that_never_ran_are_created(created_in_format, is_discarded):
    group = ScheduleGroup()
    group.state.format = created_in_format
    group.put()
    for skipped_count in (2, 0):
        finish(group, job := group.occur())
        group.act(DiscardJob(job.job_id, TENANT, finished=True)) if is_discarded else purge(group)
        skip_minutes(group, skipped_count)
    group.act(RaiseFormat(8))
    assert [group.backfill(minute) for minute in (-1, 1, 2, 3, 4)] == [(1, 0, 0), (0, 0, 1), (1, 0, 0), (1, 0, 0), (0, 0, 1)]


def test_again_repeats_a_deleted_run_but_not_one_that_exists():
    group = ScheduleGroup()
    group.put()
    finish(group, group.occur())
    purge(group)
    finish(group, group.occur())
    instants = [(START_MS + minute * MINUTE_MS, START_MS, "") for minute in (1, 2)]
    assert group.act(BackfillSchedule(TENANT, "s", 1, instants, again=True)).counts == (1, 0, 1)


def test_too_many_backfilled_ranges_are_joined_where_they_are_nearest(monkeypatch):
    monkeypatch.setattr(deleted_runs, "BACKFILL_RANGES_MAX", 2)
    group = ScheduleGroup()
    group.put()
    backfill_and_finish(group, -20, -10, -9, -7)
    purge(group)
    assert [group.backfill(minute)[0] for minute in (-20, -15, -10, -9, -8, -7, -6)] == [0, 1, 0, 0, 0, 0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "switch_in_step"), [(0, 0), (1, 0), (2, 0), (3, 0), (4, 20), (5, 20)])
def test_random_backfills_create_exactly_the_runs_that_are_missing(seed, switch_in_step):
    rng, group, ran = random.Random(seed), ScheduleGroup(), set()
    group.state.format = 7 if switch_in_step else 8
    group.put()
    for number in range(80):
        if number == switch_in_step:
            group.act(RaiseFormat(8))
        step = rng.choice(("occur", "occur", "skip", "purge") + ("backfill",) * (number >= switch_in_step))
        if step == "occur":
            finish(group, job := group.occur())
            ran.add((job.run.scheduled_for_ms - START_MS) // MINUTE_MS)
        elif step == "skip":
            skip_minutes(group, rng.randint(1, 3))
        elif step == "purge":
            purge(group)
        else:
            minutes = set(rng.sample(range(-10, (group.now_ms - START_MS) // MINUTE_MS + 1), 3))
            assert backfill_and_finish(group, *sorted(minutes)) == (len(minutes - ran), 0, len(minutes & ran))
            ran |= minutes
