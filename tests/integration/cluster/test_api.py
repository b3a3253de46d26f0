"""The cluster over HTTP, and the commands that show and change it."""

from __future__ import annotations

import json
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from tests.harness.commands import Call, ScriptedNode, problem
from tests.harness.serving import Serving, serving
from tests.support.played_cluster import GROUPS, PlayedCluster, PlayedNode
from wheelsched.cli.cluster.command import _has_joined
from wheelsched.cluster.membership.admin import ClusterAdmin
from wheelsched.cluster.membership.member_table import raft_id_of_generation
from wheelsched.core.schemas.cluster import ClusterGroup, ClusterInfo, ClusterMember, GroupReplica
from wheelsched.core.settings import raft_id_of


def admin_of(node: PlayedNode) -> ClusterAdmin:
    return ClusterAdmin(node.table, node.changes, node.driver, own_id=node.identity.raft_id, offset_ms=lambda _: -3)


@asynccontextmanager
async def a_served_cluster(count: int = 3) -> AsyncIterator[tuple[Serving, PlayedCluster]]:
    cluster = await PlayedCluster(count).found()
    async with serving() as api:
        api.node.cluster = admin_of(cluster.node("n2"))
        yield api, cluster


async def view(api: Serving) -> ClusterInfo:
    answer = await api.call("GET", "/v1/cluster")
    assert answer.status == 200, answer.body
    return msgspec.json.decode(answer.body, type=ClusterInfo)


def node_of(info: ClusterInfo, name: str) -> ClusterMember:
    return next(node for node in info.nodes if node.id == name)


async def test_the_view_shows_nodes_groups_and_who_lags() -> None:
    async with a_served_cluster() as (api, cluster):
        group = cluster.groups[2]
        group.matches[raft_id_of("n1")] -= 40
        info = await view(api)
        assert [(node.id, node.state, node.up, node.holds) for node in info.nodes] == [
            ("n1", "active", True, GROUPS),
            ("n2", "active", True, GROUPS),
            ("n3", "active", True, GROUPS),
        ]
        assert sum(node.leads for node in info.nodes) == GROUPS
        assert (node_of(info, "n1").clock_offset_s, node_of(info, "n2").clock_offset_s) == (-0.003, 0.0)
        assert [found.group for found in info.groups] == [*map(str, range(GROUPS)), "meta"]
        assert [(replica.node, replica.role, replica.lag) for replica in info.groups[2].replicas] == [
            ("n1", "voter", 40),
            ("n2", "voter", 0),
            ("n3", "voter", 0),
        ]
        assert info.groups[2].leader == cluster.name_of(group.leader)

        cluster.kill("n3")
        await cluster.ticks(2)
        info = await view(api)
        assert node_of(info, "n3").up is False and node_of(info, "n3").uptime_s is None
        assert (node_of(info, "n3").ready, node_of(info, "n3").disk_free_bytes) == (False, None)
        assert [(replica.up, replica.lag) for replica in info.groups[2].replicas if replica.node == "n3"] == [(False, None)]


async def test_nodes_are_added_drained_and_removed() -> None:
    async with a_served_cluster(4) as (api, cluster):
        answer = await api.call("POST", "/v1/cluster/nodes", {"id": "n5", "http": "n5:80", "peer": "n5:70"})
        assert answer.status == 202
        assert msgspec.json.decode(answer.body, type=ClusterMember).state == "joining"
        assert (await api.call("POST", "/v1/cluster/nodes", {"id": "n5", "http": "n5:80", "peer": "n5:70"})).status == 202
        assert (await api.call("POST", "/v1/cluster/nodes/n1:drain")).json["state"] == "draining"
        await cluster.ticks(2)
        assert node_of(await view(api), "n1").leads == 0
        await api.call("POST", "/v1/cluster/nodes", {"id": "n1", "http": "n1:80", "peer": "n1:70"})
        answer = await api.call("DELETE", "/v1/cluster/nodes/n3")
        assert answer.status == 202 and answer.json["leaves"] is True
        await cluster.ticks()
        info = await view(api)
        assert any(group.change is not None for group in info.groups)
        await cluster.settle()
        info = await view(api)
        assert [node.id for node in info.nodes] == ["n1", "n2", "n4", "n5"]


