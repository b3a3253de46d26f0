"""A node obeys a cluster-wide change or responds with 503, and that costs healthy nodes nothing."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

import pytest

from tests.harness.cluster import GROUP_COUNT, TestCluster
from tests.harness.replicas import drop_meta_messages
from tests.integration.cluster.test_reachability import lead, ready
from wheelsched.cluster.routing.meta_gate import STALE
from wheelsched.core.errors import Unauthenticated, Unavailable
from wheelsched.core.tokens import new_token
from wheelsched.model.keys import META_GROUP
from wheelsched.raft import make_configuration

pytestmark = [pytest.mark.virtual_time, pytest.mark.blocking_allowed, pytest.mark.slow]

PROMISE_S = 10


@asynccontextmanager
async def running(tmp_path, data_voters=(1, 2, 3)):
    """Yield three nodes, of which n1 alone votes in the meta group and n2 leads the others, with an admin's and a user's way to call."""
    (tmp_path / "admin").write_text(admin_token := new_token())
    cluster = TestCluster(3, seed=0, settings={"auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin")}})
    cluster.configurations = dict.fromkeys(range(GROUP_COUNT), make_configuration(data_voters))
    cluster.configurations[META_GROUP] = make_configuration((1,), learners=(2, 3))
    try:
        for node in cluster.nodes.values():
            await node.start()
        await cluster.wait_led()
        admin = partial(cluster.call, Authorization=f"Bearer {admin_token}")
        token = await admin(1, "POST", "/v1/tokens", {"name": "user", "scopes": ["read", "produce", "work"]})
        await lead(cluster, dict.fromkeys(range(GROUP_COUNT), 2))
        yield cluster, admin, partial(cluster.call, Authorization=f"Bearer {token['token']}")
        assert not cluster.loop.failures
    finally:
        await cluster.close()


async def revoke(admin):
    [token] = (await admin(1, "GET", "/v1/tokens"))["tokens"]
    await admin(1, "DELETE", f"/v1/tokens/{token['token_id']}")


def terms(cluster):
    return [cluster.face(2).replicas.term_of(group) for group in range(GROUP_COUNT)]


@pytest.mark.parametrize("fault", ["lag", "lag behind an older release", "broken link"])
async def test_a_node_that_missed_a_revocation_stops_serving_and_leading_until_it_has_caught_up(tmp_path, monkeypatch, fault):
    async with running(tmp_path) as (cluster, admin, user):
        poll = asyncio.create_task(user(2, "POST", "/v1/queues/mail:claim", {"wait_s": 60}))
        feed = asyncio.create_task(user(2, "GET", f"/v1/events?wait_s={PROMISE_S}"))
        await asyncio.sleep(0.5)
        if fault == "broken link":
            cluster.network.cut_all([(1, 2), (2, 1)])
        else:
            drop_meta_messages(monkeypatch, cluster.face(2))
        if "older" in fault:
            monkeypatch.setattr(cluster.face(1).meta_gate, "mark_for_peers", lambda: None)
        await revoke(admin)
        await asyncio.sleep(PROMISE_S)
        assert poll.done() and (isinstance(poll.exception(), Unavailable) or poll.result() == {"jobs": []})
        with pytest.raises(Unavailable):
            await feed
        for caller in (user, admin):
            with pytest.raises(Unavailable, match=STALE):
                await caller(2, "POST", "/v1/jobs", {"queue": "mail"})
        assert ready(cluster) == [1, 3] and (await admin(2, "GET", "/status"))["led"] == []
        assert await cluster.call(2, "GET", "/livez")
        monkeypatch.undo()
        cluster.heal()
        await cluster.wait_led()
        with pytest.raises(Unauthenticated):
            await user(2, "GET", "/v1/jobs")


async def test_a_node_that_was_frozen_checks_before_its_first_response(tmp_path):
    async with running(tmp_path) as (cluster, admin, user):
        cluster.loop.pause(2)
        await asyncio.sleep(1.5)  # gossip from before the revocation piles up
        await revoke(admin)
        await asyncio.sleep(PROMISE_S)
        cluster.loop.resume(2)
        with pytest.raises(Unauthenticated):
            await user(2, "GET", "/v1/jobs/none")


@pytest.mark.parametrize("voters", [(2,), (2, 3)])
async def test_a_stale_node_keeps_a_group_that_nobody_can_take_but_obeys_nothing_outdated(tmp_path, monkeypatch, voters):
    async with running(tmp_path, voters) as (cluster, admin, user):
        await user(1, "POST", "/v1/jobs", {"queue": "mail"})
        [held] = (await user(1, "POST", "/v1/queues/mail:claim", {"wait_s": 5, "lease_s": 60}))["jobs"]
        for node in voters:
            drop_meta_messages(monkeypatch, cluster.face(node))
        await admin(1, "PUT", "/v1/queues/mail", {"private": True})
        await asyncio.sleep(PROMISE_S)
        before = terms(cluster)
        job = await user(1, "POST", "/v1/jobs", {"queue": "mail", "payload": "confidential"})
        await user(1, "POST", f"/v1/attempts/{held['lease_token']}:heartbeat", {})
        await user(1, "POST", f"/v1/attempts/{held['lease_token']}:complete", {"outcome": "succeeded"})
        with pytest.raises(Unavailable):
            await user(1, "GET", f"/v1/jobs/{job['job_id']}")
        assert await user(1, "POST", "/v1/queues/mail:claim", {"wait_s": 1}) == {"jobs": []}
        assert terms(cluster) == before
        monkeypatch.undo()
        assert (await user(1, "POST", "/v1/queues/mail:claim", {"wait_s": 5}))["jobs"]


async def test_nodes_serve_and_restart_while_the_meta_group_has_no_leader(tmp_path):
    async with running(tmp_path) as (cluster, _, user):
        await cluster.nodes[1].crash()
        for _ in range(20 * PROMISE_S):
            await asyncio.sleep(0.05)
            assert ready(cluster) == [2, 3] and all(cluster.face(node).meta_gate.is_open() for node in (2, 3))
        await cluster.nodes[3].stop()
        await cluster.nodes[3].start()
        await user(3, "POST", "/v1/jobs", {"queue": "mail"})
        assert (await user(3, "POST", "/v1/queues/mail:claim", {"wait_s": 5}))["jobs"]
