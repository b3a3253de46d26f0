"""How nodes become a cluster, over real sockets of the loopback; and that one which lost its data cannot slip in again."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import msgspec
import pytest
import structlog

from tests.harness.meeting import NAMES, FakeTable, MeetingNode, founded, network, settings_of
from wheelsched.cluster.membership.bootstrap import BootstrapRefused, BootstrapRequest, BootstrapResponse
from wheelsched.cluster.membership.identity import LocalIdentityStore, check_single_node
from wheelsched.cluster.membership.initial_placement import InitialCluster
from wheelsched.core.errors import InvalidRequest, Unavailable
from wheelsched.core.settings import Settings, raft_ids
from wheelsched.model.cluster import MemberRow
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_SERVED
from wheelsched.model.keys import META_GROUP, RAFT_META
from wheelsched.node.build import open_alone
from wheelsched.node.peer_handler import PeerMessageHandler
from wheelsched.raft import Configuration
from wheelsched.runtime.clock import RealClock
from wheelsched.store import DataDirectoryUnusable
from wheelsched.store.memory import MemoryStore
from wheelsched.store.raftlog import RaftLog

# ---- founding


async def test_three_blank_nodes_make_the_same_cluster() -> None:
    nodes = await founded()
    founding = InitialCluster.of(settings_of("n2"))
    for node in nodes:
        after = LocalIdentityStore.load(node.store.crash())  # so: durable
        assert after is not None
        assert (after.name, after.cluster_id, after.founding) == (node.name, founding.cluster_id, founding)
        assert after.incarnation == node.identity.incarnation
        for other in nodes:
            assert after.known(other.identity.raft_id) == other.identity.incarnation
        assert node.transport.identity.cluster_id == founding.cluster_id


async def test_a_node_waits_for_all_and_says_for_whom() -> None:
    n1, n2, n3 = (MeetingNode(name) for name in NAMES)
    with structlog.testing.capture_logs() as logs:
        async with network(n1, n2):
            tasks = [n1.bootstrap(report_ms=20), n2.bootstrap(report_ms=20)]
            while not any(entry["event"] == "bootstrap_waits" and list(entry["missing"]) == ["n3"] for entry in logs):
                await RealClock().sleep_until(RealClock().mono_ms() + 5)
            assert n1.identity.is_blank and n2.identity.is_blank
            for task in tasks:
                task.cancel()
    async with network(n1, n2, n3):
        await asyncio.gather(*(node.bootstrap() for node in (n1, n2, n3)))
    assert not n3.identity.is_blank


async def test_a_node_that_has_its_state_starts_without_the_others() -> None:
    [n1, *_] = await founded()
    again = MeetingNode("n1", n1.store.crash())
    await asyncio.wait_for(again.bootstrap(), 1)
    assert again.identity.incarnation == n1.identity.incarnation


async def test_a_node_that_died_before_it_wrote_its_first_state_is_let_in() -> None:
    nodes = [MeetingNode(name) for name in NAMES]
    async with network(*nodes):
        await asyncio.gather(*(node.bootstrap() for node in nodes[:2]), asyncio.wait_for(met_all(nodes[2]), 10))
    n3 = MeetingNode("n3", nodes[2].store.crash())
    assert n3.identity.is_blank and n3.identity.incarnation == nodes[2].identity.incarnation
    rest = [MeetingNode(name, node.store.crash()) for name, node in zip(NAMES, nodes[:2], strict=False)]
    async with network(*rest, n3):
        await n3.bootstrap()
    assert n3.identity.cluster_id == nodes[0].identity.cluster_id


async def met_all(node: MeetingNode) -> None:
    """As a node does that is cut off between its last question and its first state."""
    for other in raft_ids(NAMES).values():
        if other != node.identity.raft_id:
            await node.transport.wait_connected(other)


async def test_an_operator_may_leave_one_out_that_never_ran() -> None:
    n1, n2, n3 = (MeetingNode(name) for name in NAMES)
    async with network(n1, n2):
        await asyncio.gather(n1.bootstrap(without=["n3"]), n2.bootstrap(without=["n3"]))
    async with network(*(MeetingNode(node.name, node.store.crash()) for node in (n1, n2)), n3):
        await n3.bootstrap()
    assert n3.identity.cluster_id == n1.identity.cluster_id
    with pytest.raises(BootstrapRefused, match="lists n9"):
        await MeetingNode("n1").bootstrap(without=["n9"])


@pytest.mark.parametrize(("founders_max", "expected"), [(0, NEWEST_FORMAT), (OLDEST_SERVED, OLDEST_SERVED)])
async def test_every_founder_records_the_format_that_the_cluster_began_with(founders_max, expected) -> None:
    n1, n2, late = MeetingNode("n1", format_max=founders_max), MeetingNode("n2", format_max=founders_max), MeetingNode("n3")
    async with network(n1, n2, late):
        await asyncio.gather(n1.bootstrap(without=["n3"]), n2.bootstrap(without=["n3"]))
        await late.bootstrap()
    assert [LocalIdentityStore.load(node.store.crash()).format for node in (n1, n2, late)] == [expected] * 3


# ---- those who must not


async def test_nodes_that_offer_different_formats_found_no_cluster() -> None:
    n1, n2 = MeetingNode("n1", names=("n1", "n2")), MeetingNode("n2", names=("n1", "n2"), format_max=OLDEST_SERVED)
    async with network(n1, n2, names=("n1", "n2")):
        with pytest.raises(BootstrapRefused, match=f"data format {NEWEST_FORMAT} and {OLDEST_SERVED}, by their releases"):
            await n1.bootstrap()
    assert n1.identity.is_blank


async def test_a_late_founder_that_offers_an_older_format_is_refused() -> None:
    n1, n2, late = MeetingNode("n1"), MeetingNode("n2"), MeetingNode("n3", format_max=OLDEST_SERVED)
    async with network(n1, n2, late):
        await asyncio.gather(n1.bootstrap(without=["n3"]), n2.bootstrap(without=["n3"]))
        with pytest.raises(BootstrapRefused, match=f"uses data format {NEWEST_FORMAT}, but n3 offers {OLDEST_SERVED}"):
            await late.bootstrap()
    assert late.identity.is_blank


async def test_a_wiped_node_is_refused_with_the_remedy() -> None:
    n1, n2, _ = await founded()
    wiped = MeetingNode("n3", life=2)
    async with network(*(MeetingNode(node.name, node.store.crash()) for node in (n1, n2)), wiped):
        with pytest.raises(BootstrapRefused, match=r"n[12] knows n3 with a different data directory.*wheelsched cluster replace n3"):
            await wiped.bootstrap()
    assert wiped.identity.is_blank


async def test_a_wiped_node_is_refused_while_those_who_know_are_not_all_there() -> None:
    """n1 was blank when the cluster was made by the others, and never met n3: its word alone lets nobody in."""
    n1 = MeetingNode("n1", life=2)
    wiped = MeetingNode("n3", life=2)
    async with network(n1, wiped):
        task = wiped.bootstrap()
        await met_one(wiped, n1)
        done, _ = await asyncio.wait([task], timeout=0.2)
        assert not done and wiped.identity.is_blank
        task.cancel()


async def met_one(node: MeetingNode, other: MeetingNode) -> None:
    await node.transport.wait_connected(other.identity.raft_id)


async def test_a_node_of_the_cluster_refuses_another_incarnation_of_a_member() -> None:
    [n1, *_] = await founded()
    identity = n1.identity
    raft_id = raft_ids(NAMES)["n3"]
    hello = msgspec.structs.replace(n1.transport._handshake._hello(expects=identity.raft_id, bulk=False), name="n3", raft_id=raft_id)
    right = msgspec.structs.replace(hello, incarnation=identity.known(raft_id))
    assert await identity.admit(right) is None
    other = msgspec.structs.replace(right, incarnation=b"x" * 16)
    assert "cluster replace n3" in str(await identity.admit(other))
    # It may ask why, and is not put on record.
    assert await identity.admit(msgspec.structs.replace(other, cluster_id=b"")) is None
    assert identity.known(raft_id) == right.incarnation


async def test_two_lists_make_no_cluster() -> None:
    n1, n2 = MeetingNode("n1", names=("n1", "n2")), MeetingNode("n2", names=("n1", "n2"), replication_factor=1)
    async with network(n1, n2, names=("n1", "n2")):
        with pytest.raises(
            BootstrapRefused, match=r"n1 and n2 cannot form a cluster because they differ in: cluster.replication_factor 3 and 1"
        ):
            await n1.bootstrap()


async def test_the_data_of_a_node_that_was_alone_makes_a_cluster_of_one() -> None:
    """Of two such nodes neither can join the other: each is a cluster."""
    clusters = set()
    for name in ("n1", "n2"):
        store = MemoryStore()
        RaftLog(store, [0, META_GROUP])
        identity = LocalIdentityStore.open(store, settings_of(name), random.Random(1))
        assert identity.was_single_node
        await identity.found(InitialCluster.of(settings_of(name), single_node=True))
        assert not identity.was_single_node and identity.first_configuration(0).voters == (identity.raft_id,)
        clusters.add(identity.cluster_id)
    assert len(clusters | {InitialCluster.of(settings_of("n1")).cluster_id}) == 3


async def test_the_data_of_a_node_of_several_is_not_run_alone() -> None:
    [n1, *_] = await founded()
    with pytest.raises(DataDirectoryUnusable, match=r"the data of n1 belongs to cluster [0-9a-f]{32}, but cluster\.nodes is empty"):
        await open_alone(Settings(), store=n1.store.crash())
    check_single_node(MeetingNode("n1").store)


# ---- joining


async def test_a_node_that_was_added_joins_and_only_with_one_data_directory() -> None:
    nodes = await founded()
    names = (*NAMES, "n4")
    table = FakeTable("n4")
    running = [MeetingNode(node.name, node.store.crash()) for node in nodes]
    for node in running:
        node.answers.table = table
    n4 = MeetingNode("n4", names=names)
    async with network(*running, n4, names=names):
        await n4.bootstrap()
    after = LocalIdentityStore.load(n4.store.crash())
    assert after is not None and after.cluster_id == nodes[0].identity.cluster_id
    assert table.bound == after.incarnation
    assert after.joining([0, 1, META_GROUP]) == [0, 1, META_GROUP]
    assert after.first_configuration(0) == Configuration()

    wiped = MeetingNode("n4", names=names, life=2)
    async with network(*running, wiped, names=names):
        with pytest.raises(BootstrapRefused, match="knows n4 with a different data directory"):
            await wiped.bootstrap()


async def test_a_replacing_node_learns_its_new_raft_id_and_where_the_others_are() -> None:
    n1, n2, _ = await founded()
    new_id = raft_ids(NAMES)["n3"] + 1
    ids = {**raft_ids(NAMES), "n3": new_id}
    n3 = MeetingNode("n3", life=2)
    running = [MeetingNode(node.name, node.store.crash()) for node in (n1, n2)]
    table = FakeTable("n3")
    table.members = [MemberRow(ids[node.name], node.name, "", f"127.0.0.1:{node.transport.port}") for node in running]
    async with network(*running, n3):
        for node in running:
            node.answers.table = table
            node.meets([*running, n3], ids)
        table.members = [MemberRow(ids[node.name], node.name, "", f"127.0.0.1:{node.transport.port}") for node in running]
        await n3.bootstrap()
        assert n3.identity.raft_id == n3.transport.identity.raft_id == new_id
        after = LocalIdentityStore.load(n3.store.crash())
        assert after is not None and (after.raft_id, after.cluster_id) == (new_id, n1.identity.cluster_id)
        assert {peer.node for peer in n3.transport.statistics().peers} == {ids["n1"], ids["n2"]}
        for node in running:
            await node.transport.wait_connected(new_id)


async def test_a_removed_node_is_told_so() -> None:
    nodes = [MeetingNode(node.name, node.store.crash()) for node in await founded()]
    async with network(*nodes):
        n1, n2, n3 = nodes
        for node in (n1, n2):
            node.transport.tombstones = {n3.identity.raft_id: "n3"}
            node.meets([n1, n2], raft_ids(("n1", "n2")))
        while not n3.transport.removed_because:
            await RealClock().sleep_until(RealClock().mono_ms() + 5)
    assert n3.transport.removed_because.startswith("n3 was removed from the cluster; stop it")


async def test_a_node_catches_up_before_it_tells_a_newcomer_that_it_was_not_added() -> None:
    node = (await founded())[0]
    table = node.answers.table = FakeTable("nobody")
    gate, is_leader_reached = PeerMessageHandler(node.answers), False

    async def catch_up() -> None:
        if not is_leader_reached:
            raise Unavailable("the meta group has no leader")
        table.name = "n4"

    gate.node = SimpleNamespace(leaders=SimpleNamespace(catch_up=catch_up))
    question = msgspec.msgpack.encode(BootstrapRequest("n4", 4, b"incarnation"))
    with pytest.raises(Unavailable):
        await gate.on_request(4, "bootstrap", question)
    is_leader_reached = True
    assert msgspec.msgpack.decode(await gate.on_request(4, "bootstrap", question), type=BootstrapResponse).is_member


async def test_a_node_that_nobody_added_is_told_so() -> None:
    nodes = await founded()
    names = (*NAMES, "n4")
    n4 = MeetingNode("n4", names=names)
    running = [MeetingNode(node.name, node.store.crash()) for node in nodes]
    for node in running:
        node.answers.table = FakeTable("n5")
    async with network(*running, n4, names=names):
        with pytest.raises(BootstrapRefused, match="wheelsched cluster add n4"):
            await n4.bootstrap()


# ---- the parts


async def test_who_was_met_first_is_durable_before_anybody_relies_on_it() -> None:
    node = MeetingNode("n1")
    other = raft_ids(NAMES)["n2"]
    # Two greetings at once, as both sides call: none of them may go on before the row is on disk.
    first, second = node.identity.note_peer(other, "n2", b"a" * 16), node.identity.note_peer(other, "n2", b"a" * 16)
    assert await asyncio.gather(first, second) == [None, None]
    after = LocalIdentityStore.load(node.store.crash())
    assert after is not None and after.known(other) == b"a" * 16
    count = node.store.statistics().sync_count
    assert await node.identity.note_peer(other, "n2", b"a" * 16) is None
    assert node.store.statistics().sync_count == count
    assert "remove its data directory as well" in str(await node.identity.note_peer(other, "n2", b"b" * 16))


async def test_the_answer_names_what_a_blank_node_would_make() -> None:
    node = MeetingNode("n1")
    question = msgspec.msgpack.encode(BootstrapRequest("n2", raft_ids(NAMES)["n2"], b"a" * 16))
    answer = msgspec.msgpack.decode(await node.rpcs.answer(2, "bootstrap", question), type=BootstrapResponse)
    assert answer == BootstrapResponse("n1", b"", b"", InitialCluster.of(node.settings), format=NEWEST_FORMAT)
    with pytest.raises(InvalidRequest, match="cannot be decoded"):
        await node.rpcs.answer(2, "bootstrap", b"\x01")
    with pytest.raises(Unavailable):
        await node.rpcs.answer(2, "join", question)


def test_the_identity_row_is_read_by_the_store_as_well() -> None:
    """RocksDB's directory reads the first fields of the same row."""
    from wheelsched.store.data_directory import DirectoryIdentity as Basic

    node = MeetingNode("n1")
    row = node.store.get(RAFT_META, b"I")
    assert row is not None
    basic = msgspec.msgpack.decode(row, type=Basic)
    assert (basic.node_id, basic.group_count, basic.incarnation) == ("n1", 4, node.identity.incarnation)
    bare = msgspec.msgpack.encode(basic)
    node.store.write({RAFT_META: {b"I": bare}})
    loaded = LocalIdentityStore.load(node.store)
    assert loaded is not None and loaded.is_blank and loaded.incarnation == basic.incarnation