async def test_a_lost_node_is_replaced_and_never_taken_for_its_successor() -> None:
    async with a_served_cluster() as (api, cluster):
        assert (await api.call("POST", "/v1/cluster/nodes", {"id": "n3", "replace": True})).status == 400
        cluster.kill("n3")
        answer = await api.call("POST", "/v1/cluster/nodes", {"id": "n3", "replace": True})
        assert (answer.status, answer.json["peer"], answer.json["state"]) == (202, "n3:70", "joining")
        assert [(node.id, node.lost) for node in (await view(api)).nodes] == [("n1", False), ("n2", False), ("n3/1", True), ("n3", False)]

        await cluster.join("n3", raft_id_of_generation("n3", 2))
        was_early = False
        for _ in range(200):
            info = await view(api)
            replicas = {(replica.node, replica.up) for group in info.groups for replica in group.replicas}
            assert ("n3", False) not in replicas
            if _has_joined(msgspec.to_builtins(info), "n3"):
                break
            was_early |= node_of(info, "n3").state == "active" and ("n3/1", False) in replicas
            await cluster.ticks()
        assert was_early and replicas == {("n1", True), ("n2", True), ("n3", True)}


async def test_a_leadership_is_handed_over() -> None:
    async with a_served_cluster(4) as (api, cluster):
        group = cluster.groups[1]
        voters = [cluster.name_of(node) for node in group.configuration.voters]
        to = next(name for name in voters if name != cluster.name_of(group.leader))
        assert (await api.call("POST", "/v1/cluster/groups/1:transfer", {"to": to})).status == 202
        await cluster.ticks()
        assert cluster.name_of(group.leader) == to
        stranger = next(name for name in ("n1", "n2", "n3", "n4") if name not in voters)
        answer = await api.call("POST", "/v1/cluster/groups/1:transfer", {"to": stranger})
        assert answer.status == 400 and f"{stranger} is not a voter in group 1" in answer.json["detail"]
        assert (await api.call("POST", "/v1/cluster/groups/99:transfer", {"to": to})).status == 404


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "code"),
    [
        ("POST", "/v1/cluster/nodes", {"id": "n4"}, 400, "invalid-request"),
        ("POST", "/v1/cluster/nodes", {"id": "n4", "http": "n4:80", "peer": "n4"}, 400, "invalid-request"),
        ("POST", "/v1/cluster/nodes", {"id": "n4", "http": "n4:80", "peer": "n4:99999"}, 400, "invalid-request"),
        ("POST", "/v1/cluster/nodes", {"id": "-", "http": "n4:80", "peer": "n4:70"}, 400, "invalid-request"),
        ("POST", "/v1/cluster/nodes", {"id": "n2", "http": "n4:80", "peer": "n4:70"}, 409, "name-taken"),
        ("DELETE", "/v1/cluster/nodes/n9", None, 404, "not-found"),
        ("DELETE", "/v1/cluster/nodes/n3", None, 400, "invalid-request"),
        ("DELETE", "/v1/cluster/nodes/n3?force=yes", None, 400, "invalid-request"),
        ("POST", "/v1/cluster/nodes/n9:drain", None, 404, "not-found"),
        ("POST", "/v1/cluster/nodes/n1:explode", None, 404, "not-found"),
        ("GET", "/v1/cluster/nodes/n1", None, 405, "method-not-allowed"),
    ],
)
async def test_what_cannot_be_is_refused(method: str, path: str, body: Any, status: int, code: str) -> None:
    async with a_served_cluster() as (api, cluster):
        before = cluster.table().version
        answer = await api.call(method, path, body)
        assert (answer.status, answer.json["code"]) == (status, code), answer.body
        assert cluster.table().version == before


