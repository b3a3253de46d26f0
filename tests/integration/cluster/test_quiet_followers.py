"""Messages that a cluster saves: empty appends that only announce a commit, and searches for jobs by a worker that will long-poll next."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tests.harness.cluster import TestCluster, open_test_cluster
from wheelsched.model.keys import META_GROUP
from wheelsched.raft import AnyMessage, Append
from wheelsched.scheduler.remote.offers import DEMAND

pytestmark = pytest.mark.virtual_time


async def create_in(cluster: TestCluster, group: int, tail: str, **fields: Any) -> None:
    leader = cluster.leader_of(group)
    assert leader is not None
    key = f"wheelsched-retry:{group * 256:016x} {tail}"
    await cluster.call(leader, "POST", "/v1/jobs", {"queue": "q", **fields}, Idempotency_Key=key)


@pytest.mark.slow
async def test_only_the_meta_group_announces_commits_and_all_followers_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        await asyncio.sleep(1)
        messages: list[AnyMessage] = []
        monkeypatch.setattr(cluster, "on_message", messages.append)
        await create_in(cluster, 0, "a")
        await cluster.call(1, "PUT", "/v1/queues/q", {"retention_s": 60})
        await asyncio.sleep(0.1)
        appends = [message for message in messages if isinstance(message, Append)]
        assert [len(append.entries) for append in appends if append.group == 0] == [1, 1]
        assert any(append.group == META_GROUP and not append.entries for append in appends)
        assert len({cluster.face(node).replicas.applied_index(0) for node in cluster.nodes}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("at_leader", [True, False])
@pytest.mark.parametrize(("outcome", "asks"), [("succeeded", False), ("fatal_failure", True)])
async def test_a_claim_that_reports_a_success_does_not_ask_nodes_that_just_had_no_jobs(
    outcome: str, asks: bool, at_leader: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_test_cluster() as cluster:
        here = cluster.leader_of(0)
        assert here is not None
        here = here if at_leader else here % 3 + 1
        await create_in(cluster, 0, "a")
        (job,) = (await cluster.call(here, "POST", "/v1/queues/q:claim", {"max": 2}))["jobs"]
        assert (await cluster.call(here, "POST", "/v1/queues/q:claim", {}))["jobs"] == []
        await asyncio.sleep(0.01)
        claims, methods = cluster.face(here).remote_claims.demand, []
        request = claims._request
        monkeypatch.setattr(claims, "_request", lambda node, method, *rest: methods.append(method) or request(node, method, *rest))
        body = {"completions": [{"token": job["lease_token"], "outcome": outcome}]}
        assert (await cluster.call(here, "POST", "/v1/queues/q:claim", body))["jobs"] == []
        assert (DEMAND.name in methods) == asks
