"""The forecast: what will be due in each minute to come, from waiting jobs and from schedules."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

import pytest

from tests.harness.node import open_test_node
from wheelsched.client import AsyncClient

START_MS = int(datetime(2026, 3, 1, 8, 0, tzinfo=UTC).timestamp() * 1000)


async def test_waiting_jobs_and_runs_of_schedules_are_counted_by_minute_and_queue() -> None:
    async with open_test_node(start_ms=START_MS, serve=True) as node, AsyncClient(node.url) as client:
        for _ in range(3):
            await node.create("mail", delay_s=90)
        await client.schedules.put("every-five", "reports", cron="*/5 * * * *")
        await client.schedules.put("each-second", "beats", every_s=1)
        found = await client.forecast(from_at=datetime(2026, 3, 1, 8, 0, tzinfo=UTC), to_at=datetime(2026, 3, 1, 9, 0, tzinfo=UTC))
        minutes = {minute.at.minute: {queue.queue: queue.jobs for queue in minute.queues} for minute in found.minutes}
        assert minutes[0] == {"beats": 59}
        assert minutes[1] == {"beats": 60, "mail": 3}
        assert minutes[5] == {"beats": 60, "reports": 1}
        assert sum(minute.jobs for minute in found.minutes) == 3_599 + 3 + 11
        minute = (await client.forecast(top=1)).minutes[1]
        assert (minute.jobs, [queue.queue for queue in minute.queues], minute.other_jobs) == (63, ["beats"], 3)
        await node.create("mail", delay_s=90)
        assert (await client.forecast(top=1)).minutes[1] == minute, "it is counted once a minute"


@pytest.mark.slow
async def test_the_forecast_is_what_then_comes_due() -> None:
    async with open_test_node(start_ms=START_MS, serve=True) as node, AsyncClient(node.url) as client:
        for number in range(20):
            await client.schedules.put(f"s{number}", "q", cron=f"{number % 7} 9-11 * * *", time_zone="Europe/Berlin")
        found = await client.forecast()
        await node.advance(s=86_399)
        view = await client.queues.get("q")
        due = sum(view.depth["QUEUED"].values())
        assert due == sum(minute.jobs for minute in found.minutes) == 57


@pytest.mark.slow
@pytest.mark.parametrize(("days", "schedules"), [(1, 20), (7, 3)])
async def test_a_forecast_lets_others_have_their_turn(days: int, schedules: int) -> None:
    """Of schedules of every minute a day is listed and a week counted; one has a single busy hour. Another tenant has none of them."""
    async with open_test_node(start_ms=START_MS) as node:
        for number in range(schedules):
            await node.put_schedule(f"s{number}", cron="* * * * *", zone="Europe/Berlin")
        await node.put_schedule("hour", every_s=1, end_ms=START_MS + 3_600_000)

        async def turns_of(tenant: str) -> tuple[int, int]:
            """(turns of others meanwhile, jobs)"""
            turns = 0
            asked = node.node.forecasts.minutes(tenant, from_ms=START_MS, to_ms=START_MS + days * 86_400_000)
            forecast = asyncio.ensure_future(asked)
            while not forecast.done():
                await asyncio.sleep(0)
                turns += 1
            return turns, sum(jobs for minute in forecast.result() for _, jobs in minute.queues)

        turns, jobs = await turns_of("default")
        assert jobs == schedules * days * 1_440 - schedules + 3_599
        assert turns > schedules * days * 14
        turns, jobs = await turns_of("somebody")
        assert jobs == 0 and turns < 200


@pytest.mark.slow
async def test_a_crowd_is_told_to_who_joins_it() -> None:
    few_groups = {"cluster": {"group_count": 1}}
    async with open_test_node(start_ms=START_MS, serve=True, settings=few_groups) as node, AsyncClient(node.url) as client:
        for part in range(3):
            await node.create_many([{"queue": "q", "run_at_ms": START_MS + 3_600_000 + part * 5_000 + number} for number in range(3_500)])
        calm = await client.schedules.put("calm", "q", cron="30 9 * * *")
        crowded = await client.schedules.put("crowded", "q", cron="0 9 * * *")
        assert not any("jobs are due" in warning for warning in calm.warnings)
        assert any("jobs are due" in warning for warning in crowded.warnings)
