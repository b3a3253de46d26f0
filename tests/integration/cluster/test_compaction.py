"""Which nodes a compaction reaches, which log entries it drops, and what it reports. `tests/e2e/test_erase.py` looks at the files."""

import asyncio

import pytest

from tests.harness.http import call
from tests.harness.socket_cluster import GROUPS, all_there, cluster_of, create, in_memory, is_settled
from wheelsched.core.errors import Unavailable
from wheelsched.model.keys import META_GROUP
from wheelsched.store.errors import NotEnoughSpace

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

ALL_GROUPS = (*range(GROUPS), META_GROUP)


@pytest.fixture(autouse=True)
def disks(monkeypatch):
    in_memory(monkeypatch).kept = dict.fromkeys(("n1", "n2", "n3", "s1"))


async def wait_done(node):
    while (found := (await call(node, "GET", "/v1/cluster/compactions"))["compactions"][0])["state"] != "done":  # noqa: ASYNC110
        await asyncio.sleep(0.5)
    return found


async def compact(node):
    await call(node, "POST", "/v1/cluster:compact")
    return await wait_done(node)


def reasons(found):
    kept = {node["node"]: [each["code"] for each in node["kept"]] for node in (*found["nodes"], found | {"node": None}) if node["kept"]}
    assert found["complete"] == (not kept)
    return kept


def first_indexes(node):
    return [node.replicas.status(group).first_index for group in ALL_GROUPS]


def log_lengths(node):
    return [status.last_index + 1 - status.first_index for status in map(node.replicas.status, ALL_GROUPS)]


def make_slow(monkeypatch, node, seconds, calls=None):
    compact_all = node.store.compact_all

    async def compact_slowly():
        (calls if calls is not None else []).append(f"{node.settings.node.id} begins")
        await asyncio.sleep(seconds)
        (calls if calls is not None else []).append(f"{node.settings.node.id} ends")
        return await compact_all()

    monkeypatch.setattr(node.store, "compact_all", compact_slowly)


async def test_active_and_standby_nodes_drop_all_their_logs_one_after_another(monkeypatch):
    async with cluster_of("n1", "n2", "n3", spare=["s1"]) as cluster:
        standby = await cluster.add("s1", standby=True)
        await cluster.wait(lambda view: is_settled(view) and all(len(group.replicas) == 4 for group in view.groups))
        jobs, calls = await create(cluster.nodes["n1"], 50), []
        for node in cluster.nodes.values():
            make_slow(monkeypatch, node, 1, calls)
        with pytest.raises(Unavailable, match="send the request to an active node"):
            await call(standby, "POST", "/v1/cluster:compact")

        assert reasons(await compact(cluster.nodes["n2"])) == {}

        assert calls == [f"{name} {step}" for name in ("n1", "n2", "n3", "s1") for step in ("begins", "ends")]
        assert {length for node in cluster.nodes.values() for length in log_lengths(node)} == {0}
        await cluster.kill("n1")
        await cluster.wait(lambda view: all(group.leader for group in view.groups), "n2")
        assert await all_there(cluster.nodes["n3"], [*jobs, *await create(cluster.nodes["n2"], 10)])


@pytest.mark.parametrize("absent", ["n3", "s1"])
async def test_no_entry_is_dropped_that_an_absent_node_needs(absent):
    async with cluster_of("n1", "n2", "n3", spare=["s1"]) as cluster:
        await cluster.add("s1", standby=True)
        await cluster.wait(lambda view: is_settled(view) and all(len(group.replicas) == 4 for group in view.groups))
        names, held = list(cluster.nodes), [cluster.nodes[absent].replicas.status(group).last_index for group in ALL_GROUPS]
        await cluster.kill(absent)
        await cluster.wait(lambda view: all(group.leader not in (None, absent) for group in view.groups))
        await create(cluster.nodes["n1"], 50)

        found = await compact(cluster.nodes["n1"])

        assert reasons(found) == {name: ["node-unavailable" if name == absent else "peer-behind"] for name in names}
        assert f"for {absent};" in found["nodes"][0]["kept"][0]["detail"]
        for node in cluster.nodes.values():
            assert all(first <= last + 1 for first, last in zip(first_indexes(node), held, strict=True))
        await cluster.start(absent, names)
        await cluster.wait(lambda view: is_settled(view) and all(member.is_up for member in view.members))
        assert reasons(await compact(cluster.nodes["n1"])) == {}


