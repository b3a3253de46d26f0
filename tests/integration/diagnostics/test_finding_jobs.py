"""Finding out what happened to a job: search, the listing by activity, payload previews and a queue's history."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import open_callers
from tests.harness.cluster import open_test_cluster
from wheelsched.core.errors import InvalidRequest, NotFound
from wheelsched.scheduler.ready.queue_stats import STEP_COUNT, QueueActivityTimeSeries
from wheelsched.services.diagnostics import job_search, recent_jobs
from wheelsched.testing import TestNode, open_test_node

pytestmark = pytest.mark.slow


async def finish(node: TestNode, queue: str, outcome: Any = "succeeded", *, most: int = 100) -> None:
    for job in await node.client.claim(queue, jobs_max=most):
        await node.client.complete(job.lease_token, outcome)


async def test_a_job_is_found_by_the_end_of_its_id_in_any_status() -> None:
    async with open_test_node() as node:
        jobs = [await node.client.jobs.create("mail", delay_s=delay_s) for delay_s in (0, 0, 60)]
        await finish(node, "mail", most=1)
        for job in jobs:
            for text in (job.job_id[-8:], f"…{job.job_id[-8:]}", job.job_id[-9:], job.job_id):
                assert [found.job_id for found in (await node.client.jobs.search(text)).jobs] == [job.job_id]
        last = jobs[0].job_id[-9:]
        for text in (last[2:], f"{int(last[0], 16) ^ 1:x}{last[1:]}"):
            assert not (await node.client.jobs.search(text)).jobs
        for text in ("", "x" * 256):
            with pytest.raises(InvalidRequest, match="1 to 255 characters"):
                await node.client.jobs.search(text)


async def test_the_scan_of_ids_is_bounded_and_continues_from_its_cursor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_search, "IDS_SCANNED_MAX", 4)
    monkeypatch.setattr(job_search, "_IDS_AT_ONCE", 2)
    async with open_test_node() as node:
        jobs = [await node.client.jobs.create("mail", job_key="one group") for _ in range(12)]
        for job in jobs:
            pages = [await node.client.jobs.search(job.job_id[-16:])]
            while pages[-1].next_cursor:
                pages.append(await node.client.jobs.search(job.job_id[-16:], cursor=pages[-1].next_cursor))
            assert len(pages) == 3
            assert [found.job_id for page in pages for found in page.jobs] == [job.job_id]


async def test_a_job_key_is_found_in_every_queue_and_after_its_job_has_finished(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_test_node() as node:
        jobs = node.client.jobs
        done = await jobs.create("mail", job_key="invoice-7")
        await jobs.create("mail", job_key="invoice-70", payload="invoice-7")
        await finish(node, "mail")
        waiting = await jobs.create("reminders", job_key="invoice-7", delay_s=60)
        found = await jobs.search("invoice-7")
        assert [(job.job_id, job.status) for job in found.jobs] == [(waiting.job_id, "SCHEDULED"), (done.job_id, "SUCCEEDED")]
        assert found.is_exact
        assert [job.job_id for job in (await jobs.search("invoice-7", queue="mail")).jobs] == [done.job_id]

        await jobs.create_many([{"queue": "mail", "job_key": "invoice-7"}] * 20)
        await finish(node, "mail")
        monkeypatch.setattr(job_search, "FINISHED_SCANNED_MAX", 4)
        found = await jobs.search("invoice-7")
        assert not found.is_exact and 1 < len(found.jobs) < 20


async def test_search_and_previews_respect_tenants_queue_restrictions_and_privacy(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        reader, operator = await callers.token("read"), await callers.token("read", "operate")
        restricted = await callers.token("read", queues=["mail"])
        await callers.ok("PUT", "/v1/queues/payroll", {"private": True}, tenant="acme")
        job = await callers.ok("POST", "/v1/jobs", {"queue": "payroll", "job_key": "k", "payload": "salary"}, tenant="acme")
        searches = [f"/v1/jobs:search?text={text}" for text in ("k", job["job_id"][-8:])]
        for path in (*searches, "/v1/jobs?view=preview", "/v1/jobs?view=preview&order=activity"):
            assert (await callers.ok("GET", path, token=operator))["jobs"][0]["payload_preview"] == '"salary"'
            hidden = await callers.call("GET", path, token=reader)
            assert len(hidden.json["jobs"]) == 1 and "salary" not in hidden.text
            assert (await callers.ok("GET", path))["jobs"] == []  # another tenant
        for path in searches:
            assert (await callers.ok("GET", path, token=restricted))["jobs"] == []
            assert (await callers.call("GET", f"{path}&queue=payroll", token=restricted)).status == 403
        assert (await callers.call("GET", "/v1/queues/payroll/history", token=restricted)).status == 403

        await callers.ok("POST", "/v1/jobs", {"queue": "payroll", "payload": "salary", "tasks": {"mail": {}}}, tenant="acme")
        tasks = await callers.call("GET", "/v1/jobs?queue=mail&view=preview", token=restricted)
        assert len(tasks.json["jobs"]) == 1 and "salary" not in tasks.text


async def test_a_preview_is_cut_between_characters() -> None:
    async with open_test_node() as node:
        for payload in ("é" * 5_000, "x" * 198, None):
            await node.client.jobs.create("mail", payload=payload)
        jobs = (await node.client.jobs.list(view="preview")).items
        assert [job.payload_preview for job in jobs] == [f'"{"é" * 99}…', f'"{"x" * 198}"', None]
        assert all(job.payload is None for job in jobs)
        assert not any(job.payload_preview for job in (await node.client.jobs.list(view="basic")).items)


async def test_activity_lists_each_job_once_by_its_latest_change(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_test_node() as node:
        jobs, names = node.client.jobs, {}
        for name, delay_s in (("finishes", 0), ("far", 86_400), ("discarded", 9), ("queued", 0)):
            names[name] = (await jobs.create(name, delay_s=delay_s)).job_id
            await node.advance(s=1)
        await finish(node, "finishes")
        await jobs.cancel(names["discarded"])
        await jobs.discard(names["discarded"], finished=True)
        assert [job.queue for job in (await jobs.list(order="activity")).items] == ["finishes", "queued", "far"]
        assert [job.queue for job in (await jobs.list(order="activity", status="SCHEDULED")).items] == ["far"]

        await jobs.create_many([{"queue": "batch"}] * 25)
        for _ in range(10):
            await jobs.create("batch")
        whole = [job.job_id for job in (await jobs.list(order="activity")).items]
        assert len(set(whole)) == len(whole) == 38
        assert [job.job_id async for job in jobs.iterate(order="activity", page_size=4)] == whole

        monkeypatch.setattr(recent_jobs, "SCANNED_MAX", 10)
        page = await jobs.list(order="activity", queue="far")
        assert not page.items and page.next_cursor
        assert [job.job_id async for job in jobs.iterate(order="activity", queue="far")] == [names["far"]]


@pytest.mark.virtual_time
async def test_a_cluster_merges_the_answers_of_its_leaders() -> None:
    async with open_test_cluster() as cluster:
        made = [(await cluster.call(1, "POST", "/v1/jobs", {"queue": "q", "job_key": f"k{n}"}))["job_id"] for n in range(12)]
        listed, cursor = [], ""
        while cursor is not None:
            page = await cluster.call(2, "GET", f"/v1/jobs?order=activity&limit=5{cursor}")
            listed += [job["job_id"] for job in page["jobs"]]
            cursor = page["next_cursor"] and f"&cursor={page['next_cursor']}"
        assert sorted(listed) == sorted(made)
        for number, job_id in enumerate(made):
            for text in (f"k{number}", job_id[-8:]):
                assert [job["job_id"] for job in (await cluster.call(3, "GET", f"/v1/jobs:search?text={text}"))["jobs"]] == [job_id]
        assert (await cluster.call(2, "GET", "/v1/queues/q/history"))["ready"][-1] == 12


async def test_a_queue_has_a_history_of_its_own() -> None:
    async with open_test_node() as node:
        await node.client.jobs.create_many([{"queue": "mail"}] * 5 + [{"queue": "other"}] * 9)
        await node.advance(s=30)
        await finish(node, "mail", most=2)
        await finish(node, "mail", "fatal_failure", most=1)
        await node.client.claim("mail")
        history = await node.client.queues.history("mail")
        assert history.ready[-5:] == (None, 5, 5, 5, 1)
        assert [series[-2:] for series in (history.running, history.started, history.failed, history.dead)] == [
            (0, 1),
            (0, 4),
            (0, 1),
            (0, 1),
        ]
        assert (await node.client.overview()).finished == {"succeeded": 2, "cancelled": 0, "skipped": 0}
        with pytest.raises(NotFound):
            await node.client.queues.history("unknown")


def test_a_history_stores_only_the_steps_of_the_last_hour_in_which_something_happened() -> None:
    history = QueueActivityTimeSeries()
    for step in range(1_000, 3_000):
        history.started += 1
        history.sample(step, 7, 0)
    assert len(history._rows) == (STEP_COUNT + 1) * 6
    for step in range(3_000, 4_000):
        history.sample(step, 7 if step < 3_999 else 0, 0)
    ready, _, started, _, _ = history.read(3_999)
    assert (ready, any(started), len(history._rows)) == ([7] * (STEP_COUNT - 1) + [0], False, 2 * 6)
