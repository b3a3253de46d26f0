"""The archive: a finished job is there or here, at every instant."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import IO

import pytest
from structlog.testing import capture_logs

from tests.harness.cluster import open_test_cluster
from tests.harness.node import DirectNode, open_test_node
from tests.harness.objects import archived, names_in, out_of_reach
from wheelsched.client import Completion, NewJob
from wheelsched.core.ids import format_job_id
from wheelsched.core.schemas.enums import OutcomeName
from wheelsched.model.rows import JobState
from wheelsched.store.object_store import ObjectStore

HOUR_S, DAY_S = 3_600, 86_400


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[DirectNode]:
    async with open_test_node(settings={"archive": {"url": tmp_path.as_uri()}}) as opened:
        yield opened


async def finish(node: DirectNode, count: int, outcome: OutcomeName = "succeeded", queue: str = "q") -> list[str]:
    await node.client.jobs.create_many([NewJob(queue, b'{"n":\r\n1e400}')] * count)
    jobs = await node.client.claim(queue, jobs_max=count)
    await node.client.complete_many(Completion(job.lease_token, outcome) for job in jobs)
    return sorted(job.job_id for job in jobs)


def there(node: DirectNode) -> list[str]:
    return sorted(json.loads(line)["job_id"] for line in archived(node.settings.archive.url))


async def here(node: DirectNode) -> list[str]:
    return sorted([job.job_id async for job in node.client.jobs.iterate()])


async def test_a_line_is_what_get_gave_under_the_day_on_which_the_job_ended(node: DirectNode) -> None:
    (done,), (dead, discarded) = await finish(node, 1), await finish(node, 2, "fatal_failure")
    await node.client.jobs.discard(discarded)
    job, attempts = [await node.client.request("GET", f"/v1/jobs/{done}{below}") for below in ("", "/attempts")]
    await node.advance(s=30 * DAY_S)
    assert not there(node)
    await node.advance(s=HOUR_S)
    assert archived(node.settings.archive.url) == [job[:-1].replace(b"\r\n", b"  ") + b',"tenant":"default",' + attempts[1:]]
    assert re.fullmatch(r"date=2026-01-03/n1-\w+\.jsonl\.gz", names_in(node.settings.archive.url)[0])
    assert await here(node) == [dead]
    await node.advance(s=60 * DAY_S)
    assert (there(node), await here(node)) == (sorted([done, dead]), [])


@pytest.mark.slow
async def test_a_job_with_a_large_payload_and_result_is_read_back_from_the_archive_alone(node: DirectNode, tmp_path: Path) -> None:
    payload, result = "p" * 70_000, "r" * 70_000
    await node.client.jobs.create("q", payload)
    (claimed,) = await node.client.claim("q")
    await node.client.complete(claimed.lease_token, result=result)
    await node.advance(s=31 * DAY_S)
    await node.advance(s=DAY_S)
    assert await here(node) == [] and await node.node.blobs.owners_on_nodes() == set()
    (line,) = map(json.loads, archived(node.settings.archive.url))
    assert {part: json.loads((tmp_path / name).read_bytes()) for part, name in line["blobs"].items()} == {
        "payload": payload,
        "result": result,
    }


async def test_the_line_of_a_job_with_a_large_result_does_not_say_that_it_was_refused(node: DirectNode) -> None:
    await node.client.jobs.create("q")
    (claimed,) = await node.client.claim("q")
    await node.client.complete(claimed.lease_token, result="r" * 70_000)
    await node.advance(s=31 * DAY_S)
    (line,) = map(json.loads, archived(node.settings.archive.url))
    assert (line.get("last_error"), line.get("result"), line["result_size"], list(line["blobs"])) == (None, None, 70_002, ["result"])


@pytest.mark.slow
async def test_a_job_stays_while_its_blob_is_unreachable_and_is_archived_without_one_that_is_lost(tmp_path: Path) -> None:
    async with open_test_node(settings={name: {"url": (tmp_path / name).as_uri()} for name in ("archive", "blobs")}) as node:
        job = await node.client.jobs.create("q", "p" * 70_000)
        await node.client.jobs.cancel(job.job_id)
        with out_of_reach(tmp_path / "blobs"):
            await node.advance(s=31 * DAY_S)
            assert await here(node) == [job.job_id]
        await node.node.blobs.objects.delete(names_in(node.settings.blobs.url))
        await node.advance(s=60)
        assert (there(node), await here(node)) == ([job.job_id], [])


@pytest.mark.slow
async def test_each_job_is_written_once_whatever_the_slices_and_files(node: DirectNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.scheduler.upkeep.retention.SLICE_JOBS", 3)
    monkeypatch.setattr("wheelsched.services.blobs.job_archive.FILE_BYTES_MAX", 10_000)
    await node.client.queues.put("q", retention_s=1)  # their keys keep them, so that they are looked at in vain first
    ids = await finish(node, 100)
    for _ in range(3):
        await node.advance(s=DAY_S / 2)
    assert (there(node), await here(node)) == (ids, [])
    assert len(names_in(node.settings.archive.url)) > 5


async def test_what_ends_while_a_file_is_written_is_not_purged_with_it(node: DirectNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a clock that was set back, so that it looks as old as the others."""
    await node.put_queue("q", retention_ms=1_000)
    jobs = [await node.create("q") for _ in range(20)]
    for job in jobs[1:]:
        await node.cancel(job)
    put = ObjectStore.put

    async def put_slowly(store: ObjectStore, name: str, file: IO[bytes]) -> None:
        node.clock.step_wall(ms=-HOUR_S * 1000)
        await node.cancel(jobs[0])
        await put(store, name, file)

    monkeypatch.setattr(ObjectStore, "put", put_slowly)
    ids = await here(node)
    await node.advance(s=HOUR_S)
    assert there(node) and sorted(there(node) + await here(node)) == ids


