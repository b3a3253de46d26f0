"""Inputs that would do something other than what they say are rejected or corrected."""

from datetime import UTC, datetime

import pytest

from tests.harness.crontab_machines import CrontabMachine
from tests.integration.schedules.test_sdk import served
from wheelsched.cli.schedules.command import preview_here
from wheelsched.core.errors import InvalidRequest, InvalidSchedule
from wheelsched.cron import ZoneData, parse
from wheelsched.cron.long_steps import long_step_faults, without_long_steps
from wheelsched.cron.timing import ScheduleTiming

pytestmark = pytest.mark.slow

MARCH = datetime(2026, 3, 2, 3, tzinfo=UTC)


@pytest.mark.parametrize("times", [{"cron": "5 9 * * *"}, {"every_s": 60}])
async def test_only_a_patch_removes_the_times_of_a_schedule(times):
    async with served() as (_, client):
        await client.schedules.put("s", "q", **times)
        with pytest.raises(InvalidRequest, match="with PATCH"):
            await client.schedules.put("s", "q", 1)
        assert (await client.schedules.get("s")).next_runs
        await client.schedules.set("s", **dict.fromkeys(times))
        assert not (await client.schedules.put("s", "q", 1)).next_runs


async def test_a_new_interval_counts_from_its_start_and_a_stored_one_keeps_its_times():
    async with served() as (_, client):
        assert (await client.schedules.put("new", "q", every_s=86_400, start_at=MARCH)).next_runs[0] == MARCH
        await client.schedules.put("old", "q", every_s=86_400)
        assert (await client.schedules.put("old", "q", every_s=86_400, start_at=MARCH)).next_runs[0] == MARCH.replace(hour=10)
    found = preview_here({"every_s": 86_400, "start_at": "2099-01-01T03:00:00Z"}, name=None, after=None, count=1)
    assert found["next_runs"] == ["2099-01-01T03:00:00Z"]


async def test_a_step_longer_than_its_field_is_rejected_unless_it_is_stored(monkeypatch):
    async with served() as (_, client):
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr("wheelsched.api.handlers.schedules.check_steps", lambda *_: None)
            await client.schedules.put("old", "q", cron="*/90 * * * *")
        await client.schedules.put("old", "q", 1, cron="*/90 * * * *")
        assert (await client.schedules.set("old", timeout_s=5)).next_runs
        for store, name in ((client.schedules.put, "old"), (client.schedules.put, "new"), (client.schedules.create, "new")):
            with pytest.raises(InvalidSchedule, match="use every_s"):
                await store(name, "q", cron="*/120 * * * *")
        with pytest.raises(InvalidSchedule, match="use every_s"):
            await client.schedules.set("old", cron="0 */30 * * *")


@pytest.mark.linux
@pytest.mark.blocking_allowed
async def test_a_crontab_with_such_a_step_runs_as_under_cron(tmp_path):
    async with served() as (node, client):
        await CrontabMachine(node, tmp_path / "machine", None).start("*/90 * * * * echo a\n")
        assert [schedule.cron for schedule in await client.schedules.list()] == ["*/60 * * * *"]


@pytest.mark.parametrize("cron", ["*/90 2 * * *", "5-59/90 */30 * * *", "0 0 */40 * 1", "0 0 1 */13 */8", "0 0 3 * 1-7/8"])
def test_a_shortened_step_runs_at_the_same_times(cron):
    zone, short = ZoneData.of_package().zone("Europe/Berlin"), without_long_steps(cron)
    assert not list(long_step_faults(parse(short)))
    before, after = (ScheduleTiming.of_cron(parse(text), zone, -1, -1).upcoming(1_767_225_600_000, 400) for text in (cron, short))
    assert before == after


async def test_a_flow_with_a_key_is_rejected_in_an_ordered_queue():
    async with served() as (_, client):
        await client.queues.set("q", ordered_keys=True)
        with pytest.raises(InvalidRequest, match="flows cannot be ordered"):
            await client.jobs.create("q", tasks={"a": {}}, job_key="k")
        await client.jobs.create("q", tasks={"a": {}})


@pytest.mark.parametrize("method", ["GET", "DELETE"])
async def test_a_payload_is_rejected_if_the_method_has_no_body(method):
    target = {"type": "http", "url": "https://example.org/users", "method": method}
    async with served() as (_, client):
        job = await client.jobs.create("q", target=target, delay_s=60)
        await client.schedules.put("s", "q", target=target)
        for request in (
            lambda: client.jobs.create("q", [1], target=target, delay_s=60),
            lambda: client.jobs.create("q", tasks={"a": {"payload": 1, "target": target}}),
            lambda: client.jobs.set(job.job_id, payload=[1]),
            lambda: client.schedules.put("s", "q", [1], target=target),
            lambda: client.schedules.run("s", payload=[1]),
        ):
            with pytest.raises(InvalidRequest, match=f"a {method} callback has no body"):
                await request()


async def test_the_longest_backoff_is_never_below_the_first():
    hour = {"initial_backoff_s": 3600}
    async with served() as (_, client):
        await client.queues.set("slow", retry=hour)
        plain = await client.jobs.create("q", delay_s=60)
        patient = await client.jobs.create("q", delay_s=60, retry={"max_backoff_s": 7200})
        jobs = [await client.jobs.create("q", retry=hour), await client.jobs.create("slow")]
        jobs += [await client.jobs.set(job.job_id, retry=hour) for job in (plain, patient)]
        assert [job.retry["max_backoff_s"] for job in jobs] == [3600, 3600, 3600, 7200]
        with pytest.raises(InvalidRequest, match="raise or omit it"):
            await client.jobs.create("q", retry=hour | {"max_backoff_s": 600})
        await client.schedules.put("s", "q", retry={"max_backoff_s": 5})
        await client.schedules.set("s", timeout_s=5)
