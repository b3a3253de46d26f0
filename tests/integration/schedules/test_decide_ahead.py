"""Occurrences that are decided ahead of their time: users see what they would see without that, apart from what the manual states."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from tests.harness.checks import all_rows, check_audit, check_rows, check_schedules
from tests.harness.cluster import open_test_cluster
from tests.harness.http import call, open_api
from tests.harness.node import START_MS, DirectNode, make_settings, open_test_node
from tests.harness.zones import ZoneFiles
from tests.support.backups import back_up, restored_node
from wheelsched.core.ids import occurrence_id
from wheelsched.core.instants import format_instant
from wheelsched.model import keys
from wheelsched.model.commands import WipeTenant
from wheelsched.model.rows import decode_state
from wheelsched.model.schedules import ScheduleRunPhase
from wheelsched.model.states import Status
from wheelsched.runtime.pacer import Share, pacing
from wheelsched.scheduler.schedules import early_occurrence_decisions

pytestmark = pytest.mark.slow

MINUTE_MS, HOUR_MS = 60_000, 3_600_000
# The second occurrence of an hourly schedule. Tests begin 20 seconds before it, when the first has run.
DUE_MS = START_MS // HOUR_MS * HOUR_MS + 2 * HOUR_MS
HOURLY: dict[str, Any] = {"cron": "0 * * * *", "zone": "Europe/Berlin", "queue": "q"}


class Story:
    """A node with one hourly schedule, shortly before `DUE_MS`."""

    def __init__(self, **options: Any) -> None:
        self.zones = ZoneFiles()
        self.node = DirectNode(seed=1, settings=make_settings({"cluster": {"group_count": 1}}), read_zones=self.zones.read)
        self.options = HOURLY | options

    async def __aenter__(self) -> Story:
        await self.node.open()
        self.schedule_id = (await self.put()).definition.schedule_id
        self.run_id, self.successor_id = (occurrence_id(self.schedule_id, at_ms) for at_ms in (DUE_MS, DUE_MS + HOUR_MS))
        await self.node.advance(to=DUE_MS - 20_000)
        await self.work()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.node.close()

    async def put(self, **changes: Any) -> Any:
        return await self.node.put_schedule(**self.options | changes)

    async def decide(self) -> int:
        """Decide ahead what can be, and return how many runs are now waiting for the watermark alone."""
        await self.node.node.dispatcher.ahead.run_once()
        return count_ahead(self.node)

    async def work(self) -> list[int]:
        """Run the jobs that are due, and return the times of their occurrences."""
        claimed = await self.node.claim("q", jobs_max=100)
        for job in claimed:
            await self.node.complete(job)
        return sorted(job.state.run.scheduled_for_ms for job in claimed if job.state.run is not None)

    async def schedule_shown(self) -> Any:
        records, _ = await self.node.node.schedules.page(self.node.tenant, after="", limit=9, recent=9)
        return [
            (each.preview.next_runs, each.last_run and each.last_run.state.job_id, each.course.skipped, each.recent_runs)
            for each in records
        ]

    async def forecast(self) -> Any:
        return await self.node.node.forecasts.minutes(self.node.tenant, from_ms=DUE_MS - HOUR_MS, to_ms=DUE_MS + 5 * HOUR_MS)

    async def shown(self) -> Any:
        """Check the rows and the leader's memory, and return the schedule, its jobs, the forecast and the counts."""
        await self.node.settle()
        check_rows(self.node.store, 1)
        check_schedules(self.node.store, 1)
        await check_audit(self.node)
        jobs = [(job.state.job_id, job.status, job.state.fire_at_ms, job.state.run) for job in await self.node.list_jobs("q")]
        usage = self.node.node.dispatcher.queues.ensure(self.node.tenant, "q").stored_bytes
        return await self.schedule_shown(), sorted(jobs), await self.forecast(), await self.node.depth("q"), usage


def count_ahead(node: DirectNode) -> int:
    states = [decode_state(row) for row in all_rows(node.store)[keys.STATE].values()]
    return sum(state.run is not None and state.run.phase == ScheduleRunPhase.FREE and state.fire_at_ms > node.now_ms for state in states)


@pytest.fixture(autouse=True)
def one_is_a_crowd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(early_occurrence_decisions, "CROWD_MIN", 1)


