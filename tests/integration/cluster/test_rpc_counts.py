"""What a call takes that concerns many jobs, of all nodes: one question to each of them, and all at once."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import aiohttp
import pytest

from tests.harness.cluster import TestCluster, open_test_cluster
from wheelsched import api
from wheelsched.core.ids import format_job_id, format_token
from wheelsched.model.commands import Create
from wheelsched.model.rows import ClaimedJob, JobSpec, encode_spec
from wheelsched.model.states import Outcome
from wheelsched.node import Node

pytestmark = pytest.mark.virtual_time

TENANT = "default"
COUNT = 120


async def claimed(face: Node) -> list[ClaimedJob]:
    """Jobs of all groups."""
    spec = encode_spec(JobSpec())
    await face.propose_many([Create(face.new_job_id(), TENANT, "q", 1, -1, 0, 0, 0, spec, b"1") for _ in range(COUNT)])
    jobs: list[ClaimedJob] = []
    while len(jobs) < COUNT:
        jobs += await face.claim(TENANT, ["q"], jobs_max=100, lease_ms=None, wait_ms=10_000, worker="w")
    return jobs


async def post(cluster: TestCluster, path: str, body: dict[str, Any], *, methods: Sequence[str]) -> tuple[dict[str, Any], int]:
    """The answer of the first node, and how often it asked others for it, by these methods."""
    face = cluster.face(1)
    request = face.leaders._request
    asked = 0

    async def count(node: int, method: str, question: bytes, timeout_ms: int) -> bytes:
        nonlocal asked
        asked += method in methods
        return await request(node, method, question, timeout_ms)

    server = await api.serve(face, host="127.0.0.1", port=0)
    face.leaders._request = count
    try:
        async with aiohttp.ClientSession() as session, session.post(f"http://127.0.0.1:{server.port}{path}", json=body) as answer:
            assert answer.status == 200
            return await answer.json(), asked
    finally:
        face.leaders._request = request
        await server.close()


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"lease_s": 300}], ids=("as it is", "longer"))
async def test_the_heartbeats_of_a_worker_are_one_question_to_each_node(options: dict[str, Any]) -> None:
    async with open_test_cluster() as cluster:
        states = [job.state for job in await claimed(cluster.face(1))]
        beats = [{"token": format_token(state.job_id, state.attempt, state.fencing), **options} for state in states]
        answer, asked = await post(cluster, "/v1/attempts:heartbeat", {"heartbeats": beats}, methods=["heartbeat", "propose"])
        assert [result["status"] for result in answer["results"]] == [200] * COUNT
        assert asked <= len(cluster.others(1))


@pytest.mark.slow
async def test_dead_letters_that_are_named_are_one_question_to_each_node() -> None:
    async with open_test_cluster() as cluster:
        face = cluster.face(1)
        states = [job.state for job in await claimed(face)]
        await face.complete_many([(state.job_id, state.attempt, state.fencing, Outcome.FATAL_FAILURE, b"", b"", -1) for state in states])
        names = {"job_ids": [format_job_id(state.job_id) for state in states]}
        answer, asked = await post(cluster, "/v1/queues/q/dead-letters:redrive", names, methods=["request", "propose"])
        assert answer == {"redriven": COUNT}
        assert asked <= len(cluster.others(1)) + 1, "and one for the record"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key_field", "changes", "status"),
    [("idempotency_key", {"payload": 2}, 422), ("idempotency_key", {}, 200), ("job_key", {"on_conflict": "keep"}, 200)],
    ids=("reused", "repeated", "kept"),
)
async def test_a_batch_reads_its_existing_jobs_concurrently(key_field: str, changes: dict[str, Any], status: int) -> None:
    async with open_test_cluster() as cluster:
        jobs = [{"queue": "q", "payload": 1, key_field: f"k{number}"} for number in range(COUNT)]
        created = (await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": jobs}))["results"]
        request, loop, round_trip_s = cluster.face(1).leaders._request, asyncio.get_running_loop(), 0.1

        async def request_from_afar(node: int, method: str, body: bytes, timeout_ms: int) -> bytes:
            await asyncio.sleep(round_trip_s)
            return await request(node, method, body, timeout_ms)

        cluster.face(1).leaders._request = request_from_afar
        began_s = loop.time()
        again = [{"queue": "q"}, {"queue": ""}, *(job | changes for job in jobs)]
        new, invalid, *results = (await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": again}))["results"]
        assert loop.time() - began_s < 15 * round_trip_s  # in virtual time
        assert (new["status"], "problem" in invalid) == (201, True)
        assert [result["status"] for result in results] == [status] * COUNT
        assert [(result.get("job") or result["problem"])["job_id"] for result in results] == [each["job"]["job_id"] for each in created]