async def test_a_node_without_enough_space_changes_nothing_and_the_others_continue(monkeypatch):
    def refuse():
        raise NotEnoughSpace("the disk is too full")

    async with cluster_of("n1", "n2", "n3") as cluster:
        await create(cluster.nodes["n1"], 50)
        monkeypatch.setattr(cluster.nodes["n2"].store, "check_space_to_compact", refuse)
        before = first_indexes(cluster.nodes["n2"])
        found = await compact(cluster.nodes["n1"])
        assert reasons(found) == {"n2": ["disk-low"]} and [node["state"] for node in found["nodes"]] == ["done", "failed", "done"]
        assert first_indexes(cluster.nodes["n2"]) == before


@pytest.mark.parametrize(("restarts", "detail"), [(True, "restarted"), (False, "stopped responding")])
async def test_a_node_that_dies_during_its_turn_is_reported(monkeypatch, restarts, detail):
    async with cluster_of("n1", "n2", "n3") as cluster:
        make_slow(monkeypatch, cluster.nodes["n2"], 60, calls := [])
        await call(cluster.nodes["n1"], "POST", "/v1/cluster:compact")
        await cluster.wait(lambda _: bool(calls))
        await cluster.kill("n2")
        if restarts:
            await cluster.start("n2", ["n1", "n2", "n3"])
        found = await wait_done(cluster.nodes["n3"])
        assert reasons(found) == {"n2": ["node-unavailable"]} and detail in found["nodes"][1]["kept"][0]["detail"]


async def test_a_second_compaction_is_rejected_by_every_node_while_one_runs(monkeypatch):
    async with cluster_of("n1", "n2", "n3") as cluster:
        make_slow(monkeypatch, cluster.nodes["n3"], 3)
        started = await call(cluster.nodes["n1"], "POST", "/v1/cluster:compact")
        for node in cluster.nodes.values():
            with pytest.raises(Unavailable, match="already running"):
                await call(node, "POST", "/v1/cluster:compact")
        assert (await wait_done(cluster.nodes["n2"]))["id"] == started["id"]
        entries = (await call(cluster.nodes["n2"], "GET", "/v1/audit"))["entries"]
        assert [(entry["action"], entry["object"]) for entry in entries] == [("cluster_compact", started["id"])]


async def test_a_tenant_whose_deletion_does_not_finish_is_reported(monkeypatch):
    monkeypatch.setattr("wheelsched.node.cluster_compaction.WIPE_WAIT_S", 2)
    async with cluster_of("n1", "n2", "n3") as cluster:
        await call(cluster.nodes["n1"], "PUT", "/v1/tenants/acme", {})
        await call(cluster.nodes["n1"], "DELETE", "/v1/tenants/acme")
        assert reasons(await compact(cluster.nodes["n2"])) == {None: ["tenant-being-deleted"]}


async def test_a_replica_that_has_not_applied_the_deletions_is_reported(monkeypatch):
    async with cluster_of("n1", "n2", "n3") as cluster:
        replicas = cluster.nodes["n3"].replicas
        applied = {group: replicas.applied_index(group) for group in ALL_GROUPS}
        await create(cluster.nodes["n1"], 50)
        original = replicas.applied_index
        monkeypatch.setattr(replicas, "applied_index", lambda group: original(group) if group == META_GROUP else applied[group])
        assert reasons(await compact(cluster.nodes["n1"])) == {"n3": ["replica-behind"]}


async def test_an_unexpected_error_is_reported_and_stops_no_node(monkeypatch):
    async def fail():
        raise OSError("a broken directory")

    async with cluster_of("n1", "n2", "n3") as cluster:
        monkeypatch.setattr(cluster.nodes["n1"].store, "compact_all", fail)
        assert reasons(await compact(cluster.nodes["n1"])) == {"n1": ["error"]}
        assert not any(task.done() for task in cluster.running.values())