async def pause_and_resume(story: Story, *, until_ms: int) -> None:
    await story.node.pause_schedule()
    await story.node.advance(to=until_ms)
    await story.node.resume_schedule()


async def load_new_zones(story: Story) -> None:
    story.zones.upgrade()
    assert (await story.node.node.zones.reload_everywhere()).moved == 1


async def wipe_tenant(story: Story) -> None:
    await story.node.node.leaders.propose_led(0, WipeTenant(story.node.tenant))


async def edit_during_backfill(story: Story) -> None:
    """The edit is computed while the run is decided ahead, and applied after the backfill has undone that."""
    results = await story.node.together(story.node.backfill(from_ms=DUE_MS - 3 * HOUR_MS, to_ms=DUE_MS), story.put(payload=2))
    assert not [result for result in results if isinstance(result, BaseException)]


async def restart_and_pause(story: Story) -> None:
    await story.node.crash_and_restart()
    await story.node.pause_schedule()


async def edit_job_and_schedule(story: Story) -> None:
    await story.node.update(story.run_id, payload=b"1")
    await story.node.backfill(from_ms=DUE_MS - 3 * HOUR_MS, to_ms=DUE_MS)
    await story.node.crash_and_restart()


async def pause_when_due(story: Story) -> None:
    story.node.clock.advance(ms=20_000)
    await story.node.pause_schedule()


async def run_manually_afterwards(story: Story) -> None:
    await story.node.advance(s=21)
    await story.node.start_run(key="k")


CHANGES: dict[str, Callable[[Story], Awaitable[object]]] = {
    "wait": lambda story: story.node.advance(s=20),
    "pause": lambda story: story.node.pause_schedule(),
    "resume in time": lambda story: pause_and_resume(story, until_ms=DUE_MS - 1),
    "resume later": lambda story: pause_and_resume(story, until_ms=DUE_MS + 1),
    "pause when due": pause_when_due,
    "restart and pause": restart_and_pause,
    "new payload": lambda story: story.put(payload="new"),
    "new overlap": lambda story: story.put(overlap="forbid"),
    "new timing": lambda story: story.put(cron="30 * * * *"),
    "timing with the successor only": lambda story: story.put(cron=f"0 {(DUE_MS // HOUR_MS + 2) % 24} * * *"),
    "edit during backfill": edit_during_backfill,
    "delete": lambda story: story.node.drop_schedule(),
    "delete the tenant": wipe_tenant,
    "new zone data": load_new_zones,
    "cancel": lambda story: story.node.cancel(story.run_id),
    "run now": lambda story: story.node.run_now(story.run_id),
    "move": lambda story: story.node.update(story.run_id, delay_s=90),
    "move to now": lambda story: story.node.update(story.run_id, delay_s=0),
    "edit the job, backfill and restart": edit_job_and_schedule,
    "run manually afterwards": run_manually_afterwards,
}


@pytest.mark.parametrize("change", CHANGES)
async def test_a_change_within_the_lead_has_the_same_result_as_without_deciding_ahead(change: str) -> None:
    results = []
    for is_ahead in (False, True):
        async with Story() as story:
            assert not is_ahead or await story.decide() == 1
            await CHANGES[change](story)
            seen = [await story.shown()]
            for to_ms in (DUE_MS + 2_000, DUE_MS + 2 * HOUR_MS):
                await story.node.advance(to=to_ms)
                seen += [await story.work(), await story.shown()]
            results.append(seen)
    assert results[0] == results[1]


async def test_a_run_decided_ahead_is_shown_as_upcoming_and_does_not_start_early() -> None:
    async with Story() as story:
        before = await story.schedule_shown(), await story.forecast()
        assert await story.decide() == 1
        await story.put()  # an unchanged definition, as on each deployment
        await story.node.advance(to=DUE_MS - 1)
        assert count_ahead(story.node) == 1
        assert (await story.schedule_shown(), await story.forecast()) == before
        assert before[0][0][0][0] == DUE_MS
        jobs, _ = await story.node.runs()
        assert [job.status for job in jobs] == [Status.SUCCEEDED, Status.SCHEDULED, Status.SCHEDULED]
        assert "QUEUED" not in await story.node.depth("q") and await story.work() == []
        rows = all_rows(story.node.store)
        await story.node.advance(ms=1)
        assert {**all_rows(story.node.store), keys.META: None} == {**rows, keys.META: None}, "firing writes no job or schedule row"
        assert await story.work() == [DUE_MS]


