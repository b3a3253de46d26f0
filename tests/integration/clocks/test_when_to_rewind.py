"""A group is rewound only past a recorded leap, or if an operator confirms it."""

import asyncio
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from tests.harness.format_7 import serving_format_7
from tests.harness.wrong_clocks import DAY_MS, HOUR_MS, MINUTE_MS, YEAR_MS, open_site
from wheelsched.model.keys import RAFT_META
from wheelsched.node.time_keeping import TRUSTED_TIME_KEY

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]
WEEKEND_MS = 62 * HOUR_MS
SIZES = pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.soak)])


async def tick(site):
    await site.call("PUT", "/v1/queues/q", {"retention_s": 0})
    await site.call("PUT", "/v1/schedules/tick", {"every_s": 1, "job_template": {"queue": "q"}})
    await asyncio.sleep(2)


def warns(site):
    return any(node.face.describe_data_ahead() for node in site.cluster.up())


def rewind_counts(site):
    return {state.rewind_count for state in site.states()}


async def assert_that_it_ticks(site):
    await site.drain()
    (run, *_) = await site.claim(wait_s=3)
    assert -2 < site.seconds_until(run["scheduled_for"]) <= 0
    assert not warns(site)


@pytest.fixture
def format_7():
    """Serve format 7 until this stack is closed."""
    with ExitStack() as stack:
        stack.enter_context(serving_format_7())
        yield stack


async def upgrade(site, format_7):
    """Restart as the first release that has format 8 and a trusted time."""
    for node in site.cluster.up():
        await node.stop()
        node.store.write({RAFT_META: {TRUSTED_TIME_KEY: None}})
    format_7.close()
    site.cluster.settings = replace(site.cluster.settings, cluster=replace(site.cluster.settings.cluster, format_max=0))


@SIZES
@pytest.mark.parametrize("history", ["running", "weekend", "upgrade", "rewind"])
@pytest.mark.parametrize("behind_ms", [3 * MINUTE_MS, HOUR_MS], ids=["minutes", "hour"])
async def test_a_clock_that_is_behind_rewinds_nothing_and_repeats_no_run(count, history, behind_ms, format_7):
    if history != "upgrade":
        format_7.close()
    async with open_site(count, cluster={"group_count": 4, "format_max": 7 if history == "upgrade" else 0}) as site:
        await tick(site)
        if history == "weekend":
            await site.restart(down_ms=WEEKEND_MS)
            await asyncio.sleep(2)
        elif history == "rewind":
            await site.set_clocks(YEAR_MS)
            await site.correct_clocks()
        runs, counts = await site.drain(), rewind_counts(site)
        if history == "upgrade":
            await upgrade(site, format_7)
            await site.restart(error_ms=-behind_ms)
        await site.set_clocks(-behind_ms)
        await asyncio.sleep(2)
        assert rewind_counts(site) == counts and warns(site)
        runs += await site.drain()
        await site.set_clocks(0)
        runs += await site.drain()
        assert len({run["job_id"] for run in runs}) == len(runs) and rewind_counts(site) == counts
        await assert_that_it_ticks(site)


@SIZES
async def test_a_restart_a_downtime_a_sleep_and_a_correction_cause_no_rewind_and_no_warning(count):
    async with open_site(count) as site:
        await tick(site)
        for down_ms, error_ms in ((0, 0), (WEEKEND_MS, 0), (0, 20_000), (0, 0)):
            await site.restart(down_ms=down_ms, error_ms=error_ms)
            await site.set_clocks(error_ms)
            assert not warns(site)
        site.skipped_ms += 8 * HOUR_MS  # a sleep during which the monotonic clock stood still
        for error_ms in (2_000, -2_000, 0):
            await site.set_clocks(error_ms)
            assert not warns(site)
        assert rewind_counts(site) == {0}


async def test_a_leader_that_was_down_during_the_leap_learns_of_it_from_the_others():
    async with open_site(3) as site:
        cluster = site.cluster
        await tick(site)
        await cluster.nodes[3].stop()
        await site.set_clocks(YEAR_MS)
        for node in cluster.up():
            node.face.rewinds._is_clock_confirmed = lambda: False  # so that only the third node can begin
        await site.set_clocks(0)
        await cluster.nodes[3].start()
        await asyncio.sleep(2)
        group = cluster.face(3).dispatcher.group_of_schedule("default", "tick")
        if (leader := cluster.leader_of(group)) != 3:
            cluster.face(leader).replicas.transfer(group, 3)
        await site.wait(lambda: cluster.face(1).replicas.group_state(group).rewind_count == 1)


async def test_a_minority_whose_clock_goes_back_rewinds_nothing():
    async with open_site(3) as site:
        await tick(site)
        await site.set_clocks(YEAR_MS)
        site.cluster.leader("default", "tick").clock._clock.stepped_ms = 0
        for _ in range(20):
            await site.create()
        await asyncio.sleep(4)
        assert rewind_counts(site) == {0}


@pytest.mark.parametrize("count", [1, 3])
async def test_data_that_was_ahead_before_the_upgrade_waits_for_one_command(count, format_7):
    async with open_site(count, cluster={"group_count": 4, "format_max": 7}) as site:
        await tick(site)
        later = await site.create("later", delay_s=3_600)
        await site.set_clocks(YEAR_MS)
        at_once = await site.create("later")
        await site.set_clocks(0)
        await upgrade(site, format_7)
        await site.restart()
        await site.cluster.wait_for_format()
        afterwards = await site.create("later", delay_s=366 * 86_400 - 60)
        await asyncio.sleep(2)
        assert (await site.call("POST", "/v1/cluster:rewind", {"dry_run": True}))["groups"]
        assert rewind_counts(site) == {0} and warns(site)

        done = await site.call("POST", "/v1/cluster:rewind")
        await site.wait_rewound()
        assert site.seconds_until(done["data_at"]) == pytest.approx(YEAR_MS / 1_000, abs=60)
        assert [job["job_id"] for job in await site.drain("later")] == [at_once]
        for job_id, seconds in ((later, 3_600), (afterwards, 366 * 86_400 - 60)):
            assert site.seconds_until((await site.job(job_id))["fire_at"]) == pytest.approx(seconds, abs=60)
        await assert_that_it_ticks(site)
        assert (await site.call("POST", "/v1/cluster:rewind"))["groups"] == 0
        assert [entry["action"] for entry in (await site.call("GET", "/v1/audit"))["entries"]].count("cluster_rewind") == 1


async def test_a_boot_a_day_ahead_after_a_weekend_is_doubtful_until_it_is_confirmed():
    async with open_site() as site:
        await tick(site)
        await site.restart(down_ms=WEEKEND_MS, error_ms=DAY_MS)
        await asyncio.sleep(2)
        await site.set_clocks(0)
        assert rewind_counts(site) == {0} and warns(site)
        await site.call("POST", "/v1/cluster:rewind")
        await site.wait_rewound()
        await assert_that_it_ticks(site)
