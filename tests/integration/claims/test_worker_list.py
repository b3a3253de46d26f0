"""`GET /v1/workers`: the named workers of all nodes."""

from __future__ import annotations

import asyncio
import json
from datetime import timedelta

import pytest

from tests.harness.callers import open_callers
from tests.harness.cluster import open_test_cluster
from wheelsched.core.errors import InvalidRequest
from wheelsched.testing import open_test_node
from wheelsched.worker import App


def rows(page):
    return [(each["worker"], each["queues"], each["running"]) for each in page["workers"]]


@pytest.mark.virtual_time
async def test_every_node_lists_the_workers_of_all_nodes_in_pages():
    async with open_test_cluster() as cluster:
        await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail"}] * 8})
        claimed = 0
        while claimed < 8:
            claimed += len((await cluster.call(2, "POST", "/v1/queues/mail:claim", {"worker": "b", "max": 8, "wait_s": 5}))["jobs"])
        await cluster.call(3, "POST", "/v1/claims", {"worker": "b", "queues": ["sms", "fax"]})
        await cluster.call(3, "POST", "/v1/queues/sms:claim", {"worker": "a"})
        await cluster.call(1, "POST", "/v1/queues/sms:claim", {"worker": "c"})
        await cluster.call(1, "POST", "/v1/queues/sms:claim", {})
        for node in cluster.nodes:
            first = await cluster.call(node, "GET", "/v1/workers?limit=2")
            second = await cluster.call(1, "GET", f"/v1/workers?limit=2&cursor={first['next_cursor']}")
            assert rows(first) == [("a", ["sms"], 0), ("b", ["fax", "mail", "sms"], 8)]
            assert (rows(second), second["next_cursor"]) == ([("c", ["sms"], 0)], None)
        await cluster.nodes[3].crash()
        await cluster.wait_led()
        assert [name for name, _, _ in rows(await cluster.call(1, "GET", "/v1/workers"))] == ["b", "c"]


async def test_an_idle_worker_is_forgotten_after_ten_minutes_and_a_busy_one_is_seen_by_its_heartbeats():
    async with open_test_node() as node:
        client, began = node.client, node.now
        await client.jobs.create("q")
        (job,) = await client.claim("q", worker="busy", lease_s=900)
        await client.claim("q", worker="idle")
        await node.advance(s=600)
        await client.heartbeat(job.lease_token)
        seen = [(each.worker, each.running, each.last_seen_at) for each in (await client.workers.list()).items]
        assert seen == [("busy", 1, began + timedelta(seconds=600)), ("idle", 0, began)]
        await node.advance(s=1)
        assert [each.worker for each in (await client.workers.list()).items] == ["busy"]


async def test_a_worker_has_the_slots_that_its_latest_claim_gave():
    async with open_test_node() as node:
        await node.client.claim("mail", worker="a", slots=8)
        await node.advance(s=1)
        await node.client.claim("sms", worker="a", slots=6)
        await node.client.claim("sms", worker="b")
        assert [each.slots for each in (await node.client.workers.list()).items] == [6, None]
        with pytest.raises(InvalidRequest, match="Wheelsched-Worker-Slots must be a whole number"):
            await node.client.claim("sms", worker="a", slots=-1)


async def test_the_sdks_worker_reports_its_slots():
    async with open_test_node(serve=True) as node:
        app, ran = App(node.url, slots=6), asyncio.Event()

        @app.task("mail")
        async def send(job):
            ran.set()

        await node.client.jobs.create("mail")
        serving = asyncio.create_task(app.serve())
        await ran.wait()
        app.stop()
        await serving
        assert [each.slots for each in (await node.client.workers.list()).items] == [6]


async def test_the_workers_that_were_seen_longest_ago_make_room(monkeypatch):
    monkeypatch.setattr("wheelsched.services.workers.PAIRS_MAX", 2)
    async with open_test_node() as node:
        for name in "abac":
            await node.client.claim("q", worker=name)
        assert [each.worker for each in (await node.client.workers.list()).items] == ["a", "c"]


async def test_a_token_sees_only_its_tenant_and_its_queues(tmp_path):
    async with open_callers(tmp_path) as callers:
        await callers.ok("PUT", "/v1/tenants/other", {})
        mine, theirs = await callers.token("admin", tenant="default"), await callers.token("admin", tenant="other")
        restricted = await callers.token("read", tenant="default", queues=["mail*"])
        await callers.ok("POST", "/v1/jobs", {"queue": "pay"}, token=mine)
        await callers.ok("POST", "/v1/claims", {"worker": "both", "queues": ["pay", "mail-eu"], "wait_s": 10}, token=mine)
        await callers.ok("POST", "/v1/queues/pay:claim", {"worker": "payer"}, token=mine)
        assert rows(await callers.ok("GET", "/v1/workers", token=mine)) == [("both", ["mail-eu", "pay"], 1), ("payer", ["pay"], 0)]
        assert rows(await callers.ok("GET", "/v1/workers", token=restricted)) == [("both", ["mail-eu"], 0)]
        assert rows(await callers.ok("GET", "/v1/workers", token=theirs)) == []


def test_the_command_shows_a_table_or_json(call, fake):
    worker = {"worker": "host-7", "queues": ["mail", "sms"], "running": 3, "last_seen_at": "2026-11-05T09:00:00Z"}
    fake.answers["GET", "/v1/workers"] = 200, {"workers": [worker], "next_cursor": None}
    assert call("workers", "--url", fake.url)[1].splitlines()[-1].split() == ["host-7", "3", "2026-11-05T09:00:00Z", "mail,", "sms"]
    assert json.loads(call("workers", "--json", "--url", fake.url)[1]) == {"workers": [worker]}
