"""A node that lags in the meta group gives no wrong answer meanwhile, and ends up the same whether the log or a snapshot updates it."""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest

from tests.harness.http import call
from tests.harness.replicas import drop_meta_messages
from tests.harness.socket_cluster import GROUPS, cluster_of, in_memory
from wheelsched.cluster.membership import reconciler
from wheelsched.cluster.routing import meta_gate
from wheelsched.core.errors import Unavailable
from wheelsched.core.schemas.callbacks import origin_of
from wheelsched.model.keys import META_GROUP
from wheelsched.model.rows import CALLBACK_INDEX_BASE, TIMER
from wheelsched.node import build
from wheelsched.scheduler.parking.parked_jobs import ReadyQueueRef

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

SHORT_LOG = {"compact_entries": 8, "keep_entries": 8}
UPDATES = {
    "log": {},
    "one batch": SHORT_LOG,
    "slices": SHORT_LOG | {"small_snapshot_rows": 0, "copy_rows": 2},
    "files": SHORT_LOG | {"file_snapshot_bytes_min": 0},
}
each_update = pytest.mark.parametrize("update", UPDATES)


@asynccontextmanager
async def three_nodes(monkeypatch, update="log"):
    """Yield a cluster in which n1 leads the meta group and n2 all other groups."""
    in_memory(monkeypatch).kept["n3"] = None
    monkeypatch.setattr(build, "RaftReplicaSettings", partial(build.RaftReplicaSettings, **UPDATES[update]))
    monkeypatch.setattr(reconciler, "plan_transfer", lambda _: None)
    async with cluster_of("n1", "n2", "n3", spare=["n4"]) as cluster:
        n1, n2 = cluster.nodes["n1"], cluster.nodes["n2"]
        for group, name in {"meta": "n1", **dict.fromkeys(range(GROUPS), "n2")}.items():
            await asyncio.sleep(1)
            await call(n1, "POST", f"/v1/cluster/groups/{group}:transfer", {"to": name})
        await cluster.wait(lambda _: n1.replicas.leads(META_GROUP) and len(n2.dispatcher.led) == GROUPS)
        yield cluster, n1, n2


@asynccontextmanager
async def lagging(node, leader):
    """Drop the meta group's messages to `node`. After the block, write more than a short log keeps, and let the node catch up."""
    await node.leaders.catch_up()
    with pytest.MonkeyPatch.context() as patch:
        drop_meta_messages(patch, node)
        yield
        for number in range(30):
            await call(leader, "PUT", f"/v1/queues/other-{number}", {})
            await asyncio.sleep(0.05)
    await retried(node.leaders.catch_up)


async def retried(request):
    async with asyncio.timeout(60):
        while True:
            with suppress(Unavailable):
                return await request()
            await asyncio.sleep(0.05)


@each_update
async def test_a_resumed_queue_serves_the_worker_that_is_waiting(monkeypatch, update):
    async with three_nodes(monkeypatch, update) as (_, n1, n2):
        job = await call(n2, "POST", "/v1/jobs", {"queue": "mail"})
        await call(n1, "POST", "/v1/queues/mail:pause")
        async with lagging(n2, n1):
            poll = asyncio.create_task(call(n2, "POST", "/v1/queues/mail:claim", {"wait_s": 20}))
            await call(n1, "POST", "/v1/queues/mail:resume")
        assert [each["job_id"] for each in (await asyncio.wait_for(poll, 1))["jobs"]] == [job["job_id"]]


@each_update
async def test_making_a_queue_private_invalidates_cached_responses(monkeypatch, update):
    async with three_nodes(monkeypatch, update) as (_, n1, n2):
        async with lagging(n2, n1):
            epoch = n2.queues.privacy_epochs["default"]  # part of the key of each cached response
            await call(n1, "PUT", "/v1/queues/mail", {"private": True})
        assert n2.queues.privacy_epochs["default"] > epoch


