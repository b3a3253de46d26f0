"""Due schedules must not fill a saturated node's log in front of other jobs."""

import asyncio

import pytest

from tests.harness.calling import OK, open_calling
from tests.harness.http import call, open_api
from wheelsched.core.instants import format_instant
from wheelsched.scheduler.schedules.occurrences import SLICE


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("is_saturated", [False, True])
async def test_a_saturated_node_proposes_one_slice_of_occurrences_at_a_time(monkeypatch, is_saturated):
    async with open_calling(lambda host, job, now: OK) as calling:
        node, due_ms = calling.node, (calling.node.clock.wall_ms() // 1_000 + 5) * 1_000
        open_api(node)
        schedule = {"every_s": 3_600, "anchor_at": format_instant(due_ms), "overlap": "forbid", "job_template": {"queue": "q"}}
        await call(node, "POST", "/v1/schedules:batch", {"schedules": [{"name": f"s{number}", **schedule} for number in range(160)]})
        with monkeypatch.context() as patch:
            patch.setattr(node.replicas, "is_saturated", lambda: is_saturated)
            patch.setattr(node.replicas, "_cut_entries", lambda: None)  # nothing commits
            await asyncio.sleep((due_ms - node.clock.wall_ms()) / 1000 + 0.2)
            assert node.replicas.inbox_count > 0
            assert (node.replicas.inbox_count <= SLICE) == is_saturated
        await call(node, "POST", "/v1/jobs", {"queue": "other"})
        await asyncio.sleep(2)
        assert len((await call(node, "GET", "/v1/jobs?queue=q&status=QUEUED&limit=200"))["jobs"]) == 160
