"""A claim has the time zone of a run's schedule, whichever node leads that schedule."""

import asyncio

import pytest

from tests.harness.cluster import open_test_cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def test_every_node_hands_out_runs_with_their_zones():
    times = {f"tokyo-{number}": {"cron": "0 8 1 7 *", "time_zone": "Asia/Tokyo"} for number in range(8)}
    times |= {"interval": {"every_s": 86_400}, "deleted": {"cron": "0 8 1 7 *", "time_zone": "Asia/Tokyo"}}
    async with open_test_cluster() as cluster:
        for name, timetable in times.items():
            await cluster.call(1, "PUT", f"/v1/schedules/{name}", timetable | {"job_template": {"queue": "q"}})
            await cluster.call(1, "POST", f"/v1/schedules/{name}/runs", {})
        await cluster.call(1, "DELETE", "/v1/schedules/deleted")
        assert {cluster.leader("default", name) for name in times} != {cluster.face(1)}
        zones = {}
        async with asyncio.timeout(60):
            while len(zones) < len(times):
                claimed = await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 1, "max": 10})
                zones |= {job["schedule"]: job.get("time_zone") for job in claimed["jobs"]}
    assert zones == {name: "Asia/Tokyo" if name.startswith("tokyo") else None for name in times}