@pytest.mark.parametrize(
    ("update", "recreated"),
    [
        pytest.param(update, when, marks=[] if when == "during the lag" or update == "one batch" else [pytest.mark.soak])
        for update in UPDATES
        for when in ("during the lag", "after the lag", "never")
    ],
)
async def test_a_tenant_sees_its_own_workers_and_broadcasts_but_not_those_of_a_namesake(monkeypatch, update, recreated):
    async with three_nodes(monkeypatch, update) as (cluster, n1, n2):
        as_acme = partial(call, n2, Wheelsched_Tenant="acme")
        await call(n1, "PUT", "/v1/tenants/acme")
        cursor = (await as_acme("GET", "/v1/broadcasts?channel=news"))["next_cursor"]
        await as_acme("POST", "/v1/broadcasts", {"messages": [{"channel": "news", "payload": "earlier"}]})
        await as_acme("POST", "/v1/jobs", {"queue": "mail", "labels": {"task": "earlier"}})
        [job] = (await as_acme("POST", "/v1/queues/mail:claim", {"worker": "earlier", "wait_s": 5}))["jobs"]
        await as_acme("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})
        async with lagging(n2, n1):
            if recreated != "never":
                await call(n1, "DELETE", "/v1/tenants/acme")
                await cluster.wait(lambda _: "acme" not in n1.access.tenants())
            if recreated != "after the lag":
                await call(n1, "PUT", "/v1/tenants/acme", {"weight": 2})
                await call(n1, "PUT", "/v1/queues/mail", {}, Wheelsched_Tenant="acme")
        await call(n1, "PUT", "/v1/tenants/acme")
        paths = ("/v1/workers", "/v1/tasks", f"/v1/broadcasts?channel=news&cursor={cursor}")
        assert {path: "earlier" in str(await as_acme("GET", path)) for path in paths} == dict.fromkeys(paths, recreated == "never")


async def test_forgetting_a_deleted_tenant_requeues_the_parked_callbacks_of_its_namesake(monkeypatch):
    async with three_nodes(monkeypatch) as (_, _, n2):
        queue = n2.dispatcher.queues.ensure("acme", "hooks")
        ref = ReadyQueueRef(queue, 0, CALLBACK_INDEX_BASE)
        n2.dispatcher.callbacks.targets.park("acme", origin_of("http://127.0.0.1:9"), ref, TIMER.pack(10_000, 1, 1, 0))
        assert queue.callback_count == 0
        n2.dispatcher.forget_tenant("acme")
        assert queue.callback_count == 1


@pytest.mark.parametrize("key", ["order-7", '"order-7"', "wheelsched-retry:order-7"])
async def test_a_create_that_is_retried_on_a_joining_node_returns_the_same_job(monkeypatch, key):
    async with three_nodes(monkeypatch) as (cluster, n1, _):
        create = ("POST", "/v1/jobs", {"queue": "mail"})
        first = await call(n1, *create, Idempotency_Key=key)
        second = await retried(partial(call, await cluster.add("n4"), *create, Idempotency_Key=key))
        assert second["job_id"] == first["job_id"]


@pytest.mark.parametrize("operation", ["drain", "remove", "replace", "transfer", "reactivate"])
async def test_an_operator_is_asked_to_retry_while_the_member_table_is_stale(monkeypatch, operation):
    async with three_nodes(monkeypatch) as (cluster, n1, n2), lagging(n2, n1):
        await cluster.add("n4")
        await call(n1, "POST", "/v1/cluster/nodes/n3:drain")
        address = f"127.0.0.1:{cluster.ports['n3']}"
        requests = {
            "drain": ("POST", "/v1/cluster/nodes/n4:drain"),
            "remove": ("DELETE", "/v1/cluster/nodes/n4"),
            "replace": ("POST", "/v1/cluster/nodes", {"id": "n4", "replace": True}),
            "transfer": ("POST", "/v1/cluster/groups/0:transfer", {"to": "n4"}),
            "reactivate": ("POST", "/v1/cluster/nodes", {"id": "n3", "http": address, "peer": address}),
        }
        with pytest.raises(Unavailable):
            await call(n2, *requests[operation])


def cached_state(node):
    queues = node.dispatcher.queues
    return {
        "tenants": node.access.tenants(),
        "tokens": node.access._callers,
        "caps": {tenant: cap.max_concurrency for tenant, cap in queues._tenant_caps.items()},
        "queues": {(queue.tenant, queue.name): queue.settings for queue in queues},
        "registered": set(node.queues.cached_rows()),
        "pauses": node.timed_pauses._until_ms,
        "sinks": {(tenant, name): sink.row for tenant, sinks in node.sinks._sinks.items() for name, sink in sinks.items()},
    }


async def delete_tenants(cluster, node, *tenants):
    for tenant in tenants:
        await call(node, "DELETE", f"/v1/tenants/{tenant}")
    await cluster.wait(lambda _: node.access.tenants().keys().isdisjoint(tenants))


@pytest.mark.slow
async def test_the_log_a_snapshot_and_a_restart_leave_the_same_caches(monkeypatch):
    async def set_up(tenant, name):
        as_tenant = partial(call, n1, Wheelsched_Tenant=tenant)
        await call(n1, "PUT", f"/v1/tenants/{tenant}", {"max_concurrency": len(name)})
        await as_tenant("POST", f"/v1/queues/{name}:pause", {"for_s": 3_600})
        await as_tenant("PUT", f"/v1/sinks/{name}", {"url": "http://127.0.0.1:9/"})
        return await as_tenant("POST", "/v1/tokens", {"name": name, "scopes": ["read"]})

    async with three_nodes(monkeypatch, "one batch") as (cluster, n1, n2):
        *_, token = [await set_up(tenant, "old") for tenant in ("deleted", "recreated", "kept")]
        async with lagging(n2, n1):
            await delete_tenants(cluster, n1, "deleted", "recreated")
            for path in ("queues/old", "sinks/old", f"tokens/{token['token_id']}"):
                await call(n1, "DELETE", f"/v1/{path}", Wheelsched_Tenant="kept")
            for tenant in ("recreated", "kept"):
                await set_up(tenant, "newer")
        await cluster.nodes["n3"].leaders.catch_up()
        await cluster.stop("n3")
        restarted = await cluster.start("n3", ["n1", "n2", "n3"])
        assert all(cached_state(n1).values())
        assert cached_state(n1) == cached_state(n2) == cached_state(restarted)


@pytest.mark.slow
@pytest.mark.parametrize("update", ["log", "one batch"])
async def test_a_recreated_tenant_has_its_own_jobs_and_none_of_its_namesakes_errors(monkeypatch, update):
    monkeypatch.setattr(meta_gate, "LAG_MS_MAX", 600_000)  # so that the lagging node keeps leading
    async with three_nodes(monkeypatch, update) as (cluster, n1, n2):
        as_acme = partial(call, n1, Wheelsched_Tenant="acme")
        await call(n1, "PUT", "/v1/tenants/acme")
        await as_acme("POST", "/v1/jobs", {"queue": "mail"})
        [job] = (await as_acme("POST", "/v1/queues/mail:claim", {"wait_s": 5}))["jobs"]
        failure = {"outcome": "fatal_failure", "error": {"type": "Bounce", "message": "confidential"}}
        await as_acme("POST", f"/v1/attempts/{job['lease_token']}:complete", failure)
        assert "confidential" in str((await as_acme("GET", "/v1/overview"))["trouble"])
        async with lagging(n2, n1):
            await delete_tenants(cluster, n1, "acme")
            await call(n1, "PUT", "/v1/tenants/acme")
            await as_acme("POST", "/v1/jobs", {"queue": "mail"})
        assert "confidential" not in str((await as_acme("GET", "/v1/overview"))["trouble"])
        assert (await as_acme("POST", "/v1/queues/mail:claim", {"wait_s": 2}))["jobs"]
