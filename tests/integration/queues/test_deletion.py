"""Deleting a queue."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.harness.callers import open_callers
from tests.harness.cluster import open_test_cluster
from wheelsched.core.errors import NotFound, QueueInUse
from wheelsched.model import keys
from wheelsched.model.audit import AuditAuthor
from wheelsched.model.commands import DropQueue
from wheelsched.services import queue_deletion
from wheelsched.services.tenants.service import PASSES_ALONE
from wheelsched.testing import open_test_node


async def test_a_deleted_queue_stays_gone_and_comes_back_with_default_settings() -> None:
    async with open_test_node() as node:
        await node.client.queues.put("old", max_concurrency=3)
        await node.client.queues.pause("old")
        await node.client.queues.delete("old")
        await node.crash()
        await node.open()
        assert not (await node.client.queues.list()).items
        with pytest.raises(NotFound):
            await node.client.queues.delete("old")
        await node.client.queues.put("old", max_concurrency=3)
        await node.client.queues.delete("old")
        job = await node.client.jobs.create("old")
        assert (await node.client.queues.get("old")).settings.max_concurrency is None
        assert [claimed.job_id for claimed in await node.client.claim("old")] == [job.job_id]


async def test_a_queue_with_jobs_a_schedule_or_a_waiting_worker_is_kept() -> None:
    async with open_test_node() as node:
        client = node.client
        job = await client.jobs.create("mail", delay_s=60)
        with pytest.raises(QueueInUse, match="1 SCHEDULED"):
            await client.queues.delete("mail")
        await client.jobs.cancel(job.job_id)
        with pytest.raises(QueueInUse, match="1 CANCELLED"):
            await client.queues.delete("mail")

        await client.schedules.put("digest", "reports", cron="@daily")
        await client.schedules.pause("digest")
        with pytest.raises(QueueInUse, match="schedule digest"):
            await client.queues.delete("reports")

        await client.queues.put("polled")
        polling = asyncio.ensure_future(client.claim("polled", wait_s=30))
        while not (await client.queues.get("polled")).waiting_workers:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        with pytest.raises(QueueInUse, match="workers are polling"):
            await client.queues.delete("polled")
        await client.jobs.create("polled")
        assert len(await polling) == 1


async def test_the_tombstones_of_discarded_jobs_go_with_the_queue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_callers(tmp_path) as callers:
        for key in "abc":
            await callers.ok("POST", "/v1/jobs", {"queue": "old"}, Idempotency_Key=key)
        await callers.ok("POST", "/v1/jobs:cancel", {"filter": {"queue": "old"}})
        await callers.ok("POST", "/v1/jobs:discard", {"filter": {"queue": "old"}, "finished": True})
        store = callers.node.store
        assert len(store.scan(keys.DONE, b"", b"", 10)) == 3
        monkeypatch.setattr(queue_deletion, "_WIPES_MAX", 1)
        assert (await callers.call("DELETE", "/v1/queues/old")).status == 503
        assert (await callers.call("DELETE", "/v1/queues/old")).status == 204
        assert store.scan(keys.DONE, b"", b"", 10) == store.scan(keys.STATE, b"", b"", 10) == []


async def test_a_job_that_arrives_between_the_check_and_the_deletion_still_runs(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        await callers.ok("PUT", "/v1/queues/old", {"max_concurrency": 3})
        await callers.ok("POST", "/v1/queues/old:pause")
        job = await callers.ok("POST", "/v1/jobs", {"queue": "old"})
        await callers.node.node.leaders.propose_meta(DropQueue("default", "old"))
        (claimed,) = (await callers.ok("POST", "/v1/queues/old:claim"))["jobs"]
        assert claimed["job_id"] == job["job_id"]
        queue = await callers.ok("GET", "/v1/queues/old")
        assert (queue["running"], queue["settings"]["max_concurrency"]) == (1, None)


async def test_deleting_needs_the_operate_scope_and_access_to_the_queue(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        reader, other, own = (
            await callers.token("read"),
            await callers.token("operate", queues=["mail"]),
            await callers.token("operate", queues=["old"]),
        )
        await callers.ok("PUT", "/v1/queues/old", {}, tenant="acme")
        assert [(await callers.call("DELETE", "/v1/queues/old", token=token)).status for token in (reader, other, own)] == [403, 403, 204]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_every_node_forgets_the_queue_even_one_that_learns_it_from_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_test_cluster() as cluster:
        await cluster.call(1, "PUT", "/v1/queues/old", {"max_concurrency": 3})
        lagging = cluster.face(3)
        for part, method in ((lagging.dispatcher, "drop_queue"), (lagging.queues, "on_effects")):
            monkeypatch.setattr(part, method, lambda *_: None)  # a snapshot brings rows without effects
        await cluster.face(2).queue_deleter.delete("default", "old", AuditAuthor("ada"))
        await cluster.face(2).tenants.wait_known()
        assert [cluster.face(node).dispatcher.queues.get("default", "old") is None for node in (1, 2, 3)] == [True, True, False]
        monkeypatch.undo()
        lagging.on_replaced(keys.META_GROUP)
        assert (await cluster.call(3, "GET", "/v1/queues"))["queues"] == []


async def test_a_queue_that_only_a_task_of_a_schedule_uses_is_kept(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        flow = {"queue": "flows", "tasks": {"send": {"queue": "mail"}}}
        await callers.ok("PUT", "/v1/schedules/digest", {"cron": "@daily", "job_template": flow})
        await callers.ok("POST", "/v1/queues/mail:pause")
        assert (await callers.call("DELETE", "/v1/queues/mail")).status == 409
        await callers.ok("DELETE", "/v1/schedules/digest")
        assert (await callers.call("DELETE", "/v1/queues/mail")).status == 204


async def test_a_private_queue_is_kept_because_it_hides_more_than_its_own_jobs(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        reader = await callers.token("read")
        await callers.ok("PUT", "/v1/queues/payroll", {"private": True}, tenant="acme")
        flow = {"queue": "flows", "delay_s": 3_600, "payload": "hush", "tasks": {"pay": {"queue": "payroll"}}}
        created = await callers.ok("POST", "/v1/jobs", flow, tenant="acme")
        await callers.ok("DELETE", f"/v1/jobs/{created['job_id']}", tenant="acme")
        deletion = await callers.call("DELETE", "/v1/queues/payroll", tenant="acme")
        (listed,) = (await callers.ok("GET", "/v1/jobs?view=preview", token=reader))["jobs"]
        assert "payload_preview" not in listed
        assert deletion.status == 409
        await callers.ok("PUT", "/v1/queues/payroll", {}, tenant="acme")
        assert (await callers.call("DELETE", "/v1/queues/payroll", tenant="acme")).status == 204


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("delay_s", [0, 30 * 86_400], ids=("running", "scheduled"))
@pytest.mark.parametrize("node_count", [1, 3])
async def test_a_queue_is_kept_while_an_unfinished_flow_has_a_task_for_it(node_count: int, delay_s: int) -> None:
    async with open_test_cluster(node_count) as cluster:
        await cluster.call(1, "POST", "/v1/queues/later:pause")
        body = {"queue": "flows", "delay_s": delay_s, "tasks": {"first": {}, "later": {"after": ["first"]}}}
        flow_id = (await cluster.call(1, "POST", "/v1/jobs", body))["job_id"]
        with pytest.raises(QueueInUse, match=f"flow {flow_id} has a task"):
            await cluster.call(node_count, "DELETE", "/v1/queues/later")
        await cluster.call(1, "DELETE", f"/v1/jobs/{flow_id}")
        await cluster.call(node_count, "DELETE", "/v1/queues/later")


@pytest.mark.parametrize("path", ["/v1/schedules/secret", "/v1/jobs"])
async def test_a_restricted_token_is_not_told_which_schedule_or_flow_uses_the_queue(tmp_path: Path, path: str) -> None:
    async with open_callers(tmp_path) as callers:
        flow = {"queue": "other", "tasks": {"first": {}, "own": {"after": ["first"]}}}
        request = ("POST", path, flow) if path == "/v1/jobs" else ("PUT", path, {"cron": "@daily", "job_template": flow})
        name = (await callers.ok(*request, tenant="acme")).get("job_id", "secret")
        await callers.ok("PUT", "/v1/queues/own", {}, tenant="acme")
        response = await callers.call("DELETE", "/v1/queues/own", token=await callers.token("operate", queues=["own*"]))
        assert response.status == 409 and name not in response.text


@pytest.mark.parametrize("path", ["/v1/queues/old", "/v1/tenants/acme"])
async def test_a_deleted_queue_frees_its_metric_label(tmp_path: Path, path: str) -> None:
    async with open_callers(tmp_path) as callers:
        metrics = callers.node.node.metrics
        metrics.queue_labels._labels_max = 1
        await callers.ok("PUT", "/v1/queues/old", {}, tenant="acme")
        assert 'queue="old"' in (await callers.call("GET", "/metrics")).text
        await callers.ok("DELETE", path, tenant="acme")
        for _ in range(1 + PASSES_ALONE):
            await callers.node.node.tenants.wipe()
        await callers.ok("PUT", "/v1/queues/new", {}, tenant="bolt")
        text = (await callers.call("GET", "/metrics")).text
        assert ('queue="old"' in text, 'queue="new"' in text) == (False, True)


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("node_count", [1, 3])
async def test_a_new_queue_does_not_inherit_the_strict_rate_of_a_deleted_one(node_count: int) -> None:
    async with open_test_cluster(node_count) as cluster:
        await cluster.wait_for_format()
        for _ in range(2):
            await cluster.call(1, "PUT", "/v1/queues/q", {"rate_per_s": 1 / 86_400})
            await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"})
            (job,) = (await cluster.call(node_count, "POST", "/v1/queues/q:claim", {"wait_s": 20}))["jobs"]
            await cluster.call(1, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})
            await cluster.call(1, "POST", f"/v1/jobs/{job['job_id']}:discard", {"finished": True})
            await asyncio.sleep(1)
            await cluster.call(1, "DELETE", "/v1/queues/q")


async def test_a_job_that_arrives_during_the_search_for_flows_keeps_the_queue_and_its_pause(monkeypatch):
    async with open_test_node() as node:
        searches = []

        async def find_flow(*_arguments):
            searches.append(await node.client.jobs.create("mail"))
            return ""

        monkeypatch.setattr(node.node.queue_deleter, "_find_flow", find_flow)
        await node.client.queues.pause("mail")
        for _ in range(2):
            with pytest.raises(QueueInUse, match="1 QUEUED"):
                await node.client.queues.delete("mail")
        assert len(searches) == 1, "a queue that has jobs is kept without a search"
        assert not await node.client.claim("mail")
