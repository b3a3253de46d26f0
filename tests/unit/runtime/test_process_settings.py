"""`cluster.processes`: each process's settings, the errors, and the first placement of replicas."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from wheelsched.cli.processes.supervisor import ProcessSupervisor
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cluster.membership.initial_placement import InitialCluster
from wheelsched.cluster.membership.placement import plan_changes
from wheelsched.cluster.membership.placement_risks import outgrown_groups
from wheelsched.cluster.membership.planner import CHANGES_MAX, MembershipPlanInput
from wheelsched.cluster.membership.reconciler import first_rows
from wheelsched.cluster.membership.rpcs import NodeStatusReport
from wheelsched.cluster.transport.frames import HandshakeHello
from wheelsched.cluster.transport.handshake import certificate_refusal
from wheelsched.core.node_process_layout import split_process_name
from wheelsched.core.settings import Settings, SettingsError, shared_settings
from wheelsched.engine.job_cache import CAPACITY_BYTES, JobCache
from wheelsched.model.keys import META_GROUP
from wheelsched.runtime.config import load_settings
from wheelsched.runtime.per_process_settings import process_settings


def load(machines: int = 0, processes: int = 4, *, step: int = 200, **others: object) -> Settings:
    """Load settings for that many listed machines, whose ports are `step` apart. `others` are named as in `http__port`."""
    nodes = ", ".join(
        f"{{id: n{n + 1}, http: '127.0.0.1:{8000 + n * step}', peer: '127.0.0.1:{5000 + n * step}'}}" for n in range(machines)
    )
    given = {"cluster__processes": processes, "cluster__nodes": f"[{nodes}]", **others}
    return load_settings(environment={f"WHEELSCHED_{name.upper()}": str(value) for name, value in given.items()})


def test_one_process_has_the_settings_of_its_machine() -> None:
    assert process_settings(load(3, 1)) == [load(3, 1)]


def test_a_single_machine_needs_only_the_number_of_processes() -> None:
    first, _, third, _ = process_settings(load(node__data_dir="/data/{id}"))
    assert (first.node.id, first.node.data_dir, third.node.id, third.node.data_dir) == ("n1", "/data/n1", "n1-p3", "/data/n1/processes/3")
    assert msgspec.structs.astuple(third.cluster.nodes[2]) == ("n1-p3", "127.0.0.1:8083", "127.0.0.1:8182")
    assert (third.http.port, third.cluster.replication_factor, third.node.machine) == (8080, 1, "")
    assert (third.blobs.url, third.cluster.secret_file) == ("file:///data/n1/blobs", "/data/n1/processes/peer-secret")
    assert (third.store.block_cache_mib, third.store.write_buffer_mib, third.executor.max_concurrency) == (32, 32, 1_000)
    assert JobCache(4).free_bytes == CAPACITY_BYTES // 4


def test_a_share_is_never_below_the_minimum_of_its_setting() -> None:
    assert process_settings(load(store__block_cache_mib=8))[0].store.block_cache_mib == 8


def test_the_processes_of_all_machines_agree_on_the_shared_settings() -> None:
    first, last = process_settings(load(3))[0], process_settings(load(3, node__id="n3", node__peer_listen="127.0.0.1:6000"))[3]
    assert shared_settings(first) == shared_settings(last)
    assert (last.node.id, last.node.machine, last.node.peer_listen, last.http.port) == ("n3-p4", "n3", "127.0.0.1:6003", 8400)
    assert (last.cluster.replication_factor, last.blobs.url, last.cluster.secret_file) == (3, "", "")


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"cluster__group_count": 4}, "4 processes need 8 groups, but cluster.group_count is 4"),
        ({"machines": 3, "processes": 8}, "24 processes need 48 groups.*set cluster.group_count to 64"),
        ({"machines": 3, "step": 1}, "127.0.0.1:8001 would be both the own HTTP port of n1 and the shared HTTP port of n2"),
        ({"machines": 3, "node__peer_listen": "127.0.0.1:7999"}, "both the shared HTTP port of n1 and the peer port of n1-p2"),
        ({"http__port": 65_500}, "the peer port of n1 would be 65,600"),
        ({"http__port": 0}, "needs a fixed http.port"),
        ({"node__id": "db-p2"}, "give db-p2 another id"),
        ({"node__id": "n" * 127}, "too long"),
        ({"store__kind": "memory"}, "needs store.kind rocksdb"),
        ({"clock__kind": "virtual"}, "needs clock.kind real"),
        ({"machines": 2}, r"replication_factor 3 is more than the number of cluster.nodes \(2\)"),
        ({"processes": 65}, "is above 64"),
    ],
)
def test_settings_that_cannot_work_are_rejected(given: dict[str, int], message: str) -> None:
    with pytest.raises(SettingsError, match=message):
        load(**given)


@pytest.mark.parametrize(("machines", "processes", "factor"), [(3, 2, 3), (3, 4, 3), (3, 12, 3), (4, 3, 3), (11, 2, 3), (5, 4, 5)])
def test_a_new_cluster_survives_any_machine_from_its_first_start(machines: int, processes: int, factor: int) -> None:
    settings = load(machines, processes, cluster__replication_factor=factor, cluster__group_count=128)
    founding = InitialCluster.of(process_settings(settings)[0])
    machine_of = {node.raft_id: split_process_name(node.name)[0] for node in founding.nodes}
    assert {len({machine_of[node] for node in founding.voters(group)}) for group in range(128)} == {factor}
    assert max(Counter(machine_of[node] for node in founding.voters(META_GROUP)).values()) <= (1 if machines >= 5 else 2)
    led = Counter(founding.preferred_leader(group) for group in range(128))
    assert len(led) == machines * processes and max(led.values()) - min(led.values()) <= 1


@pytest.mark.parametrize(("machines", "processes"), [(3, 4), (4, 3), (5, 2), (5, 4), (7, 2)])
def test_rebalancing_keeps_voters_apart_before_the_machines_are_recorded(machines: int, processes: int) -> None:
    founding = InitialCluster.of(process_settings(load(machines, processes))[0])
    members, groups = first_rows(founding, {node.raft_id: b"i" for node in founding.nodes})
    machine_of = {row.raft_id: split_process_name(row.name)[0] for row in members}
    reports = {node: NodeStatusReport(node, "", 0, (), machine=machine) for node, machine in machine_of.items()}
    state = MembershipPlanInput({row.raft_id: row for row in members}, {row.group: row for row in groups}, 3, reports)
    planned = plan_changes(state, slots=CHANGES_MAX)
    assert planned
    for row in planned:
        assert len({machine_of[node] for node in {*row.voters, row.change.enter} - {row.change.leave}}) == 3


def test_the_cluster_warns_when_it_has_more_nodes_than_groups() -> None:
    members = {row.raft_id: row for row in first_rows(InitialCluster.of(load(5, 1)), {})[0]}
    assert [*outgrown_groups(members, 8)] == []
    assert next(outgrown_groups(members, 4)).startswith("the cluster has 5 nodes but only 4 groups")
    first = next(iter(members))
    assert [*outgrown_groups(members | {first: msgspec.structs.replace(members[first], standby=True)}, 4)] == []


@pytest.mark.parametrize(("processes", "subject", "is_accepted"), [("2", "n1", True), ("2", "n2", False), ("1", "n1", False)])
def test_a_process_may_present_the_certificate_of_its_own_machine(processes: str, subject: str, is_accepted: bool) -> None:
    hello = HandshakeHello("wheelsched", 1, 1, "c", b"", "n1-p2", 1, 2, b"i", "1", b"n", 8, 1024, b"h", (("cluster.processes", processes),))
    assert (certificate_refusal(hello, {"subjectAltName": [("DNS", subject)]}) is None) == is_accepted


async def test_a_system_without_port_sharing_is_rejected(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    from wheelsched.cli.processes import preflight
    from wheelsched.cli.shared.errors import CommandFailed

    monkeypatch.setattr(preflight, "_has_port_sharing", lambda: False)
    with pytest.raises(CommandFailed, match="needs Linux"):
        await preflight.prepare_machine(load(node__data_dir=tmp_path))


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.blocking_allowed
async def test_a_process_refuses_to_work_for_a_parent_of_another_release(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("wheelsched.cli.processes.child.__version__", "0.3.0")
    monkeypatch.chdir(tmp_path)
    machine = load(processes=2)
    with pytest.raises(CommandFailed, match=r"a running node of 0\.3\.0; restart the node"):
        await asyncio.wait_for(ProcessSupervisor(machine, lambda: machine, without=(), on_started=lambda: None).run(), 60)
