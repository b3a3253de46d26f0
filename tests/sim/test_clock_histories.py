"""Random histories of downtimes, suspensions, wrong clocks and edits start no job early, repeat no period and delete nothing early."""

import asyncio
import random
from contextlib import suppress
from itertools import combinations
from typing import NamedTuple

import pytest

from tests.harness.wrong_clocks import DAY_MS, HOUR_MS, MINUTE_MS, open_site
from wheelsched.core.errors import NotFound
from wheelsched.core.instants import parse_instant
from wheelsched.runtime.trusted_time import STEP_MS_MAX

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]

GAPS_MS = (20 * MINUTE_MS, 2 * HOUR_MS, 14 * HOUR_MS, 60 * HOUR_MS)
ERRORS_MS = (-2 * DAY_MS, -5 * HOUR_MS, -45 * MINUTE_MS, 45 * MINUTE_MS, 9 * HOUR_MS, 300 * DAY_MS)
SLACK_MS = 2_000
STEP_COUNT = 16


class Run(NamedTuple):
    from_ms: int
    to_ms: int
    early_ms: int


class History:
    """Drives a site, and checks what it does against the true time."""

    def __init__(self, site, rng):
        self.site, self.rng = site, rng
        self.error_ms = 0
        self.retention_ms = HOUR_MS
        self.due_ms = {}  # by id, for the jobs that were created under a right clock
        self.finished_ms = {}  # by id, for the jobs that must stay for their retention
        self.finished_ahead = set()
        self.runs = []
        self.run_ids = []

    async def begin(self):
        await self.site.call("PUT", "/v1/queues/q", {"retention_s": self.retention_ms // 1_000})
        await self.set_period(600)

    async def do(self, step, *arguments):
        print(f"{step.__name__}{arguments}")
        retention_ms = self.retention_ms
        await step(*arguments)
        if self.error_ms < 0:  # After a long downtime, such a clock can pass for the corrected one, and a rewind then dates jobs by it.
            self.finished_ms = {job_id: at_ms for job_id, at_ms in self.finished_ms.items() if job_id not in self.finished_ahead}
        elif not self.error_ms and not any(node.face.describe_data_ahead() for node in self.site.cluster.up()):
            self.finished_ahead.clear()
        await self.work()
        await self.check_retention(min(retention_ms, self.retention_ms))

    # Steps.

    async def suspend(self, gap_ms):
        self.site.skipped_ms += gap_ms
        for node in self.site.cluster.nodes.values():
            node.machine_clock.slept_ms += gap_ms
        await self.site.set_clocks(self.error_ms)

    async def step_clock(self, error_ms):
        self.error_ms = error_ms
        await self.site.set_clocks(error_ms)

    async def reboot(self, gap_ms, error_ms):
        self.error_ms = error_ms
        await self.site.restart(down_ms=gap_ms, error_ms=error_ms)
        await asyncio.sleep(2.5)

    async def confirm_clock(self):
        await self.site.call("POST", "/v1/cluster:rewind")
        await self.site.wait_rewound()

    async def set_period(self, every_s):
        schedule = {"every_s": every_s, "anchor_at": "2020-01-01T00:00:00Z", "overlap": "allow", "job_template": {"queue": "q"}}
        await self.site.call("PUT", "/v1/schedules/s", schedule | {"missed_runs": {"policy": self.rng.choice(("run_latest", "run_all"))}})

    async def pause_and_resume(self):
        for verb in ("pause", "resume"):
            await self.site.call("POST", f"/v1/schedules/s:{verb}")

    async def set_retention(self, retention_ms):
        self.retention_ms = retention_ms
        await self.site.call("PUT", "/v1/queues/q", {"retention_s": retention_ms // 1_000})

    async def discard_runs(self):
        for job_id in self.run_ids[-4:]:
            self.finished_ms.pop(job_id, None)
            with suppress(NotFound):
                if (await self.site.job(job_id))["status"] == "SUCCEEDED":
                    await self.site.call("POST", f"/v1/jobs/{job_id}:discard", {"finished": True})
        await self.site.call("GET", "/v1/schedules/s")

    def draw(self):
        rng, gap_ms = self.rng, self.rng.choice(GAPS_MS)
        error_ms = 0 if self.error_ms and rng.random() < 0.7 else rng.choice(ERRORS_MS)
        edit = rng.choice(
            [
                (self.set_period, rng.choice((600, 1_200, 1_800))),
                (self.set_retention, rng.choice((0, HOUR_MS, 30 * DAY_MS))),
                (self.pause_and_resume,),
                (self.discard_runs,),
                (self.discard_runs,),
            ]
        )
        steps = [edit, edit, (self.reboot, gap_ms, self.error_ms), (self.reboot, rng.choice((0, gap_ms)), self.error_ms)]
        if not self.error_ms:  # A wrong clock is believed once it has run for as long as its error.
            steps += [(self.suspend, gap_ms), (self.suspend, GAPS_MS[0])] + [(self.confirm_clock,)] * (rng.random() < 0.3)
        if not self.looks_corrected(0, error_ms):
            steps += [(self.step_clock, error_ms)] * 3
        if not self.looks_corrected(gap_ms, error_ms):
            steps += [(self.reboot, gap_ms, error_ms)]
        return rng.choice(steps)

    def looks_corrected(self, gap_ms, error_ms):
        """Return whether a clock would fall behind to about the trusted time, which no node can tell from a correction."""
        back_ms, wall_ms = self.error_ms - gap_ms - error_ms, self.site.now_ms + gap_ms + error_ms
        left_ms_max = STEP_MS_MAX + (back_ms // 10 if self.error_ms <= 0 else 0) + MINUTE_MS
        doubts_ms = [wall_ms - node.face.trusted_time.now_ms() for node in self.site.cluster.up()]
        return error_ms < 0 < back_ms and any(-STEP_MS_MAX - MINUTE_MS <= doubt_ms <= left_ms_max for doubt_ms in doubts_ms)

    # Checks.

    async def work(self):
        for delay_s in (0, self.rng.choice((1_800, 4 * 3_600, 3 * 86_400))):
            due_ms = self.site.now_ms + delay_s * 1_000
            job_id = await self.site.create(delay_s=delay_s)
            if not self.error_ms:
                self.due_ms[job_id] = due_ms
        for job in await self.site.drain():
            now_ms, job_id = self.site.now_ms, job["job_id"]
            due_ms = parse_instant(job["scheduled_for"]) if job.get("scheduled_for") else self.due_ms.get(job_id, 0)
            assert self.error_ms > 0 or due_ms <= now_ms, f"a job started {due_ms - now_ms} ms early"
            if job.get("scheduled_for"):
                self.runs.append(Run(parse_instant(job["data_interval"]["from"]), due_ms, due_ms - now_ms))
                self.run_ids.append(job_id)
            # A clock that is behind dates a job too early, and a rewind deletes a run that started a day early.
            if self.error_ms >= 0 and not (job.get("scheduled_for") and self.runs[-1].early_ms >= DAY_MS - MINUTE_MS):
                self.finished_ms[job_id] = now_ms - MINUTE_MS
                if self.error_ms:
                    self.finished_ahead.add(job_id)
        runs = sorted((run for run in self.runs if run.early_ms < DAY_MS - MINUTE_MS), key=lambda run: run.to_ms)
        for earlier, later in combinations(runs, 2):
            assert earlier.to_ms < later.to_ms, f"an occurrence ran twice: {earlier}, {later}"
            assert earlier.from_ms == earlier.to_ms or later.from_ms >= earlier.to_ms, f"a period was covered twice: {earlier}, {later}"

    async def check_retention(self, retention_ms):
        await asyncio.sleep(0.5)
        jobs = (await self.site.call("GET", "/v1/jobs?status=SUCCEEDED&view=basic&limit=1000"))["jobs"]
        assert len(jobs) < 1_000
        for job_id in self.finished_ms.keys() - {job["job_id"] for job in jobs}:
            age_ms = self.site.now_ms - self.finished_ms.pop(job_id)
            assert age_ms >= retention_ms, f"a job was deleted at the age of {age_ms} ms"

    async def end(self):
        """Check that the schedule runs again once the clock is right."""
        await self.do(self.step_clock, 0)
        await self.do(self.confirm_clock)
        run_count = len(self.runs)
        await self.do(self.suspend, DAY_MS + HOUR_MS)
        assert len(self.runs) > run_count


def open_history_site(count, seed=0):
    return open_site(count, seed=seed, scheduler={"purge_interval_s": 0.4})


# With seeds 23 and 24, retention reaches a run that started early before its schedule does.
CASES = [
    pytest.param(count, seed, marks=() if seed < in_ci or seed in (23, 24) else pytest.mark.soak)
    for count, in_ci, in_all in ((1, 12, 100), (3, 1, 20))
    for seed in range(in_all)
]


@pytest.mark.parametrize(("count", "seed"), CASES)
async def test_a_random_history_starts_repeats_and_deletes_nothing_early(count, seed):
    async with open_history_site(count, seed) as site:
        history = History(site, random.Random(f"{count} {seed}"))
        await history.begin()
        for _ in range(STEP_COUNT):
            await history.do(*history.draw())
        await history.end()


NIGHT = [("reboot", 8 * HOUR_MS, -5 * HOUR_MS), ("step_clock", 0)]
SLIGHTLY_EARLY = [("suspend", HOUR_MS), ("step_clock", 45 * MINUTE_MS)]
STORIES = {
    "a slow hardware clock": [*NIGHT, ("reboot", 0, -5 * HOUR_MS), ("step_clock", 0)],
    "a slow hardware clock, hours later": [*NIGHT, ("suspend", 4 * HOUR_MS), ("reboot", 0, -5 * HOUR_MS), ("step_clock", 0)],
    "behind after two downtimes": [("reboot", 60 * HOUR_MS, 0), ("reboot", 20 * MINUTE_MS, 0), ("step_clock", -2 * DAY_MS)],
    "a leap after a downtime": [("reboot", 2 * HOUR_MS, 0), ("suspend", HOUR_MS), ("step_clock", 300 * DAY_MS), ("step_clock", 0)],
    "slightly early runs": [*SLIGHTLY_EARLY, ("step_clock", 0), *[("suspend", 20 * MINUTE_MS)] * 3],
    "discarded after the rewind": [*SLIGHTLY_EARLY, ("step_clock", 0), ("discard_runs",), ("set_period", 300), ("suspend", HOUR_MS)],
    "discarded before it": [*SLIGHTLY_EARLY, ("discard_runs",), ("step_clock", 0), ("set_period", 300), ("suspend", HOUR_MS)],
    "edited while behind": [("set_retention", 0), ("suspend", HOUR_MS), ("step_clock", -5 * HOUR_MS), ("set_period", 300)],
}


@pytest.mark.parametrize("name", STORIES)
async def test_a_known_history_starts_repeats_and_deletes_nothing_early(name):
    async with open_history_site(1) as site:
        history = History(site, random.Random(name))
        history.rng.choice = lambda options: options[1]  # every missed occurrence runs, and the delay is four hours
        await history.begin()
        for step, *arguments in STORIES[name]:
            await history.do(getattr(history, step), *arguments)
        await history.end()
