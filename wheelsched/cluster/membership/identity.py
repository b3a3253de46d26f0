"""Who this node is, and whom it has met: one row of its store, durable before anybody relies on it.

A node that lost its data must not come back as the one it was: it would vote a second time in a term it voted in (thesis 3.8; RethinkDB
2.2.3, Jepsen 2016). So every data directory has an incarnation, 16 bytes drawn when it was made, and each node keeps the first that it
met under a raft id. Raft ids are never used again, so nothing ever has to be forgotten here.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from wheelsched.cluster.membership.placement import InitialCluster
from wheelsched.cluster.transport.frames import Hello
from wheelsched.core.clock import Rng
from wheelsched.core.settings import Settings, raft_ids
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_SERVED
from wheelsched.model.keys import RAFT_META
from wheelsched.raft import Configuration
from wheelsched.store import Store, StoreCorrupt, StoreRefused
from wheelsched.store.directory import IDENTITY_KEY, DirectoryIdentity
from wheelsched.store.format import directory_format

INCARNATION_BYTES: Final = 16


class IdentityRow(DirectoryIdentity, array_like=True, frozen=True):
    """The identity row with what a node of several adds to it.

    `cluster_id`: empty while the node belongs to none. `founding`: of a node that was there when the cluster was made; none: it joined
    later. `known`: the first incarnation met, by raft id, its own not among them. `restored`: what the cluster is to be made from that its
    rows were restored for; the rows are those of the groups that this node holds by it."""

    cluster_id: bytes = b""
    raft_id: int = 0
    founding: InitialCluster | None = None
    known: dict[int, bytes] = msgspec.field(default_factory=dict)
    restored: InitialCluster | None = None


class LocalIdentity:
    """The identity of this node, in memory and in `store`."""

    def __init__(self, store: Store, row: IdentityRow) -> None:
        self._store = store
        self._row = row
        self._durable: set[int] = set(row.known)

    @classmethod
    def load(cls, store: Store) -> LocalIdentity | None:
        """What is on record; None for a store that has no identity yet. Raises `StoreCorrupt`, `StoreRefused` for what cannot be used."""
        data = store.get(RAFT_META, IDENTITY_KEY)
        if data is None:
            return None
        try:
            row = msgspec.msgpack.decode(data, type=IdentityRow)
        except msgspec.DecodeError as error:
            raise StoreCorrupt(f"the identity row cannot be read: {error}; restore a backup, or replace this node") from error
        if row.format_version > NEWEST_FORMAT:
            raise StoreRefused(
                f"the data has format {row.format_version}, but this release reads formats up to {NEWEST_FORMAT}; use a newer release"
            )
        return cls(store, row)

    @classmethod
    def create(cls, store: Store, *, cluster_name: str, group_count: int, node_id: str, rng: Rng) -> LocalIdentity:
        """A blank one, in the store but not yet durable."""
        incarnation = rng.getrandbits(8 * INCARNATION_BYTES).to_bytes(INCARNATION_BYTES, "big")
        identity = cls(store, IdentityRow(OLDEST_SERVED, cluster_name, group_count, node_id, incarnation))
        identity._write()
        return identity

    @classmethod
    def open(cls, store: Store, settings: Settings, rng: Rng) -> LocalIdentity:
        """The identity of a node of `cluster.nodes`, made where there is none. Raises `StoreRefused` for data that was restored for other
        settings."""
        cluster, name = settings.cluster, settings.node.id
        identity = cls.load(store) or cls.create(store, cluster_name=cluster.name, group_count=cluster.group_count, node_id=name, rng=rng)
        if identity.is_blank:
            if identity.restored is not None:
                identity._check_restored(settings)
            identity.take_raft_id(raft_ids(node.id for node in cluster.nodes)[name])
        return identity

    # ---- who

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
        """What its rows were restored for; None of a node that was not."""
        return self._row.restored

    def wanted_founding(self, settings: Settings) -> InitialCluster:
        """What this node would make a cluster from."""
        return InitialCluster.of(settings, origin=self.restored.origin if self.restored is not None else "")

    def _check_restored(self, settings: Settings) -> None:
        # By another list of nodes this one would hold other groups than were written here, and begin those it lacks as empty ones.
        assert self.restored is not None
        if differences := self.restored.differences(self.wanted_founding(settings)):
            raise StoreRefused(
                f"the settings of {self.name} have changed since it was restored: {'; '.join(differences)}. Start it with the settings "
                "it was restored with, or remove the data directories of all nodes and restore again"
            )

    @property
    def is_blank(self) -> bool:
        """Whether it belongs to no cluster: nothing was ever voted, promised or stored."""
        return not self._row.cluster_id

    @property
    def was_single_node(self) -> bool:
        """Whether it has the data of a node that was alone until now: others can join that, and it can join nobody."""
        return self.is_blank and self.restored is None and bool(self._store.scan(RAFT_META, b"H", b"I", 1))

    def take_raft_id(self, raft_id: int) -> None:
        """The id that stands for this node from now on. Only while it is blank: one that has voted keeps its id for ever."""
        assert self.is_blank
        self._row = msgspec.structs.replace(self._row, raft_id=raft_id)

    # ---- groups

    def first_configuration(self, group: int) -> Configuration:
        """For `MultiRaft`: a group's members when the cluster was made; nobody where this node was none of them, so that it waits for a
        snapshot and neither votes nor stands until it has one."""
        founding = self._row.founding
        configuration = founding.configuration(group) if founding is not None else Configuration()
        return configuration if self.raft_id in configuration.members() else Configuration()

    def joining(self, groups: Iterable[int]) -> list[int]:
        """For `RaftLog`: those of the groups that exist elsewhere and were never held here from their beginning."""
        return [group for group in groups if not self.first_configuration(group).members()]

    # ---- whom

    def known(self, raft_id: int) -> bytes:
        """The incarnation first met under a raft id; empty for none."""
        return self.incarnation if raft_id == self.raft_id else self._row.known.get(raft_id, b"")

    async def admit(self, hello: Hello) -> str | None:
        """For `Handlers`: why a node that greets is not let in, or None once it is on record.

        One that belongs to no cluster may ask whatever it is: it has no part in consensus, and so it hears from `bootstrap` in full why
        it cannot start."""
        reason = await self.note_peer(hello.raft_id, hello.name, hello.incarnation)
        return None if not hello.cluster_id else reason

    async def note_peer(self, raft_id: int, name: str, incarnation: bytes) -> str | None:
        """Put the first incarnation met under a raft id on record, durably; why another one is refused."""
        assert raft_id != self.raft_id
        first = self._row.known.get(raft_id)
        if first is None:
            self._row = msgspec.structs.replace(self._row, known={**self._row.known, raft_id: incarnation})
            self._write()
        elif first != incarnation:
            return lost_data(name, recorder=self.name, recorder_is_blank=self.is_blank)
        if raft_id not in self._durable:
            # Also where another greeting wrote it a moment ago: nobody may rely on it before it is on disk.
            await self._store.sync()
            self._durable.add(raft_id)
        return None

    # ---- belonging

    def restore(self, founding: InitialCluster) -> None:
        """This node has the rows of its groups for a cluster that is made of them; in the store but not yet durable."""
        assert self.is_blank
        self._row = msgspec.structs.replace(self._row, restored=founding)
        self._write()

    async def found(self, founding: InitialCluster) -> None:
        """This node is one of those that the cluster is made of; durable on return."""
        assert self.is_blank and self.raft_id in {node.raft_id for node in founding.nodes}
        self._row = msgspec.structs.replace(self._row, cluster_id=founding.cluster_id, founding=founding)
        self._write()
        await self._store.sync()

    async def join(self, cluster_id: bytes) -> None:
        """This node came later, under a raft id that is its own alone; durable on return."""
        assert self.is_blank and cluster_id
        self._row = msgspec.structs.replace(self._row, cluster_id=cluster_id, founding=None)
        self._write()
        await self._store.sync()

    def _write(self) -> None:
        # The replicas raise the format in the stored row, so the one in `self._row` may be stale.
        row = msgspec.structs.replace(self._row, format_version=directory_format(self._store))
        self._store.write({RAFT_META: {IDENTITY_KEY: msgspec.msgpack.encode(row)}})


def check_single_node(store: Store) -> None:
    """Raise `StoreRefused` where the data is that of a node of several: alone it would change what the others go on to change."""
    identity = LocalIdentity.load(store)
    if identity is not None and not identity.is_blank:
        raise StoreRefused(
            f"the data of {identity.name} belongs to cluster {identity.cluster_id.hex()}, but cluster.nodes is empty; list the "
            "cluster's nodes there, or use an empty node.data_dir"
        )


def lost_data(name: str, *, recorder: str, recorder_is_blank: bool) -> str:
    """Why a node that comes back with another data directory is refused, and what helps."""
    if recorder_is_blank:
        remedy = f"{recorder} has stored nothing yet, so stop it, remove its data directory as well, and start both nodes"
    else:
        remedy = f"put the old directory back, or run `wheelsched cluster replace {name}`"
    return (
        f"{recorder} knows {name} with a different data directory; rejoining under its old id could make {name} vote twice and lose "
        f"acknowledged writes. {remedy[0].upper()}{remedy[1:]}"
    )
