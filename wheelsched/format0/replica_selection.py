"""Chooses, for each group of a converted cluster, the one replica that is kept.

The replicas of a group stopped at different entries, and each applied the rest of its log by today's rules, so their rows may differ in
details. Before Raft starts, the nodes therefore exchange the positions at which their logs ended. The node with the most complete log
of the meta group waits for all members, and picks the most complete log of each group as its source. The others adopt that decision
from any node that has it. A replica that is not a source is emptied: it still votes, but cannot become leader, and Raft sends it a
snapshot.

No consensus is needed, because positions never change, and only one node can be the best of all. The decision is stored for good, so a
node that crashes in between catches up later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final

import msgspec
import structlog

from wheelsched.cluster.membership.member_table import MemberTable
from wheelsched.cluster.replication.snapshots import state_ranges
from wheelsched.core.clock import Clock
from wheelsched.core.errors import WheelschedError
from wheelsched.model.keys import META_GROUP, RAFT_META
from wheelsched.raft import Configuration, HardState
from wheelsched.store import DataDirectoryUnusable, Store
from wheelsched.store.raftlog import Puts, RaftLog, Ranges, stored_groups

log = structlog.get_logger()

_METHOD: Final = "format0_sources"
_KEY: Final = b"0"  # in raft_meta
_ASK_MS, _AGAIN_MS, _REPORT_MS = 2_000, 100, 5_000

Position = tuple[int, int]  # the term and index of a log's last entry
Request = Callable[[int, str, bytes, int], Awaitable[bytes]]
OnRequest = Callable[[int, str, bytes], Awaitable[bytes]]


class Format0ReplicaAgreementRow(msgspec.Struct, array_like=True, frozen=True):
    """One node's progress in agreeing on which replica of each group to keep after the conversion from format 0.

    `positions` has the (term, index) of the node's last log entry in each group in which it votes.
    `sources` has, for each group, the raft id of the node whose replica is kept. It is None until that has been decided.
    """

    positions: dict[int, Position] = {}
    sources: dict[int, int] | None = None


def add_positions(puts: Puts, positions: dict[int, Position]) -> None:
    puts.setdefault(RAFT_META, {})[_KEY] = msgspec.msgpack.encode(Format0ReplicaAgreementRow(positions))


def answering_sources(store: Store, others: OnRequest) -> OnRequest:
    """Return a request handler that answers peers' queries for this node's `Format0ReplicaAgreementRow`, and passes all other requests to
    `others`.
    """

    async def on_request(sender: int, method: str, body: bytes) -> bytes:
        if method != _METHOD:
            return await others(sender, method, body)
        return store.get(RAFT_META, _KEY) or msgspec.msgpack.encode(Format0ReplicaAgreementRow())

    return on_request


def choose_sources(own_id: int, positions: Mapping[int, Mapping[int, Position]]) -> dict[int, int] | None:
    """Choose which replica of each group to keep: the one with the most complete log. Return {group: raft id of that replica's node}.

    `positions[raft id][group]` is the (term, index) of a replica's last log entry.

    Only one node may make this decision: the node whose replica of the meta group is kept. Return None if that is not this node (`own_id`).
    """
    sources = {}
    for group in {group for of_node in positions.values() for group in of_node}:
        best = max(of_node[group] for of_node in positions.values() if group in of_node)
        equals = sorted(node for node, of_node in positions.items() if of_node.get(group) == best)
        # Rotate among equally complete logs, so that all nodes share the sending of snapshots. The choice for the meta group must not
        # depend on how many are equal.
        sources[group] = equals[0 if group == META_GROUP else group % len(equals)]
    return sources if sources.get(META_GROUP) == own_id else None


async def settle_sources(store: Store, own_id: int, peers: Mapping[int, str], request: Request, clock: Clock) -> None:
    """Wait until the nodes agree on which replica of each group to keep, then empty this node's replicas that were not chosen.

    Do nothing if this node has no data converted from format 0, or already has the decision. `peers` maps raft ids to node names.
    """
    row = store.get(RAFT_META, _KEY)
    if row is None or (own := msgspec.msgpack.decode(row, type=Format0ReplicaAgreementRow)).sources is not None:
        return
    # A member that was added but never started has no data.
    never_started = {member.raft_id for member in MemberTable(store).live() if not member.incarnation}
    sources = await _wait_for_sources(
        own_id, own, {node: name for node, name in peers.items() if node not in never_started}, request, clock
    )
    groups = list(stored_groups(store))
    if missing := [group for group in groups if group not in sources]:
        raise DataDirectoryUnusable(f"no member has a complete copy of group {missing[0]}; restore the backup taken before the upgrade")
    raft_log = RaftLog(store, groups)
    puts: Puts = {RAFT_META: {_KEY: msgspec.msgpack.encode(Format0ReplicaAgreementRow(own.positions, sources))}}
    ranges: Ranges = []
    for group in groups:
        if sources[group] != own_id and raft_log.left(group) is None:
            hard = raft_log.hard_state(group)
            raft_log.leave(puts, ranges, group, HardState(hard.term, hard.vote, 0), Configuration().encode(), None)
            if group != META_GROUP:  # the node finds its peers by the meta group's rows until the snapshot replaces them
                ranges += state_ranges(group)
    store.write(puts, ranges)
    await store.sync()
    log.info("conversion_settled", kept=sum(source == own_id for source in sources.values()), groups=len(sources))


async def _wait_for_sources(
    own_id: int, own: Format0ReplicaAgreementRow, peers: Mapping[int, str], request: Request, clock: Clock
) -> dict[int, int]:
    heard = {own_id: own}
    report_ms = clock.mono_ms() + _REPORT_MS

    async def ask(node: int) -> None:
        with suppress(WheelschedError):
            heard[node] = msgspec.msgpack.decode(await request(node, _METHOD, b"", _ASK_MS), type=Format0ReplicaAgreementRow)

    while True:
        await asyncio.gather(*map(ask, peers))
        sources = next((each.sources for each in heard.values() if each.sources is not None), None)
        missing = sorted(name for node, name in peers.items() if node not in heard)
        if sources is None and not missing:
            sources = choose_sources(own_id, {node: each.positions for node, each in heard.items()})
        if sources is not None:
            return sources
        if clock.mono_ms() >= report_ms:
            report_ms = clock.mono_ms() + _REPORT_MS
            log.warning("conversion_waits", nodes=missing, advice="start every member of the cluster with this release")
        await clock.sleep_until(clock.mono_ms() + _AGAIN_MS)
