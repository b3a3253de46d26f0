"""A node accepts a member that joined while it was down, and no other unknown caller."""

import asyncio
import json
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from tests.harness.certificates import Authority
from tests.harness.meeting import MeetingNode, network
from tests.unit.cluster.test_transport import Node, beats, running, tls_of
from wheelsched.cluster.transport.handshake import KnownMembers, PromotionPeerDenylist
from wheelsched.cluster.transport.peer import ClusterInvitation, PeerAddress
from wheelsched.core.settings import raft_id_of_generation

SECRET = b"s" * 16
OLD_TABLE = KnownMembers(5, {2, 3}, includes_self=True)
NEW_TABLE = KnownMembers(9, {1, 2, 3}, includes_self=True)


@asynccontextmanager
async def calling(caller, listener, caller_table=NEW_TABLE, listener_table=OLD_TABLE):
    caller.transport.known_members, listener.transport.known_members = caller_table, listener_table
    async with running(caller, listener, meet=False):
        nodes = [{"id": caller.name, "http": "127.0.0.1:1", "peer": f"127.0.0.1:{caller.transport.port}"}]
        caller.transport.identity = replace(caller.transport.identity, settings={"cluster.nodes": json.dumps(nodes)})
        caller.knows(listener)
        yield


async def assert_rejected(caller, listener, reason, **tables):
    async with calling(caller, listener, **tables):
        assert reason in await caller.failures.get()
        assert not listener.transport.peer_ids() and not listener.hellos


@pytest.mark.parametrize("later_table", [KnownMembers(7, {1, 2, 3}), KnownMembers(9, {2, 3})], ids=["lists it as removed", "is as new"])
async def test_a_newer_member_is_a_peer_until_the_table_has_caught_up(later_table):
    new, stale = Node(1, secret=SECRET), Node(2, secret=SECRET)
    async with calling(new, stale):
        await new.transport.wait_connected(2)
        await stale.transport.wait_connected(1)
        stale.transport.known_members = replace(OLD_TABLE, version=6)
        stale.transport.set_peers({})
        stale.transport.send(1, beats(2, 1, 0))
        assert await new.batches.get() == (2, beats(2, 1, 0))
        stale.transport.known_members = later_table
        stale.transport.set_peers({})
        assert not stale.transport.peer_ids()


async def test_a_forced_promotion_ends_the_connection_to_a_newer_member():
    new, stale = Node(1), Node(2)
    async with calling(new, stale):
        await new.transport.wait_connected(2)
        stale.transport.set_fence(1, PromotionPeerDenylist())
        assert "forced promotion" in await new.failures.get()
        assert not stale.transport.peer_ids()


@pytest.mark.parametrize(("tombstones", "reason"), [({1: "n1"}, "n1 was removed"), ({}, "is not known")], ids=["removed", "declared lost"])
async def test_a_former_member_is_rejected_whatever_table_it_has(tombstones, reason):
    listener = Node(2)
    listener.transport.tombstones = tombstones
    await assert_rejected(Node(1), listener, reason, listener_table=replace(OLD_TABLE, ids={1, 2, 3}))


@pytest.mark.parametrize("table", [replace(NEW_TABLE, includes_self=False), replace(NEW_TABLE, version=5)], ids=["removed", "not newer"])
async def test_a_caller_needs_a_newer_table_that_lists_it(table):
    await assert_rejected(Node(1), Node(2), "is not known", caller_table=table)


@pytest.mark.parametrize(
    ("identity", "reason"),
    [
        ({"cluster_id": b"d" * 16}, "were created separately"),
        ({"cluster_name": "other"}, "belongs to cluster other"),
        ({"cluster_id": b""}, "is not known"),
        ({"era": 1}, "is not known"),
    ],
)
async def test_another_clusters_node_is_rejected(identity, reason):
    await assert_rejected(Node(1, **identity), Node(2), reason)


@pytest.mark.parametrize("secret", [b"", b"x" * 16])
async def test_a_caller_that_does_not_prove_the_secret_is_rejected(secret):
    # The extra secret makes the caller accept the listener, so that the listener has to decide.
    await assert_rejected(Node(1, secret=secret, extra_secret=SECRET), Node(2, secret=SECRET), "n1 failed to authenticate")


@pytest.mark.slow
@pytest.mark.blocking_allowed
async def test_a_caller_with_another_nodes_certificate_is_rejected(tmp_path):
    await asyncio.to_thread(lambda: Authority(tmp_path).issue("n2", "DNS:n2"))
    tls = tls_of(tmp_path, "n2")
    await assert_rejected(Node(1, tls=tls), Node(2, tls=tls), "n1 presented a certificate for n2")


async def test_a_replacement_does_not_take_its_predecessors_id_from_an_outdated_member():
    blank, stale = Node(1, cluster_id=b"", raft_id=raft_id_of_generation("n1", 2)), Node(2)
    async with running(blank, stale, meet=False):
        stale.transport.set_peers({raft_id_of_generation("n1", 1): PeerAddress("n1", "127.0.0.1", blank.transport.port)})
        blank.knows(stale)
        assert "because it was replaced" in await blank.failures.get()
        assert not blank.transport.offered_raft_id


async def test_an_outdated_invitation_does_not_pin_a_replacement_to_its_predecessors_id():
    node, (old_id, new_id) = MeetingNode("n1"), (raft_id_of_generation("n1", number) for number in (1, 2))
    async with network(node):
        node.transport.invitation = ClusterInvitation(9, PeerAddress("n9", "127.0.0.1", 1), old_id)
        node.transport.offered_raft_id = new_id
        joining = node.bootstrap()
        while 9 not in node.transport.peer_ids():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        joining.cancel()
        await asyncio.wait({joining})
        assert node.identity.raft_id == new_id


async def test_a_member_that_this_node_never_met_must_have_the_data_directory_in_the_table():
    identity = MeetingNode("n1").identity
    identity.listed_incarnations = {2: b"a" * 16}
    assert "different data directory" in await identity.note_peer(2, "n2", b"b" * 16)
    assert await identity.note_peer(2, "n2", b"a" * 16) is None
