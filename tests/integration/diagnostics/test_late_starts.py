"""The counters of first starts and of late ones, by tenant and by priority."""

import asyncio
from collections import Counter

import pytest

from tests.harness.callers import open_callers
from tests.harness.calling import OK, on_virtual_loop, open_calling
from tests.harness.http import call
from tests.harness.node import open_test_node
from tests.harness.socket_cluster import cluster_of, in_memory
from tests.integration.diagnostics.test_monitoring import scrape
from wheelsched.runtime.first_starts import FirstStartCounters


def counts(seen, kind):
    """Return the first starts and the late ones, by the value of the label `kind`."""
    labels = [key.split()[1] for key in seen if key.startswith(f"{kind}_first_starts_total ")]
    return {label: (seen[f"{kind}_first_starts_total {label}"], seen[f"{kind}_late_starts_total {label}"]) for label in labels}


@pytest.mark.parametrize(("late_s", "by_tenant", "by_priority"), [(1, 0, 0), (1.001, 1, 0), (5, 1, 0), (5.001, 1, 1)])
async def test_a_start_is_late_after_one_second_for_its_tenant_and_five_for_its_priority(late_s, by_tenant, by_priority):
    async with open_test_node() as node:
        await node.create_many([{"priority": "critical"}] * 2 + [{"priority": "bulk"}] * 3)
        await node.advance(s=late_s)
        assert len(await node.claim(jobs_max=5)) == 5
        seen = await scrape(node.node)
        assert counts(seen, "tenant") == {"default": (5, 5 * by_tenant)}
        assert counts(seen, "priority") == {"critical": (2, 2 * by_priority), "default": (0, 0), "bulk": (3, 3 * by_priority)}


async def test_retries_and_flexible_jobs_do_not_count():
    async with open_test_node() as node:
        await node.create()
        await node.complete(*await node.claim(), "retryable_failure")
        await node.create(window_s=10)
        await node.advance(s=600)
        assert len(await node.claim(jobs_max=5)) == 2
        assert counts(await scrape(node.node), "tenant") == {"default": (1, 0)}


async def test_tenants_appear_before_their_first_start_and_share_a_label_beyond_the_limit(tmp_path):
    async with open_callers(tmp_path) as callers:
        node = callers.node.node
        node.metrics.first_starts = FirstStartCounters(labels_max=1)
        for tenant in ("acme", "bolt", "default"):
            await callers.ok("POST", "/v1/jobs", {"queue": "mail"}, tenant=tenant)
        assert counts(await scrape(node), "tenant") == {"acme": (0, 0), "other": (0, 0)}
        await callers.node.advance(s=2)
        for tenant in ("acme", "bolt", "default"):
            await callers.ok("POST", "/v1/queues/mail:claim", {}, tenant=tenant)
        assert counts(await scrape(node), "tenant") == {"acme": (1, 1), "other": (2, 2)}


def test_a_tenant_without_queues_frees_its_label():
    counters = FirstStartCounters(labels_max=2)

    def labels(*tenants):
        return {sample[1][0] for sample in counters.samples(tenants) if sample and sample[0].startswith("tenant")}

    assert labels("a", "b", "c") == {"a", "b", "other"}
    assert labels("b", "c") == {"b", "c", "other"}


def test_callbacks_count():
    async def run():
        async with open_calling(lambda host, job, now: OK) as calling:
            await calling.create(count=3, priority="critical")
            await asyncio.sleep(2)
            assert counts(await scrape(calling.node), "priority")["critical"] == (3, 0)

    on_virtual_loop(run())


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_three_nodes_count_each_start_once(monkeypatch):
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3") as cluster:
        first = cluster.nodes["n1"]
        for number in range(20):
            await call(first, "POST", "/v1/jobs", {"queue": "mail", "priority": "critical", "job_key": f"key-{number}"})
        await asyncio.sleep(6)
        claimed = 0
        while claimed < 20:
            claimed += len((await call(first, "POST", "/v1/queues/mail:claim", {"max": 20, "wait_s": 1}))["jobs"])
        total = Counter()
        for node in cluster.nodes.values():
            total.update(await scrape(node))
        assert counts(total, "tenant") == {"default": (20, 20)}
        assert counts(total, "priority")["critical"] == (20, 20)
