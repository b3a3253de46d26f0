"""This node's identity and the identities that it has seen for its peers, kept in one durable row of the store.

A node that lost its data must not rejoin under its old identity, because it could vote twice in one term (Raft thesis, section 3.8;
Jepsen's 2016 analysis of RethinkDB 2.2.3). So each data directory has an *incarnation*, 16 random bytes chosen when it is created, and each
node records the first incarnation that it sees for each raft id. Raft ids are never reused, so these records never need to be removed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from wheelsched.cluster.membership.initial_placement import InitialCluster
from wheelsched.cluster.transport.frames import HandshakeHello
from wheelsched.core.clock import Rng
from wheelsched.core.settings import Settings, raft_ids
from wheelsched.model.appended_fields import used_fields
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_REPLAYED
from wheelsched.model.keys import RAFT_META
from wheelsched.model.promotion import ForcedPromotionSeal
from wheelsched.raft import Configuration
from wheelsched.store import DataDirectoryUnusable, Store, StoreCorrupt
from wheelsched.store.data_directory import IDENTITY_KEY, DirectoryIdentity
from wheelsched.store.format import directory_format

INCARNATION_BYTES: Final = 16


class NodeIdentityRow(DirectoryIdentity, array_like=True, frozen=True):
    """The stored row that identifies a data directory, and records which cluster its node belongs to.

    `cluster_id`: empty until the node belongs to a cluster.
    `founding`: the cluster's initial nodes and parameters if this node was one of those nodes, or None if it joined later.
    `known`: the id (incarnation) of the first data directory seen for each other node, by raft id.
    `restored`: if the data came from a backup, the new cluster that it was restored for. The store has this node's groups in that cluster.
    `era`: the number of the latest forced promotion (a failover to the standby nodes) that this node took part in or joined after, or 0.
    `seal`: the promise that this node made in its latest forced promotion, to accept nothing more from the nodes that were left behind.
    `superseded`: why this node must never start again, if the standby nodes took over the cluster without it.
    """

    cluster_id: bytes = b""
    raft_id: int = 0
    founding: InitialCluster | None = None
    known: dict[int, bytes] = msgspec.field(default_factory=dict)
    restored: InitialCluster | None = None
    era: int = 0
    seal: ForcedPromotionSeal | None = None
    superseded: str = ""


class LocalIdentityStore:
    """This node's identity row, cached in memory and written through to the store."""

    def __init__(self, store: Store, row: NodeIdentityRow) -> None:
        self._store = store
        self._row = row
        self._durable: set[int] = set(row.known)
        self.listed_incarnations: dict[int, bytes] = {}  # from the member table, which also covers peers that this node has never met
        self.may_found = True  # if False, a node without a cluster can only join one, and helps no other node to found one
        self.replaces_itself = False  # its earlier data was damaged, so it asks the cluster to replace the member that had that data
        self.emptied: set[int] = set()  # the peers that last connected with a different data directory than the recorded one

    @classmethod
    def load(cls, store: Store) -> LocalIdentityStore | None:
        """Return the stored identity, or None if the store has none yet.

        Raise `StoreCorrupt` if the row is unreadable, or `DataDirectoryUnusable` if its format is too new.
        """
        data = store.get(RAFT_META, IDENTITY_KEY)
        if data is None:
            return None
        try:
            row = msgspec.msgpack.decode(data, type=NodeIdentityRow)
        except msgspec.DecodeError as error:
            raise StoreCorrupt(f"the identity row cannot be read: {error}; restore a backup, or replace this node") from error
        if row.format_version > NEWEST_FORMAT:
            raise DataDirectoryUnusable(
                f"the data has format {row.format_version}, but this release reads formats up to {NEWEST_FORMAT}; use a newer release"
            )
        return cls(store, row)

    @classmethod
    def create(cls, store: Store, *, cluster_name: str, group_count: int, node_id: str, rng: Rng) -> LocalIdentityStore:
        """Write a new identity that belongs to no cluster. The write is not synced yet."""
        incarnation = rng.getrandbits(8 * INCARNATION_BYTES).to_bytes(INCARNATION_BYTES, "big")
        identity = cls(store, NodeIdentityRow(OLDEST_REPLAYED, cluster_name, group_count, node_id, incarnation))
        identity._write()
        return identity

    @classmethod
    def open(cls, store: Store, settings: Settings, rng: Rng) -> LocalIdentityStore:
        """Load or create the identity of a node that is listed in `cluster.nodes`.

        Raise `DataDirectoryUnusable` if the data was restored from a backup for different settings, or if the standby nodes have taken over
        the cluster without this node.
        """
        cluster, name = settings.cluster, settings.node.id
        identity = cls.load(store) or cls.create(store, cluster_name=cluster.name, group_count=cluster.group_count, node_id=name, rng=rng)
        identity.check_not_superseded()
        identity.may_found = not settings.node.join_only or identity.restored is not None
        if identity.is_blank:
            if identity.restored is not None:
                identity._check_restored(settings)
            identity.take_raft_id(raft_ids(node.id for node in cluster.nodes)[name])
        return identity

    # ---- this node

    @property
    def name(self) -> str:
        return self._row.node_id

    @property
    def raft_id(self) -> int:
        return self._row.raft_id

    @property
    def cluster_id(self) -> bytes:
        return self._row.cluster_id

    @property
    def incarnation(self) -> bytes:
        return self._row.incarnation

    @property
    def founding(self) -> InitialCluster | None:
        return self._row.founding

    @property
    def restored(self) -> InitialCluster | None:
        """The nodes and parameters of the new cluster that this node's data was restored for, or None if the data is not from a backup."""
        return self._row.restored

    def wanted_founding(self, settings: Settings) -> InitialCluster:
        """Return the nodes and parameters of the new cluster that this node would create with these settings."""
        return InitialCluster.of(settings, origin=self.restored.origin if self.restored is not None else "")

    def _check_restored(self, settings: Settings) -> None:
        # With a different node list, this node would be assigned other groups than were restored here, and would start them empty.
        assert self.restored is not None
        if differences := self.restored.differences(self.wanted_founding(settings)):
            raise DataDirectoryUnusable(
                f"the settings of {self.name} have changed since it was restored: {'; '.join(differences)}. Start it with the settings "
                "it was restored with, or remove the data directories of all nodes and restore again"
            )

    @property
    def is_blank(self) -> bool:
        """Whether this node belongs to no cluster yet, and so has never voted or stored anything as a member of one."""
        return not self._row.cluster_id

    @property
    def was_single_node(self) -> bool:
        """Whether the store holds data from running as a single node. Such a node can grow into a cluster, but cannot join another one."""
        return self.is_blank and self.restored is None and bool(self._store.scan(RAFT_META, b"H", b"I", 1))

    def take_raft_id(self, raft_id: int) -> None:
        """Set this node's raft id. This is allowed only before it joins a cluster, because a node that has voted keeps its id."""
        assert self.is_blank
        self._row = msgspec.structs.replace(self._row, raft_id=raft_id)

    # ---- groups

    def first_configuration(self, group: int) -> Configuration:
        """Return the configuration that `MultiRaft` starts a group with: its members when the cluster was founded.

        If this node was not among them, return an empty configuration. The replica then waits for a snapshot, and neither votes nor
        campaigns until it has one.
        """
        founding = self._row.founding
        configuration = founding.configuration(group) if founding is not None else Configuration()
        return configuration if self.raft_id in configuration.members() else Configuration()

    def joining(self, groups: Iterable[int]) -> list[int]:
        """Return those of `groups` that this node was not an initial member of.

        Their replicas start empty and wait for a snapshot, so `RaftLog` must not initialize them as new groups.
        """
        return [group for group in groups if not self.first_configuration(group).members()]

    # ---- peers

    def known(self, raft_id: int) -> bytes:
        """Return the id (incarnation) of the first data directory seen for a raft id, or empty bytes if none was seen."""
        return self.incarnation if raft_id == self.raft_id else self._row.known.get(raft_id, self.listed_incarnations.get(raft_id, b""))

    async def admit(self, hello: HandshakeHello) -> str | None:
        """Record a connecting peer's data directory id. Return a reason to reject the peer if that id has changed, or else None.

        The transport calls this during the handshake. A peer without a cluster is always admitted: it cannot take part in consensus, and
        `bootstrap` gives it the full reason if it must not start.
        """
        reason = await self.note_peer(hello.raft_id, hello.name, hello.incarnation)
        return None if not hello.cluster_id else reason

    async def note_peer(self, raft_id: int, name: str, incarnation: bytes) -> str | None:
        """Durably record the id of a peer's data directory (`incarnation`) the first time that its raft id is seen.

        Return a reason to reject the peer if a different id is already recorded, which means that it lost its data. Otherwise return None.
        """
        assert raft_id != self.raft_id
        if self.known(raft_id) not in (b"", incarnation):
            self.emptied.add(raft_id)
            return lost_data(name, recorder=self.name, recorder_is_blank=self.is_blank)
        if raft_id not in self._row.known:
            self._row = msgspec.structs.replace(self._row, known={**self._row.known, raft_id: incarnation})
            self._write()
        self.emptied.discard(raft_id)
        if raft_id not in self._durable:
            # Sync even if a concurrent handshake wrote the record, because nothing may rely on it before it is on disk.
            await self._store.sync()
            self._durable.add(raft_id)
        return None

    # ---- becoming part of a cluster

    def restore(self, founding: InitialCluster) -> None:
        """Record that this node's groups were restored from a backup for the cluster `founding`. The write is not synced yet."""
        assert self.is_blank
        self._row = msgspec.structs.replace(self._row, restored=founding)
        self._write()

    @property
    def format(self) -> int:
        """The data directory's format."""
        return directory_format(self._store)

    async def found(self, founding: InitialCluster, *, first_format: int = 0) -> None:
        """Durably record that this node is one of the initial members of the new cluster `founding`, which begins in `first_format`."""
        assert self.is_blank and self.raft_id in {node.raft_id for node in founding.nodes}
        self._row = msgspec.structs.replace(self._row, cluster_id=founding.cluster_id, founding=founding)
        self._write(first_format)
        await self._store.sync()

    async def join(self, cluster_id: bytes, *, era: int = 0) -> None:
        """Durably record that this node has joined an existing cluster, under a raft id that no other node has had."""
        assert self.is_blank and cluster_id
        self._row = msgspec.structs.replace(self._row, cluster_id=cluster_id, founding=None, era=era)
        self._write()
        await self._store.sync()

    # ---- forced promotions

    @property
    def era(self) -> int:
        return self._row.era

    @property
    def seal(self) -> ForcedPromotionSeal | None:
        return self._row.seal

    def record_seal(self, seal: ForcedPromotionSeal) -> None:
        """Record this node's promise (`seal`) to take part in a forced promotion of the standby nodes. The write is not synced yet."""
        self._row = msgspec.structs.replace(self._row, era=seal.era, seal=seal)
        self._write()

    async def record_superseded(self, reason: str) -> None:
        """Durably record that the standby nodes have taken over the cluster without this node.

        This node then refuses to start again, even if it cannot reach those nodes at the time.
        """
        self._row = msgspec.structs.replace(self._row, superseded=reason)
        self._write()
        await self._store.sync()

    def check_not_superseded(self) -> None:
        """Raise `DataDirectoryUnusable` if this node has learned that the standby nodes were promoted without it."""
        if self._row.superseded:
            raise DataDirectoryUnusable(self._row.superseded)

    def _write(self, format_min: int = 0) -> None:
        # The replicas raise the format in the stored row, so the one in `self._row` may be stale.
        row = msgspec.structs.replace(self._row, format_version=max(self.format, format_min))
        self._store.write({RAFT_META: {IDENTITY_KEY: msgspec.msgpack.encode(used_fields(row, "restored"))}})


def check_single_node(store: Store) -> None:
    """Raise `DataDirectoryUnusable` if the data belongs to a cluster. Run as a single node, it would diverge from the other replicas."""
    identity = LocalIdentityStore.load(store)
    if identity is not None and not identity.is_blank:
        raise DataDirectoryUnusable(
            f"the data of {identity.name} belongs to cluster {identity.cluster_id.hex()}, but cluster.nodes is empty; list the "
            "cluster's nodes there, or use an empty node.data_dir"
        )


def lost_data(name: str, *, recorder: str, recorder_is_blank: bool) -> str:
    """Return the error message, with a remedy, for a node that has come back with a different data directory.

    `recorder` is the node that remembers the old directory. `recorder_is_blank` means that it belongs to no cluster yet.
    """
    if recorder_is_blank:
        remedy = f"{recorder} has stored nothing yet, so stop it, remove its data directory as well, and start both nodes"
    else:
        remedy = f"put the old directory back, or run `wheelsched cluster replace {name}`"
    return (
        f"{recorder} knows {name} with a different data directory; rejoining under its old id could make {name} vote twice and lose "
        f"acknowledged writes. {remedy[0].upper()}{remedy[1:]}"
    )
