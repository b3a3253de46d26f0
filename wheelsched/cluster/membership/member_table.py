"""The member table, which lists the cluster's nodes and each group's replicas, and the changes that can be made to it.

The table is stored in the meta group, which every node replicates, so a node can look up its peers and the removed nodes locally. A change
goes through the meta group's log and carries the table version that it was based on (optimistic concurrency control).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import Final

import msgspec

from wheelsched.cluster.transport.peer import PeerAddress
from wheelsched.core.clock import Clock
from wheelsched.core.errors import BY_CODE, InvalidRequest, NameTaken, NotFound, Unavailable, WheelschedError
from wheelsched.core.settings import raft_id_of_generation, split_address
from wheelsched.model import cluster
from wheelsched.model.audit import NOBODY, AuditAuthor
from wheelsched.model.cluster import ClusterIdentityRow, GroupPlacementRow, MemberRow, MemberState
from wheelsched.model.commands import ChangeMembers, Reply
from wheelsched.model.keys import META, META_GROUP
from wheelsched.store import Store

Propose = Callable[[ChangeMembers], Awaitable[Reply]]

_ROWS_MAX: Final = 100_000
# A change can conflict with one from another operator or from the reconciler. It is then retried at this interval, for this long.
RETRY_MS, RETRY_FOR_MS = 50, 5_000


class MemberTable:
    """An in-memory copy of the replicated table that lists the cluster's nodes and each group's replicas.

    Call `refresh` before reading. It replaces the mappings instead of changing them, so those that a caller already holds stay consistent.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._data: bytes | None = None
        self.cluster: ClusterIdentityRow | None = None
        self.members: Mapping[int, MemberRow] = {}
        self.groups: Mapping[int, GroupPlacementRow] = {}
        self.refresh()

    def refresh(self) -> bool:
        """Reload the rows if they have changed, and return whether they had. If not, this costs one read of a few microseconds."""
        data = self._store.get(META, cluster.CLUSTER_KEY)
        if data == self._data:
            return False
        self._data = data
        self.cluster = None if data is None else cluster.decode_cluster(data)
        rows = self._store.scan(META, cluster.MEMBERS_PREFIX, cluster.MEMBERS_END, _ROWS_MAX)
        found = sorted((cluster.decode_member(row) for _, row in rows), key=lambda row: (row.name, row.generation))
        self.members = {row.raft_id: row for row in found}
        groups = self._store.scan(META, cluster.GROUPS_PREFIX, cluster.GROUPS_END, _ROWS_MAX)
        self.groups = {row.group: row for row in (cluster.decode_group_row(row) for _, row in groups)}
        return True

    @property
    def version(self) -> int:
        return 0 if self.cluster is None else self.cluster.version

    @property
    def replication_factor(self) -> int:
        return 0 if self.cluster is None else self.cluster.replication_factor

    @property
    def era(self) -> int:
        return 0 if self.cluster is None else self.cluster.era

    def live(self) -> Iterator[MemberRow]:
        """Return the current and joining members, ordered by name. Removed nodes and nodes declared lost are left out."""
        return (row for row in self.members.values() if row.state != MemberState.REMOVED and not row.is_gone)

    def named(self, name: str) -> MemberRow:
        """Return the member with this name. Raise `NotFound` if there is none that has not been removed.

        A lost node and its replacement share a name. Return the one that is not lost or, if all are lost, the latest.
        """
        rows = [row for row in self.members.values() if row.name == name and row.state != MemberState.REMOVED]
        if not rows:
            raise NotFound(
                f"node {name} not found; the cluster's nodes are: {', '.join(sorted({row.name for row in self.live()})) or 'none yet'}"
            )
        return next((row for row in rows if not row.is_gone), rows[-1])

    def name_of(self, raft_id: int) -> str:
        """Return a node's display name.

        A node that was replaced by another of the same name gets a suffix, such as `n3/1` for the first node named `n3`. This keeps its
        replicas from being mistaken for its successor's.
        """
        row = self.members.get(raft_id)
        if row is None:
            return f"raft id {raft_id}"
        is_replaced = any(other.name == row.name and other.generation > row.generation for other in self.members.values())
        return f"{row.name}/{row.generation}" if is_replaced else row.name

    def peers(self, own_id: int, listed: Mapping[str, str] = MappingProxyType({})) -> dict[int, PeerAddress]:
        """Return the addresses of all other live members, for `Transport.set_peers`.

        `listed` has the addresses from this node's settings, by name. If a node's listed address differs from the table's, it becomes a
        fallback address. Either may be stale: nodes may have moved while there was no majority to update the table.
        """
        return {row.raft_id: _address_of(row, listed.get(row.name, row.peer)) for row in self.live() if row.raft_id != own_id}

    def removed(self) -> dict[int, str]:
        """Return the names of the removed nodes by raft id. These ids are never admitted again."""
        return {row.raft_id: row.name for row in self.members.values() if row.state == MemberState.REMOVED}

    def held(self, raft_id: int) -> list[int]:
        """Return the groups that the node is a member of or is being added to."""
        return [
            row.group
            for row in self.groups.values()
            if raft_id in row.voters or raft_id in row.learners or (row.change is not None and row.change.enter == raft_id)
        ]