async def test_nothing_is_purged_while_the_store_is_down_and_all_a_minute_after(node: DirectNode, tmp_path: Path) -> None:
    ids = await finish(node, 20)
    assert node.node.archive is not None
    with out_of_reach(tmp_path):
        await node.advance(s=31 * DAY_S)
        await node.advance(s=3 * HOUR_S)
        assert await here(node) == ids and node.node.archive.lag_s == DAY_S + 3 * HOUR_S
    await node.advance(s=60)
    assert (there(node), await here(node), node.node.archive.lag_s) == (ids, [], 0)


async def test_a_low_disk_drops_no_job_while_the_store_is_down(node: DirectNode, tmp_path: Path) -> None:
    ids = await finish(node, 20)
    with out_of_reach(tmp_path):
        await node.advance(s=31 * DAY_S)
        node.store.writable = False
        await node.advance(s=60)
        assert await here(node) == ids
    await node.advance(s=60)
    assert (there(node), await here(node)) == (ids, [])


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_the_next_leader_archives_what_a_dead_one_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.store.object_store.DaemonThreadPool", lambda *_: None)  # a virtual loop has no threads
    monkeypatch.setattr("wheelsched.services.blobs.job_archive.AGAIN_MS", 5_000)
    async with open_test_cluster(archive={"url": tmp_path.as_uri()}) as cluster:
        await cluster.call(1, "PUT", "/v1/queues/q", {"retention_s": 1})
        ids = [(await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"}))["job_id"] for _ in range(20)]
        for job_id in ids:
            await cluster.call(2, "DELETE", f"/v1/jobs/{job_id}")
        dead = cluster.leader_of(0) or 1
        await cluster.nodes[dead].crash()
        await asyncio.sleep(12)
        assert not (await cluster.call(dead % 3 + 1, "GET", "/v1/jobs"))["jobs"]
    assert sorted(json.loads(line)["job_id"] for line in archived(tmp_path.as_uri())) == sorted(ids)


async def test_a_job_that_cannot_be_written_stays_and_the_others_are_archived(node: DirectNode) -> None:
    bad, *good = await finish(node, 20)
    archive = node.node.archive
    assert archive is not None and archive.line_of is not None
    line_of = archive.line_of

    def fail_for_one(state: JobState) -> bytes:
        if format_job_id(state.job_id) == bad:
            raise ValueError("a bad value")
        return line_of(state)

    archive.line_of = fail_for_one
    with capture_logs():
        await node.advance(s=31 * DAY_S)
    assert (there(node), await here(node)) == (good, [bad])