async def test_a_node_that_is_alone_is_a_cluster_of_one_that_nobody_can_join() -> None:
    async with serving() as api:
        told = (await api.call("GET", "/v1/cluster")).json
        (node,) = told["nodes"]
        assert (node["id"], node["state"], node["up"], node["leads"], node["holds"]) == ("n1", "active", True, 4, 4)
        assert [group["group"] for group in told["groups"]] == ["0", "1", "2", "3", "meta"]
        assert all(group["leader"] == "n1" and group["term"] > 0 and group["commit"] > 0 for group in told["groups"])
        for method, path, body in (
            ("POST", "/v1/cluster/nodes", {"id": "n2", "http": "n2:80", "peer": "n2:70"}),
            ("POST", "/v1/cluster/nodes/n1:drain", None),
            ("POST", "/v1/cluster/groups/0:transfer", {"to": "n2"}),
        ):
            answer = await api.call(method, path, body)
            assert answer.status == 400 and "add it to cluster.nodes" in answer.json["detail"]


# ---- the commands


def a_document(**states: tuple[str, int, int]) -> dict[str, Any]:
    """Nodes as (state, leads, holds)."""
    nodes = [
        ClusterMember(
            format_max=2,
            id=name,
            state=state,  # type: ignore[arg-type]
            http=f"{name}:80",
            peer=f"{name}:70",
            up=True,
            leads=leads,
            holds=holds,
            leaves=False,
            lost=False,
            release="1",
            uptime_s=5.0,
            clock_offset_s=0.004,
            clock_off=False,
            ready=True,
            reasons=[],
            disk_free_bytes=1,
            dispatch_lag_s=0,
            time_zone_data="2026a",
            zone=None,
            machine=None,
            standby=False,
        )
        for name, (state, leads, holds) in states.items()
    ]
    replicas = [GroupReplica(node="n1", role="voter", state="replicate", up=True, lag=1_234)]
    group = ClusterGroup(
        format=2,
        group="0",
        leader="n1",
        preferred="n1",
        term=3,
        commit=77,
        log_bytes=1,
        replicas=replicas,
        change=None,
        transfer_to=None,
        standby_lag_s=None,
    )
    found = ClusterInfo(
        name="prod", id="00", version=1, replication_factor=3, format=2, era=0, promoting=False, settled=True, nodes=nodes, groups=[group]
    )
    document: dict[str, Any] = msgspec.to_builtins(found)
    return document


@pytest.mark.parametrize(
    ("state", "lag", "is_behind"), [("replicate", 3, False), ("replicate", 325, True), ("probe", 3, True), ("replicate", None, True)]
)
def test_status_says_whether_a_node_may_stop(fake: ScriptedNode, call: Call, state: str, lag: int | None, is_behind: bool) -> None:
    document = a_document(n1=("active", 1, 1), n2=("active", 0, 1))
    document["groups"][0]["replicas"].append({"node": "n2", "role": "voter", "state": state, "up": True, "lag": lag})
    fake.answers["GET", "/v1/cluster"] = (200, document)
    assert ("n2 is catching up" in call("cluster", "status", "--url", fake.url)[1]) == is_behind
    codes = [call("cluster", "status", "--may-stop", name, "--url", fake.url)[0] for name in ("n1", "n2", "n9")]
    assert codes == [int(is_behind), 0, 2]


def test_status_is_two_tables_or_the_document(fake: ScriptedNode, call: Call) -> None:
    document = a_document(n1=("active", 1, 1))
    fake.answers["GET", "/v1/cluster"] = (200, document)
    code, out, _ = call("cluster", "status", "--url", fake.url)
    assert code == 0
    assert "cluster prod, 3 replicas per group" in out and "+4 ms" in out and "n1 -1,234" in out
    code, out, _ = call("cluster", "status", "--url", fake.url, "--json")
    assert code == 0 and json.loads(out) == document


