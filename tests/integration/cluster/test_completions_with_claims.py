"""A claim with completions, whose old and new jobs all belong to another node."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager

import pytest
from multidict import CIMultiDict

from tests.harness.cluster import GROUP_COUNT, open_test_cluster
from tests.harness.http import Body, _apis
from wheelsched.cluster.routing.router import PROPOSE
from wheelsched.core.errors import OutcomeUnknown, Unauthenticated
from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.scheduler.remote.offers import CLAIM_NOW

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

CLAIM = "/v1/queues/q:claim"


class Worker:
    """A worker at a node that does not lead group 0. `intercept` sends that node's RPCs for claims and completions."""

    def __init__(self, cluster):
        self.cluster, self.leader = cluster, cluster.leader_of(0)
        self.node = next(node for node in cluster.others(self.leader) if cluster.face(node).dispatcher.led)
        self.face = cluster.face(self.node)
        self.send = self.face.leaders._request
        self.intercept = lambda *rpc: self.send(*rpc)
        self.face.leaders._request = self.face.remote_claims._request = self._request

    def _request(self, node, method, *rest):
        if method not in (CLAIM_NOW.name, PROPOSE.name):
            return self.send(node, method, *rest)
        return self.intercept(node, method, *rest)

    async def create(self, count, group=0, **fields):
        place = f"wheelsched-retry:{group * PARTITION_COUNT // GROUP_COUNT:016x}"
        jobs = [{"queue": "q", "payload": n, "idempotency_key": f"{place} {len(fields)}-{n}", **fields} for n in range(count)]
        await self.cluster.call(self.cluster.leader_of(group), "POST", "/v1/jobs:batch", {"jobs": jobs})

    async def claim(self, count, done=(), outcome="succeeded"):
        return await self.cluster.call(self.node, "POST", CLAIM, claim_body(count, done, outcome))

    async def depth(self):
        depth = (await self.cluster.call(self.leader, "GET", "/v1/queues/q"))["depth"]
        return {status: count for status, counts in depth.items() if (count := sum(counts.values()))}


def claim_body(count, done, outcome="succeeded"):
    completions = [{"token": job["lease_token"], "outcome": outcome} for job in done]
    return {"max": count, "worker": "w", "lease_s": 300} | ({"completions": completions} if done else {})


@asynccontextmanager
async def busy_worker(count=10):
    """Yield a worker and the three jobs that it holds, out of `count` on another node."""
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        worker = Worker(cluster)
        await worker.create(count, labels={"a": "b"})
        held = (await worker.claim(3))["jobs"]
        assert len(held) == 3
        yield worker, held


async def test_the_response_is_that_of_a_local_claim():
    async with busy_worker() as (worker, held):
        answer = await worker.claim(3, held)
        assert answer["results"] == [{"status": 200, "job_id": job["job_id"], "job_status": "SUCCEEDED"} for job in held]
        assert [job["payload"] for job in answer["jobs"]] == [3, 4, 5]
        assert all(job.keys() == held[0].keys() and job["labels"] == {"a": "b"} for job in answer["jobs"])
        assert await worker.depth() == {"SUCCEEDED": 3, "RUNNING": 3, "QUEUED": 4}


async def test_the_last_jobs_of_a_node_are_claimed_although_they_do_not_fill_a_claim():
    async with busy_worker(4) as (worker, held):
        answer = await worker.claim(3, held)
        assert [job["payload"] for job in answer["jobs"]] == [3]
        assert [result["status"] for result in answer["results"]] == [200] * 3


async def test_a_stale_token_fails_only_its_own_item():
    async with busy_worker() as (worker, held):
        await worker.cluster.call(worker.leader, "POST", f"/v1/attempts/{held[0]['lease_token']}:release", {})
        answer = await worker.claim(3, held)
        assert [result["status"] for result in answer["results"]] == [409, 200, 200]
        assert len(answer["jobs"]) == 3


async def test_jobs_are_released_if_the_worker_hangs_up_while_the_response_is_on_its_way():
    async with busy_worker() as (worker, held):

        async def hang_up(node, method, *rest):
            response = await worker.send(node, method, *rest)
            if method == CLAIM_NOW.name:
                claiming.cancel()
                await asyncio.sleep(0.01)
            return response

        worker.intercept = hang_up
        claiming = asyncio.create_task(worker.claim(3, held))
        await asyncio.wait([claiming])
        await asyncio.sleep(1)
        assert await worker.depth() == {"SUCCEEDED": 3, "QUEUED": 7}
        worker.intercept = worker.send
        assert {job["attempt"] for job in (await worker.claim(7))["jobs"]} == {1}


@pytest.mark.parametrize("has_completions", [False, True])
async def test_jobs_are_released_if_an_overloaded_peers_response_arrives_late(has_completions):
    async with busy_worker() as (worker, held):

        async def respond_late(node, method, body, timeout_ms):
            response = await worker.send(node, method, body, timeout_ms)
            if method != PROPOSE.name:
                await asyncio.sleep(min(timeout_ms / 1000, 5))
                if timeout_ms < 5_000:
                    raise OutcomeUnknown("the response came after the timeout")
            return response

        worker.intercept = respond_late
        assert (await worker.claim(3, held if has_completions else ()))["jobs"] == []
        await asyncio.sleep(6)
        assert await worker.depth() == {"SUCCEEDED" if has_completions else "RUNNING": 3, "QUEUED": 7}


async def test_jobs_of_a_response_that_was_not_delivered_can_be_released():
    async with busy_worker() as (worker, held):
        body = Body(json.dumps(claim_body(3, held)).encode())
        response, _ = await _apis[worker.face].handle("POST", CLAIM, CIMultiDict(Host="127.0.0.1"), body)
        worker.face.give_back(response.claimed_jobs)
        await asyncio.sleep(1)
        assert await worker.depth() == {"SUCCEEDED": 3, "QUEUED": 7}


async def test_an_old_bulk_backlog_on_one_node_does_not_starve_critical_jobs_on_another():
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        worker = Worker(cluster)
        await worker.create(50, priority="bulk")
        held = (await worker.claim(1))["jobs"]
        await asyncio.sleep(2)
        await worker.create(20, priority="critical", labels={"at": "peer"})
        await worker.create(1, group=worker.face.dispatcher.led[0], priority="critical", labels={"at": "own"})
        taken = []
        for _ in range(4):
            held = (await worker.claim(1, held))["jobs"]
            taken.append((held[0].get("labels") or {}).get("at"))
        assert "own" in taken


async def test_jobs_are_released_if_the_token_is_revoked_during_the_rpc(monkeypatch):
    async with busy_worker() as (worker, held):

        def reject(*_):
            raise Unauthenticated("the token was revoked")

        async def revoke(*rpc):
            monkeypatch.setattr(worker.face.access, "check_valid", reject)
            return await worker.send(*rpc)

        worker.intercept = revoke
        with pytest.raises(Unauthenticated):
            await worker.claim(3, held)
        await asyncio.sleep(1)
        assert await worker.depth() == {"SUCCEEDED": 3, "QUEUED": 7}
