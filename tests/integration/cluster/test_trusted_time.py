"""A cluster under wrong clocks: what its nodes delete, and how a node learns the trusted time from the others."""

import asyncio

import pytest

from tests.harness.cluster import open_test_cluster
from wheelsched.core.errors import NotFound, Unauthenticated
from wheelsched.core.instants import format_instant
from wheelsched.model.keys import RAFT_META
from wheelsched.node.time_keeping import TRUSTED_TIME_KEY

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
YEAR_MS = 365 * DAY_MS


async def reboot(cluster, error_ms, *, forgets=()):
    """Restart all nodes with clocks that are wrong by `error_ms`. Those in `forgets` lose their own record, as in a restore."""
    for node in cluster.up():
        await node.stop()
    for number, node in cluster.nodes.items():
        node.machine_clock.stepped_ms = error_ms
        if number in forgets:
            node.store.write({RAFT_META: {TRUSTED_TIME_KEY: None}})
        await node.start()
    await cluster.wait_led()


async def cancelled_job(cluster, **headers):
    job_id = (await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"}, **headers))["job_id"]
    await cluster.call(1, "DELETE", f"/v1/jobs/{job_id}")
    return job_id


@pytest.mark.parametrize(("size", "forgets"), [(1, ()), (1, (1,)), (3, (2, 3))])
async def test_a_restart_under_a_clock_that_is_ahead_deletes_nothing_whoever_leads(size, forgets):
    async with open_test_cluster(size, scheduler={"purge_interval_s": 0.2}) as cluster:
        await cluster.wait_for_format()
        job_id = await cancelled_job(cluster)
        await reboot(cluster, YEAR_MS)
        await cancelled_job(cluster)
        await reboot(cluster, YEAR_MS, forgets=forgets)
        if size > 1:
            await cluster.nodes[1].stop()
            await cluster.wait_led()
        await asyncio.sleep(2)
        assert (await cluster.call(size, "GET", f"/v1/jobs/{job_id}"))["status"] == "CANCELLED"
        assert all(node.face_now.trusted_time.leap() is not None for node in cluster.up())


async def test_a_purge_under_a_clock_that_is_ahead_keeps_the_keys_among_the_expired_jobs():
    async with open_test_cluster(1, cluster={"group_count": 4}, scheduler={"purge_interval_s": 0.2}) as cluster:
        keyed = await cancelled_job(cluster, **{"Idempotency-Key": "order"})
        plain = [await cancelled_job(cluster) for _ in range(24)]
        await reboot(cluster, YEAR_MS)
        await cluster.call(1, "PUT", "/v1/queues/q", {"retention_s": 0})
        await asyncio.sleep(2)
        with pytest.raises(NotFound):
            await cluster.call(1, "GET", f"/v1/jobs/{plain[-1]}")
        assert (await cluster.call(1, "GET", f"/v1/jobs/{keyed}"))["status"] == "CANCELLED"


async def test_a_member_that_was_down_for_long_takes_over_the_trusted_time_of_the_others():
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        await cluster.nodes[3].stop()
        for step in range(1, 5):  # steps of up to ten minutes are followed, so these stand for 36 minutes of running
            for node in cluster.nodes.values():
                node.machine_clock.stepped_ms = step * 540_000
            await asyncio.sleep(3)
        await cluster.call(1, "PUT", "/v1/queues/q", {})
        await cluster.nodes[3].start()
        trusted_time = cluster.face(3).trusted_time
        assert trusted_time.doubt_ms() > 2_000_000
        await asyncio.sleep(3)
        assert (trusted_time.doubt_ms(), trusted_time.leap()) == (0, None)


async def test_a_clock_that_is_behind_does_not_revive_a_token(tmp_path):
    (file := tmp_path / "admin").write_text("a" * 40)
    async with open_test_cluster(1, auth={"mode": "token", "admin_token_file": str(file)}) as cluster:
        body = {"name": "t", "scopes": ["read"], "expires_at": format_instant(cluster.face(1).clock.wall_ms() + 1_000)}
        token = (await cluster.call(1, "POST", "/v1/tokens", body, Authorization=f"Bearer {'a' * 40}"))["token"]
        await cluster.face(1).access.log_in(token)
        await asyncio.sleep(2)
        await reboot(cluster, -HOUR_MS)
        with pytest.raises(Unauthenticated):
            await cluster.face(1).access.log_in(token)