@pytest.mark.parametrize(
    ("arguments", "asked"),
    [
        (("add", "n4", "--http", "h:1", "--peer", "h:2"), ("POST", "/v1/cluster/nodes", {"id": "n4", "http": "h:1", "peer": "h:2"})),
        (
            ("add", "s1", "--http", "h:1", "--peer", "h:2", "--standby"),
            ("POST", "/v1/cluster/nodes", {"id": "s1", "http": "h:1", "peer": "h:2", "standby": True}),
        ),
        (("replace", "n4"), ("POST", "/v1/cluster/nodes", {"id": "n4", "replace": True})),
        (("drain", "n4"), ("POST", "/v1/cluster/nodes/n4:drain", {})),
        (("remove", "n4"), ("DELETE", "/v1/cluster/nodes/n4", None)),
        (("remove", "n4", "--force"), ("DELETE", "/v1/cluster/nodes/n4?force=true", None)),
        (("transfer", "7", "n4"), ("POST", "/v1/cluster/groups/7:transfer", {"to": "n4"})),
    ],
)
def test_changes_send_what_was_asked(fake: ScriptedNode, call: Call, arguments: tuple[str, ...], asked: tuple[str, str, Any]) -> None:
    fake.answers[asked[0], asked[1].partition("?")[0]] = (202, {})
    code, _, _ = call("cluster", *arguments, "--url", fake.url)
    assert code == 0
    assert fake.asked[0][:3] == asked


def test_status_and_changes_show_zones_standby_nodes_and_warnings(fake: ScriptedNode, call: Call) -> None:
    risk = {"code": "zone-risk", "detail": "one zone is too few", "runbook": "docs/operate/cluster.md"}
    document = a_document(n1=("active", 1, 1), s1=("active", 0, 1)) | {"era": 2, "risks": [risk]}
    document["nodes"][0]["zone"] = "eu-1a"
    document["nodes"][1] |= {"standby": True, "reasons": ["standby"]}
    document["groups"][0]["standby_lag_s"] = 0.31
    fake.answers["GET", "/v1/cluster"] = (200, document)
    fake.answers["POST", "/v1/cluster/nodes/n1:drain"] = (202, {})
    _, out, _ = call("cluster", "status", "--url", fake.url)
    assert all(text in out for text in ("era 2", "ZONE", "eu-1a", "at most 0.3 s behind", "warning: one zone is too few"))
    assert "MACHINE" not in out and "not ready" not in out
    assert "warning: one zone is too few" in call("cluster", "drain", "n1", "--url", fake.url)[1]


def test_watching_tells_what_moves_and_ends_when_it_is_done(fake: ScriptedNode, call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda _: None)
    steps = iter([("draining", 2, 5), ("draining", 2, 5), ("draining", 0, 5)])

    def answer(_path: str) -> dict[str, Any]:
        return a_document(n2=next(steps))

    documents: Callable[[str], dict[str, Any]] = answer
    fake.answers["POST", "/v1/cluster/nodes/n2:drain"] = (202, {})
    fake.answers["GET", "/v1/cluster"] = (200, documents)
    code, out, _ = call("cluster", "drain", "n2", "--watch", "--url", fake.url)
    assert code == 0
    assert out.splitlines()[1:] == ["n2: draining, leads 2, holds 5 groups", "n2: draining, leads 0, holds 5 groups", "done"]


@pytest.mark.slow
def test_watching_through_a_node_that_leaves_says_where_to_look(fake: ScriptedNode, call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda _: None)

    def leave(_path: str) -> dict[str, Any]:
        fake.answers["GET", "/v1/cluster"] = (503, problem("unavailable", 503))
        return a_document(n1=("draining", 0, 0))

    fake.answers["DELETE", "/v1/cluster/nodes/n1"] = (202, {})
    fake.answers["GET", "/v1/cluster"] = (200, leave)
    code, out, err = call("cluster", "remove", "n1", "--watch", "--url", fake.url)
    waiting = f"waiting for {fake.url} to respond; if that node has left, ask another with --url"
    assert (code, out.splitlines()[1:]) == (5, ["n1: draining, leads 0, holds 0 groups", waiting])
    assert "The change continues" in err and "cluster status" in err


def test_watching_a_new_node_waits_for_its_replicas_while_another_is_dead(
    fake: ScriptedNode, call: Call, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "sleep", lambda _: None)
    documents = [a_document(n1=("active", 0, 0), n4=("active", 0, holds)) | {"settled": holds > 0} for holds in (0, 5)]
    for document in documents:
        document["nodes"][0]["up"] = False
    fake.answers["POST", "/v1/cluster/nodes"] = (202, {})
    fake.answers["GET", "/v1/cluster"] = (200, lambda _path: documents.pop(0))
    _, out, _ = call("cluster", "add", "n4", "--http", "n4:80", "--peer", "n4:70", "--watch", "--url", fake.url)
    assert out.splitlines()[-2:] == ["n4: active, leads 0, holds 5 groups", "done"]


