"""A cluster switches to a new format once every member offers it, whoever crashes or joins meanwhile."""

from __future__ import annotations

import asyncio
import itertools

import pytest
from msgspec.structs import replace

from tests.harness.cluster import open_test_cluster
from tests.harness.socket_cluster import SocketCluster, all_there, create, in_memory, is_settled, member
from tests.support.builders import EngineGroup
from wheelsched.core.settings import SettingsError
from wheelsched.model import keys
from wheelsched.model.commands import ChangeMembers, RaiseFormat
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_SERVED
from wheelsched.node.format_upgrade import OFFERED
from wheelsched.runtime.config import load_settings
from wheelsched.store.format import directory_format
from wheelsched.testing import TestNode

pytestmark = pytest.mark.virtual_time
PREVIOUS = NEWEST_FORMAT - 1


def formats_of(node):
    return {node.replicas.group_state(group).format for group in (*range(node.group_count), keys.META_GROUP)}


async def until(holds):
    async with asyncio.timeout(60):
        while not holds():  # noqa: ASYNC110  # virtual time
            await asyncio.sleep(0.05)


def without_cap(settings):
    return replace(settings, cluster=replace(settings.cluster, format_max=0))


@pytest.mark.slow
async def test_a_new_cluster_and_a_cluster_with_a_cap():
    for format_max, expected in ((0, NEWEST_FORMAT), (PREVIOUS, PREVIOUS)):
        async with open_test_cluster(cluster={"group_count": 4, "format_max": format_max}) as cluster:
            await asyncio.sleep(5)
            assert [formats_of(cluster.face(node)) for node in cluster.nodes] == [{expected}] * 3


async def test_a_format_max_that_is_not_served_is_rejected_in_a_file_and_by_a_test_node():
    remedy = "remove the setting on release 0.10.0 first"
    with pytest.raises(SettingsError, match=remedy):
        load_settings(None, overrides={"cluster.format_max": OLDEST_SERVED - 1})
    with pytest.raises(ValueError, match=remedy):
        await TestNode(settings={"cluster": {"format_max": OLDEST_SERVED - 1}}).open()


async def switch_with_a_crash(step, role):
    """Crash a node after the logs have changed `step` times during the switch. Return whether the switch took that long."""
    async with open_test_cluster(cluster={"group_count": 4, "format_max": PREVIOUS}) as cluster:
        await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q", "delay_s": 9_000}] * 8})
        await asyncio.sleep(1)

        def rows():
            return [[node.store.scan(family, b"", b"", 1_000) for family in keys.STATE_FAMILIES] for node in cluster.nodes.values()]

        def progress():
            statuses = [node.face.replicas.status(group) for node in cluster.up() for group in cluster.groups]
            return [(status.last_index, status.applied) for status in statuses]

        def has_switched():
            return all(formats_of(node.face) == {NEWEST_FORMAT} for node in cluster.up())

        before = rows()
        leader = next(node for node in cluster.nodes.values() if node.face.replicas.leads(keys.META_GROUP))
        victim = leader if role == "leader" else cluster.nodes[cluster.others(leader.node_id)[0]]
        cluster.settings = without_cap(cluster.settings)
        for node in cluster.up():  # as though each had been restarted without the cap
            node.face.upgrade._offered = NEWEST_FORMAT
            node.face.upgrade.wake()
        for _ in range(step):
            seen = progress()
            for turn in itertools.count():
                if progress() != seen or has_switched():
                    break
                await asyncio.sleep(0 if turn < 50 else 0.001)
        was_under_way = not has_switched()
        await victim.crash(0.0)
        await asyncio.sleep(2)
        await victim.start()
        await until(has_switched)
        assert rows() == before
        return was_under_way


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_crash_at_every_step_of_the_switch_changes_no_row(role):
    step = 0
    while await switch_with_a_crash(step, role):
        step += 1
    assert step >= 5


@pytest.mark.slow
async def test_a_member_that_is_down_holds_the_switch_and_late_nodes_catch_up(monkeypatch):
    disks, names = in_memory(monkeypatch), ("n1", "n2", "n3")
    disks.kept = dict.fromkeys(names)
    cluster = SocketCluster((*names, "n4"))
    cluster.format_max = PREVIOUS
    try:
        await asyncio.gather(*(cluster.start(name, names) for name in names))
        await cluster.wait(is_settled)
        jobs = await create(cluster.nodes["n1"], 20)
        cluster.format_max = 0
        await cluster.stop("n3")
        for name in ("n1", "n2"):
            await cluster.stop(name)
            await cluster.start(name, names)
        await cluster.wait(is_settled)
        await asyncio.sleep(10)
        assert formats_of(cluster.nodes["n1"]) == {PREVIOUS} and directory_format(cluster.nodes["n1"].store) == PREVIOUS

        # n3 offers the new format and dies before it hears of the switch, so it later catches up by the log.
        third, has_offered = await cluster.start("n3", names), asyncio.Event()

        async def offer():
            third.replicas.on_messages = lambda *_: None
            has_offered.set()
            return NEWEST_FORMAT

        third.leaders.serve(OFFERED, offer)
        third.upgrade._offered = PREVIOUS
        await asyncio.wait_for(has_offered.wait(), 60)
        await until(lambda: formats_of(cluster.nodes["n1"]) == {NEWEST_FORMAT})
        assert directory_format(third.store) == PREVIOUS
        await cluster.kill("n3")
        third = await cluster.start("n3", names)
        await until(lambda: formats_of(third) == {NEWEST_FORMAT})

        # A blank node catches up by snapshots.
        address = f"127.0.0.1:{cluster.ports['n4']}"
        await cluster.wait(is_settled)
        await cluster.nodes["n1"].cluster.add("n4", address, address)
        fourth = await cluster.start("n4", (*names, "n4"))
        await cluster.wait(lambda view: is_settled(view) and member(view, "n4").holds > 0)
        assert {directory_format(node.store) for node in cluster.nodes.values()} == {NEWEST_FORMAT}
        assert fourth.upgrade.format == NEWEST_FORMAT and await all_there(fourth, jobs)
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


async def test_the_switch_is_rejected_if_the_members_changed_after_they_were_asked():
    meta = EngineGroup(group=keys.META_GROUP)
    meta.state.format = 1
    meta.do(ChangeMembers(0, cluster_id=b"c" * 16, replication_factor=3))
    assert (meta.do(RaiseFormat(2, if_version=0)).refusal, meta.state.format) == ("version-mismatch", 1)
    assert (meta.do(RaiseFormat(2, if_version=1)).refusal, meta.state.format) == ("", 2)
    assert (meta.do(RaiseFormat(1)).replayed, meta.state.format) == (True, 2)