@pytest.mark.parametrize("restart_ms", [DUE_MS - 5_000, DUE_MS])
async def test_a_run_decided_ahead_runs_once_after_a_crash(restart_ms: int) -> None:
    async with Story() as story:
        assert await story.decide() == 1
        await story.node.advance(to=restart_ms)
        await story.node.crash_and_restart()
        await story.decide()
        assert await story.work() == [DUE_MS] * (restart_ms == DUE_MS)
        await story.node.advance(to=DUE_MS + HOUR_MS)
        assert await story.work() == [DUE_MS] * (restart_ms < DUE_MS) + [DUE_MS + HOUR_MS]


async def test_an_outage_leaves_a_run_decided_ahead_late_and_not_missed() -> None:
    async with Story() as story:
        assert await story.decide() == 1
        await story.node.crash()
        story.node.clock.advance(ms=2 * HOUR_MS + MINUTE_MS)
        await story.node.open()
        assert await story.work() == [DUE_MS, DUE_MS + 2 * HOUR_MS]


async def test_nothing_is_decided_ahead_behind_the_watermark_after_the_clock_was_set_back() -> None:
    async with Story() as story:
        await story.node.pause_schedule()
        await story.node.advance(s=30)
        await story.node.create("other")
        await story.node.step_wall_clock(s=-30)
        await story.node.resume_schedule()
        assert (await story.node.schedule()).course.next_at_ms == DUE_MS
        assert await story.decide() == 0 and await story.work() == []


async def test_an_occurrence_is_not_decided_ahead_before_it_is_checked_against_new_zone_data() -> None:
    async with Story() as story:
        story.zones.upgrade()
        story.node.node.dispatcher.timetable.use(story.zones.read())
        assert await story.decide() == 0


async def test_running_the_successor_early_keeps_the_run_before_it_and_both_intervals() -> None:
    async with Story() as story:
        assert await story.decide() == 1
        await story.node.run_now(story.successor_id)
        await story.node.pause_schedule()
        assert await story.work() == [DUE_MS + HOUR_MS]
        await story.node.advance(s=20)
        assert await story.work() == [DUE_MS]
        _, jobs, *_ = await story.shown()
        assert sorted(run.scheduled_for_ms - run.from_ms for *_, run in jobs) == [HOUR_MS] * 3


@pytest.mark.parametrize(
    "options",
    [
        {"overlap": "forbid"},
        {"overlap": "replace"},
        {"overlap": "buffer_one"},
        {"missed": "skip"},
        {"starting_deadline_s": 600},
        {"start_deadline_s": 7_200},
        {"shadow": True},
        {"window_s": 1},
    ],
    ids=str,
)
async def test_an_occurrence_whose_outcome_depends_on_its_moment_is_not_decided_ahead(options: dict[str, Any]) -> None:
    async with Story(**options) as story:
        rows = all_rows(story.node.store)
        await story.decide()
        assert all_rows(story.node.store) == rows