def test_watching_a_new_node_names_the_member_that_its_replicas_wait_for(fake: ScriptedNode, call: Call) -> None:
    document = a_document(n1=("active", 0, 5), n2=("active", 5, 5), n4=("active", 0, 0)) | {"settled": True}
    document["nodes"][0]["up"] = False
    fake.answers["POST", "/v1/cluster/nodes"] = (202, {})
    fake.answers["GET", "/v1/cluster"] = (200, document)
    code, out, _ = call("cluster", "add", "n4", "--http", "n4:80", "--peer", "n4:70", "--watch", "--url", fake.url)
    assert code == 0
    assert out.splitlines()[-1] == "n4 has joined, but balancing waits until these members return or are replaced or removed: n1"


def test_a_forced_promotion_shows_what_was_kept_and_waits_for_leaders(
    fake: ScriptedNode, call: Call, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "sleep", lambda _: None)
    led = a_document(n1=("active", 1, 1)) | {"era": 1}
    documents = iter([led | {"groups": [led["groups"][0] | {"leader": None}]}, led])
    outcome = {"era": 1, "held": False, "groups": [{"group": "0", "complete_until": "2026-01-03T04:05:06.007Z"}]}
    fake.answers["POST", "/v1/cluster:promote"] = (202, outcome)
    fake.answers["GET", "/v1/cluster"] = (200, lambda _path: next(documents))
    code, out, _ = call("cluster", "promote", "--force", "--hold", "--watch", "--url", fake.url)
    assert code == 0
    assert "2026-01-03T04:05:06.007Z" in out and "the cluster is not on hold" in out
    assert out.splitlines()[-3:] == ["0 of 1 groups have moved", "1 of 1 groups have moved", "done"]
    code, _, error = call("cluster", "promote", "--without", "s3", "--url", fake.url)
    assert code == 2 and "--without needs --force" in error


def test_a_node_is_drained_when_others_hold_what_it_held(fake: ScriptedNode, call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    """Few groups change at a time, and between them nothing is under way."""
    monkeypatch.setattr(time, "sleep", lambda _: None)
    steps = iter([1, 0])

    def answer(_path: str) -> dict[str, Any]:
        others = dict.fromkeys(("n1", "n3", "n4"), ("active", 1, 5))
        return a_document(n2=("draining", 0, next(steps)), **others)

    documents: Callable[[str], dict[str, Any]] = answer
    fake.answers["POST", "/v1/cluster/nodes/n2:drain"] = (202, {})
    fake.answers["GET", "/v1/cluster"] = (200, documents)
    code, out, _ = call("cluster", "drain", "n2", "--watch", "--url", fake.url)
    assert code == 0
    assert out.splitlines()[1:] == ["n2: draining, leads 0, holds 1 groups", "n2: draining, leads 0, holds 0 groups", "done"]


def test_a_node_has_come_when_it_holds_its_share(fake: ScriptedNode, call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    """For a moment it is a member, and nothing has begun to move to it yet."""
    monkeypatch.setattr(time, "sleep", lambda _: None)
    steps = iter([(3, 0), (3, 1), (2, 2)])

    def answer(_path: str) -> dict[str, Any]:
        others, own = next(steps)
        return a_document(n1=("active", 1, others), n2=("active", 0, own))

    documents: Callable[[str], dict[str, Any]] = answer
    fake.answers["POST", "/v1/cluster/nodes"] = (202, {})
    fake.answers["GET", "/v1/cluster"] = (200, documents)
    code, out, _ = call("cluster", "add", "n2", "--http", "h:1", "--peer", "h:2", "--watch", "--url", fake.url)
    assert code == 0
    progress = [f"n2: active, leads 0, holds {held} groups" for held in (0, 1, 2)]
    assert out.splitlines()[1:] == [*progress, "done"]
