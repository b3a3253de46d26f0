"""A month of healthy work and incidents, in which every check must report exactly what the stories in `check_stories.py` expect.

CI folds the month into two days, which still have every story.
"""

from collections import defaultdict

import pytest

from tests.integration.diagnostics import check_site
from tests.integration.diagnostics import check_stories as stories

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed, pytest.mark.timeout(1_800)]

site = check_site.site

# Each of these has the hour at which it starts, and the days between its starts.
ROUTINE = [
    (stories.nightly_batch, 2, 1),
    (stories.ordered_key_waits_for_one_retry, 2, 3),
    (stories.uneven_schedule_with_a_slow_run, 9, 7),
    (stories.busy_workers, 9, 7),
    (stories.newsletter_within_its_window, 9, 7),
    (stories.stray_failure, 9, 4),
    (stories.long_batch, 9, 14),
    (stories.timed_pause, 9, 14),
    (stories.snooze_between_two_failures, 9, 14),
    (stories.shadow_schedule, 9, 14),
    (stories.flow_skips_its_compensation, 9, 14),
    (stories.celery_retries, 9, 14),
    (stories.debounced_work_runs_between_its_requests, 9, 14),
    (stories.due_reminder_is_postponed, 9, 14),
    (stories.keyed_job_snoozes_and_then_waits, 9, 14),
    (stories.parent_runs_after_a_slow_child, 9, 14),
    (stories.paused_schedule, 9, 30),
]
# These start at nine o'clock on their day.
INCIDENTS = {
    2: [stories.workers_are_gone, stories.outage_after_a_stray_failure, stories.repaired_task_breaks_again],
    7: [stories.forgotten_pause, stories.failures_are_redriven_before_their_message, stories.line_fails_every_minute],
    12: [stories.all_slots_hang, stories.ordered_key_is_stuck, stories.hung_job_holds_a_keys_limit],
    14: [stories.flexible_jobs_miss_their_window, stories.sink_rejects_everything],
    17: stories.RENEWED_WORK,
    21: [stories.endless_retries, stories.hung_run_skips_an_uneven_schedules_run],
    28: [stories.hung_run_holds_a_schedules_limit, stories.hung_run_holds_a_buffered_run],
}


@pytest.mark.parametrize("days", [2, pytest.param(30, marks=pytest.mark.soak)])
async def test_each_incident_is_reported_by_the_first_check_after_it_is_overdue_and_nothing_else_is(site, days):
    starts = defaultdict(list)
    for story, hour, period in ROUTINE:
        for day in range(0, days, period):
            starts[48 * day + 2 * hour].append(story)
    for day, incidents in INCIDENTS.items():
        starts[48 * (day % days) + 2 * 9] += incidents

    began_ms, active, mistakes = site.node.clock.wall_ms(), [], []
    for step in range(48 * days):
        active += [story(site, story.__name__) for story in starts[step]]
        await site.node.advance(to=began_ms + step * 1_800_000)
        reports = {story: await anext(story, None) for story in active}
        active = [story for story in active if reports[story] is not None]
        await site.node.advance(s=300)
        expected, reported = sorted(item for story in active for item in reports[story]), await site.news()
        if reported != expected:
            mistakes.append(f"day {step // 48}, hour {step % 48 / 2}: reported {reported}, but expected {expected}")
    assert not mistakes, "\n".join(mistakes)
    assert not active and site.code == 0
