"""The initial placement of replicas in a new cluster. It is a pure function of the node list, so all nodes compute the same one.

Every founder stores the `InitialCluster` in its identity row. A group's initial members are needed at every start until its configuration
first changes, and the list in the settings may have been edited by then.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

import msgspec

from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.core.node_process_layout import split_process_name
from wheelsched.core.settings import Settings, raft_ids
from wheelsched.model.keys import META_GROUP
from wheelsched.raft import Configuration, make_configuration

# Every write to the meta group waits for a majority of its voters, so it has only as many as fault tolerance requires.
META_VOTERS, META_VOTERS_LARGE = 3, 5
LARGE_FROM_NODES: Final = 5


class InitialNode(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One of the nodes that a cluster was founded with."""

    name: str
    raft_id: int
    http: str
    peer: str


class InitialCluster(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The nodes and parameters that a cluster was created with. This is stored on disk, so fields may only be appended.

    `nodes`: ordered by name. If machines run several processes, the first process of every machine comes first, then the second, and so on.
        Each group gets consecutive nodes as its voters, so this order puts them on different machines.
    `origin`: empty unless the cluster was restored from a backup. It then holds the backup's id, and whether the cluster is held (runs
        no jobs yet).
    """

    cluster_name: str
    group_count: int
    partition_count: int
    replication_factor: int
    nodes: tuple[InitialNode, ...]
    origin: str = ""

    @classmethod
    def of(cls, settings: Settings, *, origin: str = "", single_node: bool = False) -> InitialCluster:
        """Build the initial cluster from the settings. With `single_node`, include only this node; the others may join later."""
        cluster = settings.cluster
        ids = raft_ids(node.id for node in cluster.nodes)
        nodes = sorted((InitialNode(node.id, ids[node.id], node.http, node.peer) for node in cluster.nodes), key=lambda node: node.name)
        if cluster.processes > 1:
            nodes.sort(key=lambda node: split_process_name(node.name)[::-1])
        if single_node:
            nodes = [node for node in nodes if node.name == settings.node.id]
        return cls(cluster.name, cluster.group_count, PARTITION_COUNT, cluster.replication_factor, tuple(nodes), origin)

    @property
    def cluster_id(self) -> bytes:
        """A 16-byte hash of these parameters, so nodes with the same settings agree on it without communicating."""
        fields = msgspec.structs.astuple(self)
        if not self.origin:
            fields = fields[:-1]  # keep the ids of clusters that were founded before `origin` existed
        return hashlib.blake2b(msgspec.msgpack.encode(fields), digest_size=16, person=b"ws-cluster-id").digest()

    def voters(self, group: int) -> tuple[int, ...]:
        """Return the raft ids of a group's initial voters, with the preferred leader first."""
        nodes = self.nodes
        if group == META_GROUP:
            return tuple(node.raft_id for node in nodes[: meta_voter_count(len(nodes))])
        held = min(self.replication_factor, len(nodes))
        return tuple(nodes[(group + i) % len(nodes)].raft_id for i in range(held))

    def configuration(self, group: int) -> Configuration:
        """Return a group's initial voters and learners.

        Every node is a member of the meta group, which holds the cluster-wide state, so that it can read that state locally.
        """
        voters = self.voters(group)
        learners: Iterable[int] = ()
        if group == META_GROUP:
            learners = (node.raft_id for node in self.nodes if node.raft_id not in voters)
        return make_configuration(voters, learners=learners)

    def preferred_leader(self, group: int) -> int:
        return self.voters(group)[0]

    def differences(self, other: InitialCluster) -> list[str]:
        """Return a description of each parameter that differs between this cluster and `other`.

        This cluster's value comes first, as in `cluster.replication_factor 3 and 1`.
        """
        found = [
            f"cluster.{field} {mine} and {theirs}"
            for field in ("name", "group_count", "replication_factor")
            if (mine := getattr(self, _FIELD.get(field, field))) != (theirs := getattr(other, _FIELD.get(field, field)))
        ]
        here, there = ({node.name: node for node in founding.nodes} for founding in (self, other))
        for name in sorted({*here, *there}):
            if here.get(name) != there.get(name):
                found.append(f"cluster.nodes {_format_node(name, here.get(name))} and {_format_node(name, there.get(name))}")
        if self.origin != other.origin:
            found.append(f"data {_format_origin(self.origin)} and {_format_origin(other.origin)}")
        return found


_FIELD: Final = {"name": "cluster_name"}


def _format_node(name: str, node: InitialNode | None) -> str:
    return f"without {name}" if node is None else f"{name} at {node.peer} (http {node.http})"


def _format_origin(origin: str) -> str:
    return f"restored from {origin}" if origin else "not restored"


def meta_voter_count(node_count: int) -> int:
    """Return how many voters the meta group should have in a cluster of `node_count` nodes."""
    wanted = META_VOTERS_LARGE if node_count >= LARGE_FROM_NODES else META_VOTERS
    return min(wanted, node_count)