class MemberTableEditor:
    """Changes the member table for operators and joining nodes. It works on any node.

    Each operation reads the table, decides and proposes. If another change commits first, the operation starts again.
    """

    def __init__(
        self,
        table: MemberTable,
        propose: Propose,
        clock: Clock,
        *,
        is_connected: Callable[[int], bool],
        catch_up: Callable[[], Awaitable[None]],
    ) -> None:
        """Create an editor for `table`.

        `propose`: commits a command to the meta group, whichever node leads it.
        `is_connected(node)`: returns whether the node is this one, or is connected to it.
        `catch_up()`: waits until this node's table is current, or raises `Unavailable`.
        """
        self._table = table
        self._propose = propose
        self._clock = clock
        self._is_connected = is_connected
        self._catch_up = catch_up

    # ---- operator requests

    async def find(self, name: str) -> MemberRow:
        """Return the member with this name. Raise `NotFound` only if the current table does not have it."""
        with suppress(NotFound):
            return self._table.named(name)
        await self._catch_up()
        self._table.refresh()
        return self._table.named(name)

    async def add(self, name: str, http: str, peer: str, *, standby: bool | None = None, author: AuditAuthor = NOBODY) -> MemberRow:
        """Add a row for a node that is going to join, or reactivate a draining node.

        Raise `NameTaken` or `InvalidRequest` on a conflict.

        `standby`: whether the node is a standby node. With None, a new node is active and an existing node keeps its role.
        """

        def decide(table: MemberTable) -> list[MemberRow]:
            for row in table.live():
                if row.name == name:
                    if (row.http, row.peer) != (http, peer) or row.leaves:
                        raise NameTaken(
                            f"{name} is already a member at {row.peer} (http {row.http}), in state {state_name(row)}; remove it first, "
                            "or replace it if its data is lost"
                        )
                    if standby is not None and standby != row.standby:
                        raise NameTaken(
                            f"{name} is already {'a standby' if row.standby else 'an active'} node; to change its side, remove it and add "
                            "it again with an empty data directory"
                        )
                    return [msgspec.structs.replace(row, state=MemberState.ACTIVE)] if row.state == MemberState.DRAINING else [row]
            return [self._new_row(table, name, http, peer, standby=bool(standby))]

        return await self._change_for_operator(decide, author)

    async def drain(self, name: str, *, author: AuditAuthor = NOBODY) -> MemberRow:
        """Mark a node as draining, so that its leaderships move to other nodes. Calling `add` for the node reverses this.

        Its replicas move too, if other nodes can take them.
        """

        def decide(table: MemberTable) -> list[MemberRow]:
            row = table.named(name)
            if row.state == MemberState.JOINING:
                raise InvalidRequest(f"{name} has not joined yet; remove it instead")
            return [msgspec.structs.replace(row, state=MemberState.DRAINING)]

        return await self._change_for_operator(decide, author)

    async def remove(self, name: str, *, force: bool = False, author: AuditAuthor = NOBODY) -> MemberRow:
        """Mark a node for permanent removal once it holds no replicas. Raise `InvalidRequest` if too few nodes would remain.

        `force` declares the node lost: nothing waits for it, and its groups may end up with fewer replicas than the replication factor.
        """

        def decide(table: MemberTable) -> list[MemberRow]:
            row = table.named(name)
            if row.standby:
                # No group needs a standby node's vote, except while a planned promotion is under way.
                if force:
                    self._check_can_give_up(table, row)
                return [msgspec.structs.replace(row, state=MemberState.DRAINING, leaves=True, is_gone=row.is_gone or force)]
            others = [other for other in table.live() if other.raft_id != row.raft_id and not other.standby]
            left = [other for other in others if not other.leaves]
            if not left:
                kind = "active node" if any(other.standby for other in table.live()) else "node"
                raise InvalidRequest(f"{name} is the last {kind} in the cluster; add another node first")
            # A node without replicas is still needed if another node is leaving, because it must take over that node's replicas.
            is_needed = any(row.raft_id in group.voters for group in table.groups.values()) or any(other.leaves for other in others)
            if len(left) < table.replication_factor and not force and is_needed:
                raise InvalidRequest(
                    f"only {len(left)} nodes would remain, but cluster.replication_factor is {table.replication_factor}; add a node "
                    "first, or use force to accept fewer replicas"
                )
            # The second-to-last node cannot be declared lost, because its groups need its vote to shrink. If it is up, it is removed
            # gracefully.
            is_given_up = force and not (len(left) == 1 and self._is_connected(row.raft_id))
            if is_given_up:
                self._check_can_give_up(table, row)
            return [msgspec.structs.replace(row, state=MemberState.DRAINING, leaves=True, is_gone=row.is_gone or is_given_up)]

        return await self._change_for_operator(decide, author)

    def _check_can_give_up(self, table: MemberTable, row: MemberRow) -> None:
        """Raise `InvalidRequest` if declaring a node lost, which cannot be undone, would stop a group."""
        _check_majorities(table, row)
        if not self._is_connected(row.raft_id):
            return
        for group in table.groups.values():
            down = [node for node in group.voters if not self._is_connected(node)]
            if row.raft_id in group.voters and down and 2 * (len(down) + 1) >= len(group.voters):
                raise InvalidRequest(
                    f"{row.name} is up, and group {group_name(group.group)} needs it for a majority; first bring back, replace or "
                    f"remove {' and '.join(sorted(map(table.name_of, down)))}"
                )

    async def replace(self, name: str, http: str = "", peer: str = "", *, author: AuditAuthor = NOBODY) -> MemberRow:
        """Declare a node's data lost, and add a row with the same name and a new raft id. An empty address keeps its old value."""

        def decide(table: MemberTable) -> list[MemberRow]:
            row = table.named(name)
            if self._is_connected(row.raft_id):
                raise InvalidRequest(f"{name} is up and has its data; stop it first, or drain and remove it")
            if row.state == MemberState.JOINING and not row.incarnation:
                if row.generation > 1 and (http or row.http, peer or row.peer) == (row.http, row.peer):
                    return [row]  # the same request was repeated
                raise InvalidRequest(f"{name} has not joined yet, so it does not need replacing; start it with an empty node.data_dir")
            return self._replacement(table, row, http or row.http, peer or row.peer)

        return await self._change_for_operator(decide, author)

    def _replacement(self, table: MemberTable, row: MemberRow, http: str, peer: str) -> list[MemberRow]:
        """Return the rows that declare a member lost and add its successor. Raise `InvalidRequest` if a group would lose its majority."""
        _check_majorities(table, row)
        gone = msgspec.structs.replace(row, state=MemberState.DRAINING, leaves=True, is_gone=True)
        return [gone, self._new_row(table, row.name, http, peer, standby=row.standby, instead=row.raft_id)]

    async def swap_sides(self, *, if_version: int, era: int, author: AuditAuthor = NOBODY) -> bool:
        """Make the standby nodes active and the active nodes standby. Return False, and change nothing, if the table has changed.

        `if_version`: the version of the table at which the caller found the swap safe.
        `era`: the number to record for this promotion.
        """
        rows = [msgspec.structs.replace(row, standby=not row.standby) for row in self._table.live()]
        reply = await self._propose(ChangeMembers(if_version, rows, author=author, era=era))
        if reply.refusal and reply.refusal != "version-mismatch":
            raise BY_CODE.get(reply.refusal, WheelschedError)(reply.detail)
        return not reply.refusal

    def _new_row(self, table: MemberTable, name: str, http: str, peer: str, *, standby: bool, instead: int = 0) -> MemberRow:
        for row in table.live():
            if row.raft_id != instead and (row.peer == peer or row.http == http):
                raise InvalidRequest(f"{row.name} already uses {row.peer} (http {row.http}); give {name} a different address")
        for field, address in (("http", http), ("peer", peer)):
            if not 0 < split_address(address)[1] < 65_536:
                raise InvalidRequest(f"{field} {address} has an invalid port; the port must be 1 to 65,535")
        generation = 1 + max((row.generation for row in table.members.values() if row.name == name), default=0)
        raft_id = raft_id_of_generation(name, generation)
        if raft_id in table.members:
            raise InvalidRequest(f"{name} and {table.name_of(raft_id)} have the same raft id {raft_id}; choose another name")
        return MemberRow(raft_id, name, http, peer, generation=generation, standby=standby)

    # ---- requests from joining nodes (implements `bootstrap.MemberJoinOperations`)

    def awaits(self, name: str, raft_id: int, incarnation: bytes) -> bool:
        """Return whether an operator has added this node, and it may still join with the data directory whose id is `incarnation`."""
        self._table.refresh()
        row = self._table.members.get(raft_id)
        return row is not None and row.name == name and not row.leaves and _may_join(row, incarnation)

    async def bind(self, name: str, raft_id: int, incarnation: bytes) -> str:
        """Record the id of a joining node's data directory (`incarnation`) in its member row, so that no other directory can join as it.

        Return the reason for a rejection, or an empty string on success.
        """

        def decide(table: MemberTable) -> list[MemberRow]:
            row = table.members.get(raft_id)
            if row is None or row.name != name or row.leaves:
                raise InvalidRequest(f"{name} is not a member of the cluster; add it with `wheelsched cluster add {name}`")
            if not _may_join(row, incarnation):
                raise InvalidRequest(
                    f"{name} joined with a different data directory; put that directory back, or run `wheelsched cluster replace {name}`"
                )
            return [msgspec.structs.replace(row, incarnation=incarnation)]

        try:
            await self._change(decide)
        except InvalidRequest as error:
            return error.detail
        return ""

    async def replace_damaged(self, name: str, raft_id: int, incarnation: bytes) -> str:
        """Replace a member that has set its damaged data aside, at its own request. Return why that is not safe now, or an empty string.

        No operator has judged the situation, so all other active nodes must be up.
        """

        def decide(table: MemberTable) -> list[MemberRow]:
            row = table.members.get(raft_id)
            if row is None or row.name != name or row.leaves or row.incarnation in (b"", incarnation):
                return []
            if down := [other.name for other in table.live() if not (other is row or other.standby or self._is_connected(other.raft_id))]:
                raise InvalidRequest(f"{name} is not rebuilt while {', '.join(down)} is down")
            return self._replacement(table, row, row.http, row.peer)

        try:
            await self._change(decide)
        except InvalidRequest as error:
            return error.detail
        return ""

    def rows(self) -> Sequence[MemberRow]:
        return tuple(self._table.live())

    # ---- proposing

    async def _change_for_operator(self, decide: Callable[[MemberTable], list[MemberRow]], author: AuditAuthor) -> MemberRow:
        """Make a change on the current table, and return its last row.

        The version check protects only changes that are proposed. From a stale table, one could be rejected, or reported as already made.
        """
        try:
            await self._catch_up()
        except Unavailable:
            # The cluster may have lost its majority. An operator then needs to read why a change would not help, so let `decide` say so.
            self._table.refresh()
            with suppress(NotFound, NameTaken):
                decide(self._table)
            raise
        return (await self._change(decide, author))[-1]

    async def _change(self, decide: Callable[[MemberTable], list[MemberRow]], author: AuditAuthor = NOBODY) -> list[MemberRow]:
        """Propose the member rows that `decide(table)` returns, and return them. If another change commits first, start again."""
        until_ms = self._clock.mono_ms() + RETRY_FOR_MS
        table = self._table
        while True:
            table.refresh()
            if table.cluster is None:
                raise Unavailable("the cluster is still forming; retry in a second", retry_after_s=1)
            wanted = decide(table)
            if all(table.members.get(row.raft_id) == row for row in wanted):
                return wanted
            reply = await self._propose(ChangeMembers(table.version, wanted, author=author))
            if not reply.refusal:
                return wanted
            if reply.refusal != "version-mismatch" or self._clock.mono_ms() >= until_ms:
                raise BY_CODE.get(reply.refusal, WheelschedError)(reply.detail)
            await self._clock.sleep_until(self._clock.mono_ms() + RETRY_MS)


