"""Parents and children through a backup, a restore and a failover."""

from __future__ import annotations

import asyncio

import pytest

from tests.harness.cluster import open_test_cluster
from tests.integration.fan_out.conftest import FanOutApi
from tests.support.backups import back_up, restored_node
from wheelsched.core import limits
from wheelsched.core.ids import group_of, parse_job_id
from wheelsched.scheduler.upkeep.child_cancellation import ChildCancellationLoop
from wheelsched.services.backup.verify import verify

pytestmark = pytest.mark.slow


async def no_step(self, **_):
    return False


@pytest.mark.blocking_allowed
@pytest.mark.parametrize("group_count", [2, 8])
async def test_open_closed_and_cancelled_parents_continue_after_a_restore(api, tmp_path, monkeypatch, group_count):
    with monkeypatch.context() as patch:
        patch.setattr(limits, "CHILDREN_CANCELLED_AT_ONCE", 1)
        patch.setattr(ChildCancellationLoop, "run_once", no_step)
        opened, closed, cancelled = await api.parent(), await api.parent(), await api.parent()
        await api.children(closed, 2)
        await api.children(cancelled, 3, "doomed")
        await api.close(closed)
        await api.run("children", result="before")
        assert (await api.cancel(cancelled))["children"]["unfinished"] == 2
        await back_up(api.node, tmp_path)
    (folder,) = {path.parent for path in tmp_path.rglob("manifest.json")}
    assert verify(folder)[1] == []
    async with restored_node(folder, settings={"cluster": {"group_count": group_count}}) as node:
        restored = FanOutApi(node)
        assert await restored.counts(cancelled) == {"total": 3, "cancelled": 3}
        await restored.run("children", result="after")
        assert (await restored.run("parents"))["children"]["succeeded"] == 2
        assert [child["result"] for child in await restored.listed(closed)] == ["before", "after"]
        await restored.child(opened)
        await node.advance(s=3_600)
        assert await restored.status(opened) == "DEAD"
        await restored.check()


@pytest.mark.virtual_time
async def test_a_new_leader_finishes_a_cancellation_and_keeps_the_close_deadline(monkeypatch):
    async with open_test_cluster(3) as cluster:
        await cluster.wait_for_format()
        parent = {"queue": "parents", "wait_for_children": True, "close_within_s": 60}
        opened = (await cluster.call(1, "POST", "/v1/jobs", parent))["job_id"]
        cancelled = (await cluster.call(2, "POST", "/v1/jobs", parent | {"parent": opened}))["job_id"]
        await cluster.call(3, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "children", "parent": cancelled}] * 250})
        leader = cluster.leader_of(group_of(parse_job_id(opened), cluster.face(1).group_count))
        other = cluster.others(leader)[0]
        with monkeypatch.context() as patch:
            patch.setattr(ChildCancellationLoop, "run_once", no_step)
            assert (await cluster.call(other, "DELETE", f"/v1/jobs/{cancelled}"))["children"]["unfinished"] == 150
            await cluster.nodes[leader].crash()
        await asyncio.sleep(10)
        assert (await cluster.call(other, "GET", f"/v1/jobs/{cancelled}"))["children"]["cancelled"] == 250
        assert (await cluster.call(other, "GET", f"/v1/jobs/{opened}"))["status"] == "SCHEDULED"
        await asyncio.sleep(51)
        assert (await cluster.call(other, "GET", f"/v1/jobs/{opened}"))["status"] == "DEAD"
