"""Each kind of trouble is brought about and told, by queues and the overview; and none where all is well."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import Callers, open_callers
from tests.harness.cluster import TestCluster, open_test_cluster
from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.api.context.response_cache import HttpResponseTtlCache
from wheelsched.core.instants import format_instant
from wheelsched.services.jobs.error_summary import cause_pattern, error_summary


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Callers]:
    async with open_callers(tmp_path) as callers:
        yield callers


async def overview(api: Callers, **options: Any) -> Any:
    api.api.shared.cache.clear()
    return await api.ok("GET", "/v1/overview", **options)


async def codes(api: Callers) -> list[str]:
    """Of the one queue there is, told alike in both places."""
    found: list[str] = (await api.ok("GET", "/v1/queues/default"))["trouble"]
    assert sorted(found) == sorted(trouble["code"] for trouble in (await overview(api))["trouble"])
    return found


async def test_a_queue_has_the_first_cause_that_applies(api: Callers) -> None:
    node, began = api.node, format_instant(api.node.now_ms)
    await node.create_many([{}] * 5)
    await node.advance(s=59)
    assert await codes(api) == []
    await node.advance(s=1)
    told = {
        "code": "no-worker",
        "severity": "error",
        "queue": "default",
        "count": 5,
        "since": began,
        "detail": "5 jobs queued; no worker polling",
    }
    assert (await overview(api))["trouble"] == [told]
    assert (await overview(api, tenant="acme"))["trouble"] == []
    await node.claim(lease_s=3_000)
    assert await codes(api) == ["late"]
    await api.ok("PUT", "/v1/queues/default", {"late_after_s": 61})
    assert await codes(api) == []
    await api.ok("PUT", "/v1/queues/default", {"max_concurrency": 1})
    assert await codes(api) == ["at-cap"]
    token = await api.token("operate", tenant="default", name="ada")
    paused = await api.ok("POST", "/v1/queues/default:pause", {"note": "moving"}, token=token)
    assert paused["pause"] == {"at": format_instant(node.now_ms), "by": "ada", "note": "moving"}
    assert await codes(api) == ["paused"]
    assert (await api.ok("POST", "/v1/queues/default:resume"))["pause"] is None


@pytest.mark.parametrize("rate", [0.05, 1, 4])
async def test_a_rate_that_is_used_up_is_a_cap(api: Callers, rate: float) -> None:
    await api.node.put_queue(rate_per_s=rate)
    await api.node.create_many([{}] * 100)
    for _ in range(10):
        await api.node.claim(jobs_max=10, lease_s=3_000)
        assert await codes(api) == []
        await api.node.advance(s=1)
    assert await codes(api) == ["at-cap"]
    queue = await api.ok("GET", "/v1/queues/default")
    assert queue["starts_per_s"] == max(rate, 0.1) and queue["empty_in_s"] == (100 - queue["running"]) / queue["starts_per_s"]
    await api.node.advance(s=60)
    assert await codes(api) == ["no-worker"]


async def test_neither_a_retry_that_just_came_due_nor_a_flexible_job_is_late(api: Callers) -> None:
    node = api.node
    await node.create()
    await node.complete((await node.claim())[0], "retryable_failure", retry_after_s=300)
    await node.create_many([{"window_s": 1}] * 2)
    await node.advance(s=299)
    await node.claim()
    await node.advance(s=2)
    assert await codes(api) == []


async def test_a_look_at_a_queue_does_not_leave_runs_parked_behind_one_that_has_gone(api: Callers) -> None:
    node = api.node
    await node.put_schedule(max_concurrency=1)
    runs = [await node.start_run() for _ in range(4)]
    await node.complete((await node.claim(jobs_max=4))[0])
    await node.cancel(runs[1])
    await codes(api)
    assert len(await node.claim()) == 1


async def test_the_oldest_job_is_found_behind_hundreds_that_were_cancelled(api: Callers) -> None:
    await api.node.create_many([{}] * 301)
    await api.node.advance(s=60)
    await api.ok("POST", "/v1/jobs:cancel", {"filter": {"queue": "default"}, "limit": 300})
    assert await codes(api) == ["no-worker"]


async def test_a_tenants_cap_is_not_blamed_on_workers(api: Callers) -> None:
    await api.ok("PUT", "/v1/tenants/default", {"max_concurrency": 1})
    await api.node.create_many([{}] * 3)
    await api.node.advance(s=60)
    (job,) = await api.node.claim(jobs_max=3)
    assert await codes(api) == ["at-cap"]
    await api.node.complete(job)
    assert await codes(api) == ["late"]


async def test_deaths_are_trouble_for_a_quarter_of_an_hour_and_history_for_a_whole_one(api: Callers) -> None:
    node = api.node
    await node.create_many([{}, {}, {"delay_s": 9_000}])
    await node.advance(s=20)
    for job in await node.claim(jobs_max=2):
        await node.complete(job, "fatal_failure", error="no answer in 30 s\nand more")
    await node.advance(s=10)
    seen = await overview(api)
    assert seen["trouble"][0]["detail"] == "2 jobs died; no answer in # s (# stands for a number or id)"
    assert seen["jobs"] == {"scheduled": 1, "ready": 0, "running": 0, "retrying": 0, "dead": 2}
    assert seen["lateness"] == {"precise": {"p50_s": 20, "p99_s": 20}, "flexible": {"p50_s": None, "p99_s": None}}
    history = seen["history"]
    assert history["ready"] == [*[None] * 356, 2, 2, 0, 0]
    assert history["started"] == history["failed"] == history["dead"] == [*[None] * 356, 0, 0, 2, 0]
    await node.advance(s=889)
    assert await codes(api) == ["dying"]
    await node.advance(s=1)
    assert await codes(api) == []
    await node.advance(s=2_700)
    assert (await overview(api))["history"]["dead"] == [0] * 360


async def test_queues_by_trouble_are_errors_first_then_the_oldest(api: Callers) -> None:
    await api.node.pause("b")
    for name in "bdc":
        await api.node.create(name)
        await api.node.advance(s=100)
    await api.node.create("a")
    first = await api.ok("GET", "/v1/queues?order=trouble&limit=3")
    second = await api.ok("GET", f"/v1/queues?order=trouble&limit=3&cursor={first['next_cursor']}")
    assert [queue["name"] for queue in first["queues"] + second["queues"]] == list("dcba") and second["next_cursor"] is None
    token = await api.token("read", tenant="default", queues=["a"])
    assert [queue["name"] for queue in (await api.ok("GET", "/v1/queues?order=trouble&limit=3", token=token))["queues"]] == ["a"]


@pytest.mark.parametrize(
    ("error", "summary", "pattern"),
    [
        (b"", "", ""),
        (b'"took 1.5 s\\r\\nmore"', "took 1.5 s", "took # s"),
        (b'{"type": "Gone", "message": "a1b2c3d4e5 deadbeef\\nmore"}', "Gone: a1b2c3d4e5 deadbeef", "Gone: # deadbeef"),
        (b'"123e4567-e89b-12d3-a456-426614174000"', "123e4567-e89b-12d3-a456-426614174000", "#"),
        (b'{"code": 1e999}', '{"code": 1e999}', '{"code": #e#}'),
        (b'"%b"' % (b"x" * 300), "x" * 200, "x" * 200),
    ],
)
def test_an_error_in_one_line(error: bytes, summary: str, pattern: str) -> None:
    assert (error_summary(error), cause_pattern(error)) == (summary, pattern)


@pytest.mark.virtual_time
async def test_fifty_who_ask_share_one_answer() -> None:
    cache, numbers = HttpResponseTtlCache(), iter(range(100))

    async def make() -> bytes:
        await asyncio.sleep(0.01)
        return b"%d" % next(numbers)

    for expected in (b"0", b"0", b"1"):
        assert set(await asyncio.gather(*(cache.get("key", 2, make) for _ in range(50)))) == {expected}
        await asyncio.sleep(1.5)


async def trouble_at(cluster: TestCluster, node: int) -> dict[str, Any]:
    await asyncio.sleep(2.1)
    return {trouble["code"]: trouble for trouble in (await cluster.call(node, "GET", "/v1/overview"))["trouble"]}


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_every_node_tells_the_sum_of_all() -> None:
    async with open_test_cluster() as cluster:
        await cluster.call(1, "PUT", "/v1/queues/mail", {"late_after_s": 2, "max_concurrency": 2})
        await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail"}] * 40})
        await asyncio.sleep(10)
        assert (await trouble_at(cluster, 2))["no-worker"]["count"] == 40
        polls = [asyncio.ensure_future(cluster.call(1 + n % 3, "POST", "/v1/queues/mail:claim", {"wait_s": 9})) for n in range(5)]
        for node in cluster.nodes:
            assert list(await trouble_at(cluster, node)) == ["at-cap"]
            assert (await cluster.call(node, "GET", "/v1/queues/mail"))["waiting_workers"] == 3
            history = (await cluster.call(node, "GET", "/v1/overview"))["history"]
            assert (history["ready"][-1], sum(filter(None, history["started"]))) == (38, 2)
        await asyncio.gather(*polls)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_what_is_wrong_with_the_cluster_is_told_also_without_a_quorum() -> None:
    async with open_test_cluster() as cluster:
        assert await trouble_at(cluster, 1) == {}
        await cluster.nodes[3].crash()
        await asyncio.sleep(12)
        before = format_instant(cluster.face(1).clock.wall_ms())
        found = await trouble_at(cluster, 1)
        assert list(found) == ["node-down"] and found["node-down"]["since"] < before
        await cluster.nodes[2].crash()
        assert set(await trouble_at(cluster, 1)) == {"node-down", "no-leader"}


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_what_ails_one_node_is_told_by_another_under_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3") as cluster:
        ailing: Any = cluster.nodes["n2"]
        ailing.store.writable = False
        monkeypatch.setattr(ailing.dispatcher.firing, "lag_ms", lambda: 1_000)
        monkeypatch.setattr(ailing.clock, "wall_ms", lambda: cluster.nodes["n1"].clock.wall_ms() - 600)
        await asyncio.sleep(8)
        found = (await call(cluster.nodes["n1"], "GET", "/v1/overview"))["trouble"]
        assert [trouble["code"] for trouble in found] == ["disk-low", "dispatch-late", "clock-off"]
        assert all("node n2 " in trouble["detail"] for trouble in found)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_cluster_that_keeps_up_has_no_trouble() -> None:
    """With a cap, a rate and retries. HEALTHY_S=600 for ten minutes."""

    async def work(node: int) -> None:
        while True:
            for job in (await cluster.call(node, "POST", "/v1/queues/mail:claim", {"wait_s": 20}))["jobs"]:
                await asyncio.sleep(0.1)
                end = {"outcome": "retryable_failure", "retry_after_s": 12} if job["attempt"] == 1 else {"outcome": "succeeded"}
                await cluster.call(node, "POST", f"/v1/attempts/{job['lease_token']}:complete", end)

    async with open_test_cluster() as cluster:
        await cluster.call(1, "PUT", "/v1/queues/mail", {"max_concurrency": 2, "rate_per_s": 30, "late_after_s": 5})
        workers = [asyncio.ensure_future(work(node)) for node in cluster.nodes]
        for turn in range(int(os.environ.get("HEALTHY_S", "24")) // 2):
            await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail"}] * 10, "spread_s": 2})
            assert await trouble_at(cluster, 1 + turn % 3) == {}
        assert all(worker.cancel() for worker in workers)
        await asyncio.wait(workers)
