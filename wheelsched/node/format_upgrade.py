"""Switches the cluster to a newer format once every member offers it.

The leader of the meta group asks all members, learners included, and raises the meta group's format. The leader of each other group
then raises its own, because applying an entry cannot look into another group. Both steps are log entries and may be repeated, so a
crash or a new leader needs no handling here.

A new group, or one in a format that is only replayed, is raised by its leader at once (`cluster/replication/leadership.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import structlog

from wheelsched.cluster.membership.member_table import MemberTable
from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.model.commands import RaiseFormat
from wheelsched.model.effects import Effect, FormatRaised
from wheelsched.model.formats import OLDEST_SERVED, format_unavailable
from wheelsched.model.keys import META_GROUP
from wheelsched.store import Store

log = structlog.get_logger()

# A node that does not respond is assumed to offer only `OLDEST_SERVED`.
OFFERED: Final[Rpc[int]] = Rpc("format_offered", tuple[()], int, is_safe=True)
# The wait between attempts doubles: a restarted cluster is ready within moments, while a rolling upgrade may take days.
RETRY_MIN_S, RETRY_MAX_S = 0.05, 1.0


class FormatUpgrader:
    """Switches the groups that this node leads to a newer data format, once every member of the cluster supports it.

    `offered` is the newest format that this node is willing to use. `on_format` is called with the cluster's new format after a switch.
    """

    def __init__(self, offered: int, store: Store, replicas: MultiRaft, leaders: LeaderRouter, on_format: Callable[[int], None]) -> None:
        self._offered = offered
        self._store = store
        self._replicas = replicas
        self._leaders = leaders
        self._on_format = on_format
        self._groups = range(leaders.group_count)
        self._seen_format = self.format
        self._waiting_for: list[int] = []
        self._wake = asyncio.Event()
        leaders.serve(OFFERED, self._report_offered)

    @property
    def format(self) -> int:
        """Return the data format that the cluster uses, as far as this node knows.

        It is read from this node's replica of the meta group, the Raft group for cluster-wide data, so it may lag behind a switch.
        """
        return self._replicas.cluster_format

    def require(self, format_version: int, feature: str) -> None:
        """Raise `Unavailable` unless the cluster has switched to the format that can store `feature`."""
        if self.format < format_version:
            raise format_unavailable(feature, format_version, self.format)

    async def _report_offered(self) -> int:
        return self._offered

    def wake(self) -> None:
        """Make `run` check again whether any group needs a newer data format.

        Call this when the node becomes the leader of a group, or when a snapshot has replaced the meta group's rows.
        """
        self._wake.set()

    def on_effects(self, effects: Sequence[Effect]) -> None:
        if any(type(effect) is FormatRaised for effect in effects):
            self._wake.set()

    def propose_single_node(self) -> None:
        """Propose the newest allowed data format for all groups at once. This is for a single node, which has no peers to ask first."""
        command = RaiseFormat(self._offered)
        self._replicas.propose_many([(group, command) for group in self._behind((META_GROUP, *self._groups), self._offered)], own=True)

    async def run(self) -> None:
        """Switch to a newer data format whenever all members support one, until cancelled."""
        retry_s = RETRY_MIN_S
        while True:
            self._wake.clear()
            is_done = False
            with suppress(Unavailable, OutcomeUnknown):
                is_done = await self._raise_formats()
            with suppress(TimeoutError):
                async with asyncio.timeout(None if is_done else retry_s):
                    await self._wake.wait()
            retry_s = RETRY_MIN_S if is_done else min(2 * retry_s, RETRY_MAX_S)

    async def _raise_formats(self) -> bool:
        """Try once to switch the groups that this node leads to a newer data format.

        Return False if the caller must try again later. This happens if this node leads the meta group, which decides the cluster's format,
        and that format is still older than the newest one that this node is willing to use.
        """
        if self._behind((META_GROUP,), self._offered):
            await self._raise_meta()
        if (wanted := self.format) > self._seen_format:
            log.info("format_raised", format=wanted)
            self._seen_format = wanted
            self._on_format(wanted)
        if behind := self._behind(self._groups, wanted):
            await self._replicas.propose_many([(group, RaiseFormat(wanted)) for group in behind], own=True).future
        return not self._behind((META_GROUP,), self._offered)

    def _behind(self, groups: Sequence[int], wanted: int) -> list[int]:
        replicas = self._replicas
        return [group for group in groups if replicas.leads(group) and replicas.group_state(group).format < wanted]

    async def _raise_meta(self) -> None:
        table = MemberTable(self._store)
        # Before a new cluster has recorded its members, they are the nodes of the configuration file.
        members = [row.raft_id for row in table.live()] or [self._leaders.own_id, *self._leaders.peers()]
        responses = await self._leaders.ask_everyone(OFFERED, nodes=members)
        offers = {node: responses.get(node, OLDEST_SERVED) for node in members}
        if (agreed := min(offers.values())) > self.format:
            await self._leaders.propose_led(META_GROUP, RaiseFormat(agreed, table.version))
        elif (waiting_for := [node for node, offer in offers.items() if offer <= self.format]) != self._waiting_for:
            self._waiting_for = waiting_for
            log.info("format_waits", format=self.format, nodes=[table.name_of(node) for node in waiting_for])
