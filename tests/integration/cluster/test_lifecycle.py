"""The life of a cluster with everything real but the disks: nodes meet, are added, drained, removed and replaced under their sockets."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec
import pytest
from structlog.testing import capture_logs

from tests.harness.process import size
from tests.harness.socket_cluster import GROUPS, Disks, SocketCluster, all_there, cluster_of, create, in_memory, is_settled, member
from tests.harness.virtual_loop import LoopClock
from wheelsched.cluster.membership import planner, reconciler
from wheelsched.cluster.transport import Transport
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.settings import ClusterSettings
from wheelsched.model.commands import PutQueue
from wheelsched.model.keys import META_GROUP
from wheelsched.node.build import open_alone
from wheelsched.raft.messages import AnyMessage

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.fixture(autouse=True)
def disks(monkeypatch: pytest.MonkeyPatch) -> Disks:
    return in_memory(monkeypatch)


async def test_a_cluster_is_made_and_takes_in_a_node_and_lets_one_go() -> None:
    names = ("n1", "n2", "n3")
    async with cluster_of(*names, spare=("n4",)) as cluster:
        n1 = cluster.nodes["n1"]
        jobs = await create(n1, 200)
        view = await cluster.view("n3")
        assert [group.name for group in view.groups] == ["0", "1", "2", "3", "meta"]
        assert all(len(group.replicas) == 3 for group in view.groups)

        assert n1.cluster is not None
        address = f"127.0.0.1:{cluster.ports['n4']}"
        assert (await n1.cluster.add("n4", address, address)).state == "joining"
        await cluster.start("n4", (*names, "n4"))
        view = await cluster.wait(lambda view: is_settled(view) and member(view, "n4").state == "active" and member(view, "n4").holds == 3)
        assert sorted(row.holds for row in view.members) == [3, 3, 3, 3]
        assert await all_there(cluster.nodes["n4"], jobs)

        assert cluster.nodes["n4"].cluster is not None
        await cluster.nodes["n4"].cluster.drain("n2")
        view = await cluster.wait(lambda view: is_settled(view) and member(view, "n2").holds == 0 and member(view, "n2").leads == 0)
        jobs += await create(cluster.nodes["n2"], 50)

        await n1.cluster.remove("n2")
        stopped = cluster.running.pop("n2")
        async with asyncio.timeout(30):
            await stopped
        view = await cluster.wait(lambda view: is_settled(view) and "n2" not in [row.name for row in view.members])
        assert {replica.name for group in view.groups for replica in group.replicas} == {"n1", "n3", "n4"}
        assert await all_there(cluster.nodes["n3"], jobs)


@pytest.mark.parametrize("seed", range(size("JOIN_STORIES", 2)))
async def test_a_node_that_was_alone_takes_in_others_with_its_data(disks: Disks, seed: int) -> None:
    """Any of them is killed while each joins, at any moment."""
    names, rng = ("n1", "n2", "n3"), random.Random(seed)
    disks.kept = dict.fromkeys(names)
    cluster = SocketCluster(names)
    settings = msgspec.structs.replace(cluster.settings("n1", names), cluster=ClusterSettings(group_count=GROUPS))
    alone = await open_alone(settings, store=disks.open(settings), clock=LoopClock())
    running = asyncio.create_task(alone.run())
    jobs = await create(alone, 300)
    alone.stop()
    await running
    try:
        await cluster.start("n1", names)
        await cluster.wait(lambda view: is_settled(view) and [row.name for row in view.members] == ["n1"])
        assert await all_there(cluster.nodes["n1"], jobs)
        for name in ("n2", "n3"):
            admin = cluster.nodes["n1"].cluster
            assert admin is not None
            address = f"127.0.0.1:{cluster.ports[name]}"
            await admin.add(name, address, address)
            joining = asyncio.ensure_future(cluster.start(name, names))
            jobs += await create(cluster.nodes["n1"], 50)
            await asyncio.sleep(rng.randrange(40) * 0.05 if seed else 0)
            for _ in range(rng.randrange(30)):
                await asyncio.sleep(0)  # in the midst of what was begun
            victim = rng.choice(sorted(cluster.running)) if seed else "n1"
            await cluster.kill(victim)
            await cluster.start(victim, names)
            await joining
            await cluster.wait(
                lambda view, name=name: (
                    is_settled(view) and [(m.state, m.holds) for m in view.members if m.name == name] == [("active", GROUPS)]
                )
            )  # type: ignore[misc]
        assert await all_there(cluster.nodes["n3"], jobs)
        await cluster.kill("n1")
        await cluster.wait(lambda view: all(group.leader in ("n2", "n3") for group in view.groups), "n2")
        assert await all_there(cluster.nodes["n2"], jobs)
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


async def test_a_node_that_lost_its_data_is_replaced_under_its_name() -> None:
    names = ("n1", "n2", "n3")
    async with cluster_of(*names) as cluster:
        jobs = await create(cluster.nodes["n1"], 100)
        n1 = cluster.nodes["n1"].cluster
        assert n1 is not None
        for _ in range(2):  # the second time the id of its settings is that of a node which was removed
            await cluster.kill("n3")
            await cluster.wait(lambda view: not member(view, "n3").is_up)
            new = await n1.replace("n3", "", "")
            await cluster.start("n3", names)
            view = await cluster.wait(
                lambda view: (
                    is_settled(view)
                    and [(row.name, row.state, row.holds) for row in view.members]
                    == [("n1", "active", 4), ("n2", "active", 4), ("n3", "active", 4)]
                )
            )
            assert member(view, "n3").raft_id == new.raft_id
        assert await all_there(cluster.nodes["n3"], jobs)
        # What it holds is not only on paper.
        await cluster.kill("n2")
        await cluster.wait(lambda view: all(group.leader in ("n1", "n3") for group in view.groups))
        assert await all_there(cluster.nodes["n3"], jobs)


async def test_a_replacement_is_not_ready_before_it_has_all_its_groups() -> None:
    names = ("n1", "n2", "n3")
    async with cluster_of(*names) as cluster:
        await cluster.kill("n3")
        await cluster.wait(lambda view: not member(view, "n3").is_up)
        await cluster.nodes["n1"].cluster.replace("n3", "", "")
        node = await cluster.start("n3", names)
        async with asyncio.timeout(60):
            while not node.readiness().ready:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert all(node.leaders.own_id in node.replicas.configuration(group).voters for group in range(GROUPS))
        assert cluster.nodes["n1"].readiness().ready


async def test_a_node_that_starts_again_knows_those_that_were_replaced(disks: Disks) -> None:
    """By the settings alone it would reach nobody, and wait ten seconds to hear what time it is."""
    names = ("n1", "n2", "n3")
    disks.kept["n1"] = None
    async with cluster_of(*names) as cluster:
        for name in ("n2", "n3"):
            await cluster.kill(name)
            await cluster.wait(lambda view, name=name: not member(view, name).is_up)  # type: ignore[misc]
            admin = cluster.nodes["n1"].cluster
            assert admin is not None
            new = await admin.replace(name, "", "")
            await cluster.start(name, names)
            await cluster.wait(
                lambda view, raft_id=new.raft_id: is_settled(view) and [(m.raft_id, m.holds) for m in view.members].count((raft_id, 4)) == 1  # type: ignore[misc]
            )
        await cluster.stop("n1")
        with capture_logs() as logs:
            await cluster.start("n1", names)
        assert "clocks_unknown" not in [entry["event"] for entry in logs]


async def test_leaderships_can_be_handed_over_by_hand() -> None:
    async with cluster_of("n1", "n2", "n3") as cluster:
        n1 = cluster.nodes["n1"].cluster
        assert n1 is not None
        leader = next(group.leader for group in (await cluster.view()).groups if group.name == "2")
        to = next(name for name in ("n1", "n2", "n3") if name != leader)
        await n1.transfer("2", to)
        await cluster.wait(lambda view: next(group.leader for group in view.groups if group.name == "2") == to)


async def test_whoever_is_behind_a_slow_link_lets_others_lead(monkeypatch: pytest.MonkeyPatch) -> None:
    """With 200 ms each way it is heard, so nobody else is elected; but each leader lease is over when it is confirmed."""
    monkeypatch.setattr(planner, "YOUNG_MS", 0)
    monkeypatch.setattr(reconciler, "UNEVEN_MS", 1_000)
    async with cluster_of("n1", "n2", "n3") as cluster:
        slow = max(cluster.nodes.values(), key=lambda node: len(node.dispatcher.led))
        others = [node for node in cluster.nodes.values() if node is not slow]
        send, request = Transport.send, Transport.request
        own, own_id = slow.replicas._peers, slow.replicas.node_id

        def send_slowly(transport: Transport, to: int, messages: Sequence[tuple[int, AnyMessage]]) -> None:
            asyncio.get_running_loop().call_later(0.2 * (transport is own or to == own_id), send, transport, to, list(messages))

        async def ask_slowly(transport: Transport, to: int, *arguments: Any) -> bytes:
            await asyncio.sleep(0.4 * (to == own_id))
            return await request(transport, to, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(Transport, "send", send_slowly)
            for node in others:
                patch.setattr(node.membership.reconciler, "_ask", partial(ask_slowly, node.replicas._peers))
            await asyncio.sleep(3)
            for _ in range(20):  # and it is not handed any back
                assert slow.replicas.node_id not in map(others[0].replicas.leader_of, range(GROUPS))
                await asyncio.sleep(0.25)
            await cluster.wait(lambda _: sum(len(node.dispatcher.led) for node in others) == GROUPS)
        await cluster.wait(lambda _: bool(slow.dispatcher.led))


async def test_answers_that_cannot_be_read_end_no_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """As of a node with another release."""
    async with cluster_of("n1", "n2", "n3") as cluster:
        node = next(node for node in cluster.nodes.values() if not node.replicas.leads(META_GROUP))
        assert node.remote_claims is not None

        async def odd(*_arguments: object, **_options: object) -> bytes:
            return msgspec.msgpack.encode("odd")

        with monkeypatch.context() as patch:
            for part in (node.leaders, node.remote_claims, node.remote_claims.demand, node.remote_claims.offers._batcher, node.allowances):
                patch.setattr(part, "_request", odd)
            node.leaders.propose_later(META_GROUP, PutQueue("default", "later"))
            assert await node.claim("default", ["q"], jobs_max=1, lease_ms=None, wait_ms=5_000, worker="w") == []
        await asyncio.sleep(5)
        assert not node.leaders.has_waiting
        assert await node.queues.view("default", "later") is not None


async def test_a_node_that_is_behind_signs_from_the_first_callback_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """The key is made by the leader of the meta group, and known there first."""
    async with cluster_of("n1", "n2", "n3") as cluster:
        node = next(node for node in cluster.nodes.values() if not node.replicas.leads(META_GROUP))
        receive = node.replicas.on_messages

        def receive_late(sender: int, batch: Sequence[tuple[int, AnyMessage]]) -> None:
            asyncio.get_running_loop().call_later(0.05, receive, sender, batch)

        monkeypatch.setattr(node.replicas, "on_messages", receive_late)
        assert await node.signing.live("default")


@pytest.mark.parametrize("leaver", ["n1", "n2"])
async def test_two_nodes_become_one_with_force(leaver: str) -> None:
    stayer = "n2" if leaver == "n1" else "n1"
    async with cluster_of("n1", "n2") as cluster:
        jobs = await create(cluster.nodes[stayer], 20)
        with pytest.raises(InvalidRequest, match="force"):
            await cluster.nodes[stayer].cluster.remove(leaver)
        await cluster.nodes[stayer].cluster.remove(leaver, force=True)
        await asyncio.wait_for(cluster.running.pop(leaver), 60)
        await cluster.wait(lambda view: is_settled(view) and [row.name for row in view.members] == [stayer], stayer)
        assert await all_there(cluster.nodes[stayer], jobs + await create(cluster.nodes[stayer], 20))


@pytest.mark.parametrize("asked", ["n1", "n2"])
async def test_a_node_that_is_up_is_not_replaced_whichever_node_is_asked(asked: str) -> None:
    async with cluster_of("n1", "n2", "n3") as cluster:
        with pytest.raises(InvalidRequest, match="n1 is up"):
            await cluster.nodes[asked].cluster.replace("n1", "", "")