def _address_of(row: MemberRow, listed: str) -> PeerAddress:
    return PeerAddress(row.name, *split_address(row.peer), fallback=None if listed == row.peer else split_address(listed))


def _check_majorities(table: MemberTable, row: MemberRow) -> None:
    """Raise `InvalidRequest` if losing this node would leave a group without a majority.

    Such a group could not even commit the change that adds a replacement.
    """
    for group in table.groups.values():
        if row.raft_id not in group.voters or row.is_gone:
            continue
        left = [node for node in group.voters if node != row.raft_id and node in table.members and not table.members[node].is_gone]
        if 2 * len(left) <= len(group.voters):
            given_up = [table.name_of(node) for node in group.voters if node not in left and node != row.raft_id]
            also = (
                f"{' and '.join(given_up)} was also lost and has not been replaced in that group yet"
                if given_up
                else "too few replicas would remain"
            )
            raise InvalidRequest(
                f"without {row.name}, group {group_name(group.group)} would have no majority: {also}; wait, bring the node back, or "
                "restore the last backup to a new cluster"
            )


def _may_join(row: MemberRow, incarnation: bytes) -> bool:
    return row.state == MemberState.JOINING and row.incarnation in (b"", incarnation)


def state_name(row: MemberRow) -> str:
    return MemberState(row.state).name.lower()


def group_name(group: int) -> str:
    return "meta" if group == META_GROUP else str(group)
