"""Jobs without keys that are made together share an entry of the log, unless something counts on their being spread."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.core.ids import group_of, parse_job_id
from wheelsched.core.limits import ENTRY_COMMANDS_MAX
from wheelsched.node import Node

pytestmark = pytest.mark.virtual_time


@pytest.fixture(autouse=True)
def jobs_in_all_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """In the place of that of `conftest.py`."""
    in_memory(monkeypatch)


async def groups_of_batch(node: Node, count: int) -> list[int]:
    results = (await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail"}] * count}))["results"]
    job_ids = dict.fromkeys(parse_job_id(result["job"]["job_id"]) for result in results)
    assert len(job_ids) == count
    return [group_of(job_id, node.group_count) for job_id in job_ids]


async def test_those_of_one_turn_share_a_group_and_groups_take_turns() -> None:
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        assert len({group for (group,) in await asyncio.gather(*(groups_of_batch(node, 1) for _ in range(20)))}) == 1
        *full, last = await groups_of_batch(node, ENTRY_COMMANDS_MAX + 1)
        assert len(set(full)) == 1 and last not in full
        one_by_one = Counter([(await groups_of_batch(node, 1))[0] for _ in range(10 * node.group_count)])
        assert all(8 <= one_by_one[group] <= 12 for group in range(node.group_count))


@pytest.mark.parametrize(("names", "limits"), [(["n1"], {"max_due_per_minute": 20_000}), (["n1", "n2", "n3"], {})])
async def test_a_limit_for_each_minute_and_other_nodes_have_them_spread(names: list[str], limits: dict[str, int]) -> None:
    async with cluster_of(*names) as cluster:
        node = cluster.nodes["n1"]
        await call(node, "PUT", "/v1/tenants/default", limits)
        assert len(set(await groups_of_batch(node, 100))) > 1
