"""Changing some settings of a queue or a tenant keeps the others, whatever else happens at the same time."""

import asyncio
from contextlib import suppress

import pytest

from tests.harness.cluster import open_test_cluster
from wheelsched.api.forwarding import NEW_REQUEST
from wheelsched.client import RetryPolicy
from wheelsched.core.errors import InvalidRequest, NotFound, OutcomeUnknown, Unavailable
from wheelsched.model.keys import META_GROUP
from wheelsched.testing import open_test_node
from wheelsched.worker.tasks.queue_settings import _store

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

PAIRS = {"queues": ({"private": True}, {"max_concurrency_per_key": 1}), "tenants": ({"weight": 3}, {"max_pending": 7})}


async def patch_patiently(cluster, node, path, body):
    for _ in range(20):
        with suppress(Unavailable, OutcomeUnknown):
            return await cluster.call(node, "PATCH", path, body)
        await asyncio.sleep(0.1)
    raise AssertionError(f"{path} could not be changed")


@pytest.mark.parametrize("kind", PAIRS)
@pytest.mark.parametrize("fault", ["none", "transfer", "isolation"])
async def test_fifty_concurrent_pairs_of_changes_lose_none(kind, fault):
    async with open_test_cluster(latency_ms=2) as cluster:
        paths = [f"/v1/{kind}/name-{number}" for number in range(50)]
        if kind == "tenants":
            await asyncio.gather(*(cluster.call(1, "PUT", path, {}) for path in paths))
        requests = [(path, body) for path in paths for body in PAIRS[kind]]
        changing = asyncio.gather(*(patch_patiently(cluster, 1 + index % 3, *request) for index, request in enumerate(requests)))
        leader = cluster.face(1).leaders.leader_of(META_GROUP)
        await asyncio.sleep(0.1)
        if fault == "transfer":
            cluster.face(leader).replicas.transfer(META_GROUP, cluster.others(leader)[0])
        elif fault == "isolation":
            cluster.isolate(leader)
            await asyncio.sleep(3)
            cluster.heal()
        await changing
        assert fault == "none" or cluster.face(leader).replicas.term_of(META_GROUP) > 2
        await cluster.wait_led()
        await cluster.face(1).tenants.wait_known()
        wanted = PAIRS[kind][0] | PAIRS[kind][1]
        for path in paths:
            assert (await cluster.call(1, "GET", path))["settings"].items() >= wanted.items()


@pytest.mark.parametrize("kind", PAIRS)
async def test_a_change_does_not_undo_a_concurrent_put(kind):
    async with open_test_cluster(latency_ms=2) as cluster:
        path, (put, patch) = f"/v1/{kind}/name", PAIRS[kind]
        for node in cluster.nodes:
            await cluster.call(1, "PUT", path, {})
            await asyncio.gather(cluster.call(node, "PUT", path, put), cluster.call(node, "PATCH", path, patch))
            await cluster.face(1).tenants.wait_known()
            assert (await cluster.call(1, "GET", path))["settings"].items() >= put.items()


async def test_a_change_that_a_node_of_0_10_0_forwards_is_served(monkeypatch):
    async with open_test_cluster(cluster={"group_count": 4}) as cluster:
        leader = cluster.face(1).leaders.leader_of(META_GROUP)
        monkeypatch.setattr("wheelsched.api.forwarding.REQUEST", NEW_REQUEST)
        changed = await cluster.call(cluster.others(leader)[0], "PATCH", "/v1/queues/mail", {"ordered_keys": True})
        assert changed["settings"]["ordered_keys"]


async def test_nested_settings_are_merged_and_null_restores_a_default():
    async with open_test_node() as node:
        queues = node.client.queues
        rewrites = [{"from": "https://old.example.com", "to": "https://new.example.com"}]
        retry = RetryPolicy(max_attempts=3, initial_backoff_s=2)
        await queues.put("mail", weights={"bulk": 9}, retry=retry, lease_s=7, rate_per_s=0.5, callback_rewrites=rewrites)
        await queues.pause("mail")
        queue = await queues.set("mail", weights={"critical": 50}, retry=RetryPolicy(for_s=60), lease_s=None)
        settings = queue.settings
        assert (queue.paused, settings.lease_s, settings.rate_per_s, len(settings.callback_rewrites)) == (True, 45, 0.5, 1)
        assert settings.weights == {"critical": 50, "default": 25, "bulk": 9}
        assert settings.retry == {"for_s": 60, "initial_backoff_s": 2}
        assert (await queues.set("mail", retry=None)).settings.retry is None


async def test_a_worker_replaces_the_whole_retry_policy():
    async with open_test_node() as node:
        await node.client.queues.put("mail", retry=RetryPolicy(for_s=60, initial_backoff_s=2), max_concurrency=3)
        await _store(node.client, "mail", {"retry": {"max_attempts": 4}})
        settings = (await node.client.queues.get("mail")).settings
        assert (settings.retry, settings.max_concurrency) == ({"max_attempts": 4}, 3)


async def test_an_invalid_change_is_rejected():
    async with open_test_node() as node:
        await node.client.queues.set("mail", max_concurrency_per_key=2)
        for changes in ({"ordered_keys": True}, {"max_concurency": None}, {"retry": {"attempts": None}}, {"weights": 3}):
            with pytest.raises(InvalidRequest):
                await node.client.queues.set("mail", **changes)
        with pytest.raises(NotFound):
            await node.client.tenants.set("nobody", weight=2)


async def test_new_labels_keep_the_name_of_a_job_and_of_a_schedule():
    async with open_test_node() as node:
        client, labels = node.client, {"task": "refund", "wheelsched.app": "shop", "order": "1"}
        job = await client.jobs.create("mail", delay_s=60, labels=labels)
        await client.schedules.put("daily", "mail", cron="@daily", labels=labels)
        kept = {"task": "refund", "wheelsched.app": "shop", "team": "a"}
        assert (await client.jobs.set(job.job_id, labels={"team": "a"})).labels == kept
        assert (await client.schedules.set("daily", labels={"team": "a"})).labels == kept