async def test_only_a_crowded_second_is_decided_and_only_within_half_the_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(early_occurrence_decisions, "CROWD_MIN", 100)
    async with open_test_node() as node:
        due_ms = node.now_ms + 50_000
        for number in range(199):
            await node.put_schedule(f"s{number}", every_s=MINUTE_MS // 1_000, anchor_ms=due_ms + number // 100 * 2_000)
        counts = []
        for to_ms in (due_ms - 32_000, due_ms - 20_000):
            await node.advance(to=to_ms)
            await node.node.dispatcher.ahead.run_once()
            counts.append(count_ahead(node))
        assert counts == [0, 100]


async def test_the_test_node_decides_nothing_ahead_by_itself() -> None:
    async with Story() as story:
        for _ in range(19):
            await story.node.advance(s=1)
            await asyncio.sleep(0)
        assert count_ahead(story.node) == 0
        assert (await story.node.depth("q"))["SCHEDULED"] == (0, 1, 0)


async def test_a_restored_backup_runs_each_run_decided_ahead_once_unless_its_schedule_is_paused(tmp_path: Path) -> None:
    async with open_test_node() as node:
        due_ms = node.now_ms + 20_000
        for name in ("kept", "paused"):
            await node.put_schedule(name, queue="q", every_s=3_600, anchor_ms=due_ms)
        await node.node.dispatcher.ahead.run_once()
        assert count_ahead(node) == 2
        await back_up(node, tmp_path / "backup")
    async with restored_node(tmp_path / "backup", now_ms=due_ms - 1) as node:
        await node.pause_schedule("paused")
        assert await node.claim("q") == []
        await node.advance(to=due_ms + HOUR_MS)
        runs = [job.state.run for job in await node.claim("q", jobs_max=9)]
        assert [(run.schedule, run.scheduled_for_ms) for run in runs if run] == [("kept", due_ms), ("kept", due_ms + HOUR_MS)]


@pytest.mark.virtual_time
async def test_a_cluster_decides_ahead_by_itself_and_runs_each_occurrence_once_after_losing_a_leader() -> None:
    async with open_test_cluster(scheduler={"occurrence_lead_s": 8}) as cluster, asyncio.timeout(120):
        clock = cluster.face(1).clock
        due_ms = clock.wall_ms() + 10_000
        names = [f"s{number:02}" for number in range(20)]
        body = {"every_s": 3_600, "anchor_at": format_instant(due_ms), "job_template": {"queue": "q"}}
        for name in names:
            await cluster.call(1, "PUT", f"/v1/schedules/{name}", body)
        while len((await cluster.call(1, "GET", "/v1/jobs?queue=q&limit=100"))["jobs"]) < 2 * len(names):  # noqa: ASYNC110  # it is polled
            await asyncio.sleep(0.1)
        lost = cluster.leader("default", names[0]).leaders.own_id
        survivor = cluster.others(lost)[0]
        cluster.isolate(lost)
        await asyncio.sleep(3)  # of virtual time
        cluster.heal()
        await cluster.wait_led()
        await cluster.call(survivor, "POST", f"/v1/schedules/{names[0]}:pause")
        assert clock.wall_ms() < due_ms
        ran = []
        while clock.wall_ms() < due_ms + 3_000:
            claimed = await cluster.call(survivor, "POST", "/v1/queues/q:claim", {"max": 100, "wait_s": 1, "lease_s": 600})
            assert not claimed["jobs"] or clock.wall_ms() >= due_ms
            ran += [job["schedule"] for job in claimed["jobs"]]
        assert sorted(ran) == names[1:]


@pytest.mark.virtual_time
async def test_deciding_ahead_continues_during_a_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(early_occurrence_decisions, "SLICE", 1)
    async with open_test_cluster(1) as cluster:
        due_ms = cluster.face(1).clock.wall_ms() + 5_000
        body = {"every_s": 3_600, "anchor_at": format_instant(due_ms), "job_template": {"queue": "q"}}
        await cluster.call(1, "POST", "/v1/schedules:batch", {"schedules": [{"name": f"s{number}", **body} for number in range(10)]})
        with pacing(lambda: Share.BESIDE_BURST, asyncio.get_running_loop().time):
            await asyncio.sleep(4.7)  # of virtual time
        assert len((await cluster.call(1, "GET", "/v1/jobs?queue=q&limit=100"))["jobs"]) == 20


@pytest.mark.parametrize("limit", [1, 1_000])
@pytest.mark.parametrize("action", ["cancel", "run"])
async def test_a_bulk_action_takes_only_the_run_that_was_decided_ahead(action: str, limit: int) -> None:
    results = []
    for is_ahead in (False, True):
        async with Story() as story:
            assert not is_ahead or await story.decide() == 1
            open_api(story.node.node)
            path, body = f"/v1/jobs:{action}", {"filter": {"queue": "q", "upcoming_runs": True}, "limit": limit}
            assert (await call(story.node.node, "POST", path, body | {"dry_run": True}))["matched"] == 1
            pages = [await call(story.node.node, "POST", path, body)]
            while cursor := pages[-1]["next_cursor"]:
                pages.append(await call(story.node.node, "POST", path, body | {"cursor": cursor}))
            assert sum(page["changed"] for page in pages) == 1
            results.append(await story.shown())
    assert results[0] == results[1]
