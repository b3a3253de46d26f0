"""Publishes and reads broadcasts through any node. A tenant's messages are held by the leader of one group, which its name selects.

Only that group's leadership is used: nothing enters its log. When the leader changes, the messages are lost and readers are told so.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from wheelsched.cluster.routing.router import CALL_MS, NO_LEADER, LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core import limits
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import NotLeader
from wheelsched.core.ids import PARTITION_COUNT, schedule_partition
from wheelsched.services.broadcasts.buffer import BroadcastBuffer, BroadcastPage, Position
from wheelsched.services.broadcasts.payload_cache import PayloadCache

_EXPIRE_EVERY_S: Final = 10.0
# A larger page is sent without its payloads, which the reading node then fetches once for all of its subscribers.
SMALL_PAGE_BYTES: Final = 4_096

PUBLISH: Final[Rpc[None]] = Rpc("publish_broadcasts", tuple[str, list[tuple[str, bytes]], str], None, is_safe=True)
READ: Final[Rpc[BroadcastPage]] = Rpc("read_broadcasts", tuple[str, list[str], Position, int], BroadcastPage, is_safe=True)
LIST: Final[Rpc[BroadcastPage]] = Rpc("list_broadcasts", tuple[str, list[str], Position, int], BroadcastPage, is_safe=True)
FETCH: Final[Rpc[list[bytes] | None]] = Rpc("fetch_broadcasts", tuple[str, int, list[int]], list[bytes] | None, is_safe=True)
WAIT: Final[Rpc[None]] = Rpc("wait_for_broadcasts", tuple[str, list[str], Position, int], None, is_safe=True)

_size_of: Final = attrgetter("size_bytes")


class BroadcastService:
    """Holds the buffers of the tenants whose group this node leads, and reaches the others' through their leaders."""

    def __init__(self, leaders: LeaderRouter, clock: Clock, rng: Rng) -> None:
        self._fetched = PayloadCache(
            clock, lambda tenant, epoch, numbers: leaders.ask(self.group_of(tenant), FETCH, tenant, epoch, numbers)
        )
        self._leaders = leaders
        self._clock = clock
        self._rng = rng
        self.buffers: dict[str, BroadcastBuffer] = {}  # by tenant
        self.waiters: dict[tuple[str, str], dict[asyncio.Future[None], None]] = {}  # by tenant and channel, in order of arrival
        leaders.serve(PUBLISH, self._publish_here)
        leaders.serve(READ, self._read_here)
        leaders.serve(LIST, self._list_here)
        leaders.serve(FETCH, self._fetch_here)
        leaders.serve(WAIT, self._wait_here)

    def group_of(self, tenant: str) -> int:
        """Return the group whose leader holds a tenant's messages."""
        return schedule_partition(tenant, "") * self._leaders.group_count // PARTITION_COUNT

    async def publish(self, tenant: str, messages: list[tuple[str, bytes]], key: str) -> None:
        """Publish (channel, payload) pairs in order. Repeating a call with the same `key` adds nothing while its messages are kept."""
        await self._leaders.ask(self.group_of(tenant), PUBLISH, tenant, messages, key)

    async def read(self, tenant: str, channels: list[str], position: Position, limit: int) -> BroadcastPage:
        """Return up to `limit` messages that follow `position`, without waiting."""
        group = self.group_of(tenant)
        if self._leaders.leader_of(group) == self._leaders.own_id:
            return await self._leaders.ask(group, READ, tenant, channels, position, limit)
        page = await self._leaders.ask(group, LIST, tenant, channels, position, limit)
        if page.size_bytes or not page.messages:
            return page
        if (payloads := await self._fetched.get(tenant, page.position[0], page.numbers)) is None:
            return BroadcastPage([], (page.position[0], page.numbers[0]), missed=True)  # the oldest is dropped first
        return replace(page, messages=[(channel, payload) for (channel, _), payload in zip(page.messages, payloads, strict=True)])

    async def wait(self, tenant: str, channels: list[str], position: Position, wait_ms: int) -> None:
        """Wait up to `wait_ms` for a message after `position`, or for a change of leader. The caller then reads.

        Raise `Unavailable` or `OutcomeUnknown` if the leader cannot be reached or is lost during the wait.
        """
        leader = self._leaders.leader_of(self.group_of(tenant))
        if leader is None:
            raise NotLeader(NO_LEADER)
        await self._leaders.ask_node(leader, WAIT, tenant, channels, position, wait_ms, timeout_ms=wait_ms + CALL_MS)

    def _buffer_here(self, tenant: str) -> BroadcastBuffer:
        self._leaders.require(self.group_of(tenant))
        buffer = self.buffers.get(tenant)
        if buffer is None:
            buffer = self.buffers[tenant] = BroadcastBuffer(self._rng.getrandbits(62) + 1)
        buffer.expire(self._clock.mono_ms())
        return buffer

    def _publish_here(self, tenant: str, messages: list[tuple[str, bytes]], key: str) -> None:
        self._buffer_here(tenant).append(messages, key, self._clock.mono_ms())
        self._keep_node_limit()
        for channel in dict.fromkeys(channel for channel, _ in messages):
            self._wake(tenant, channel)

    def _keep_node_limit(self) -> None:
        """Drop the oldest messages of the tenant that holds the most bytes, until all buffers fit into the node's limit."""
        while (excess_bytes := sum(map(_size_of, self.buffers.values())) - limits.BROADCAST_NODE_BYTES_MAX) > 0:
            largest = max(self.buffers.values(), key=_size_of)
            target_bytes = max(largest.size_bytes - excess_bytes, largest.size_bytes // 2)
            while largest.size_bytes > target_bytes:
                largest.drop_oldest()

    def _read_here(self, tenant: str, channels: list[str], position: Position, limit: int) -> BroadcastPage:
        return self._buffer_here(tenant).read(channels, position, limit)

    def _list_here(self, tenant: str, channels: list[str], position: Position, limit: int) -> BroadcastPage:
        page = self._read_here(tenant, channels, position, limit)
        return page if page.size_bytes <= SMALL_PAGE_BYTES else replace(page, messages=[(channel, b"") for channel, _ in page.messages])

    def _fetch_here(self, tenant: str, epoch: int, numbers: list[int]) -> list[bytes] | None:
        return self._buffer_here(tenant).payloads(epoch, numbers)

    async def _wait_here(self, tenant: str, channels: list[str], position: Position, wait_ms: int) -> None:
        # Nothing is awaited between this check and joining the waiters, so no message can arrive unnoticed.
        page = self._read_here(tenant, channels, position, 1)
        if page.messages or page.missed:
            return
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        for channel in channels:
            self.waiters.setdefault((tenant, channel), {})[woken] = None
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1_000):
                    await woken
        finally:
            for channel in channels:
                waiters = self.waiters[tenant, channel]
                del waiters[woken]
                if not waiters:
                    del self.waiters[tenant, channel]

    def _wake(self, tenant: str, channel: str) -> None:
        for woken in self.waiters.get((tenant, channel), ()):
            if not woken.done():
                woken.set_result(None)

    def on_follow(self, group: int) -> None:
        """Drop the buffers of a group that this node no longer leads, and send their readers to the new leader."""
        self._drop([tenant for tenant in self.buffers if self.group_of(tenant) == group])

    def forget_tenant(self, tenant: str) -> None:
        if tenant in self.buffers:
            self._drop([tenant])

    def _drop(self, tenants: Sequence[str]) -> None:
        if not tenants:
            return
        for tenant in tenants:
            self.buffers.pop(tenant, None)
        for tenant, channel in self.waiters:
            if tenant not in self.buffers:
                self._wake(tenant, channel)

    async def run(self) -> None:
        """Free the expired messages of tenants that have gone quiet, until cancelled."""
        while True:
            await asyncio.sleep(_EXPIRE_EVERY_S)
            self._fetched.trim()
            for buffer in self.buffers.values():
                buffer.expire(self._clock.mono_ms())
