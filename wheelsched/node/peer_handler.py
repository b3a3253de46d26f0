"""Passes messages from the transport to the node. The transport starts first, so they can arrive before the node exists."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Final

from wheelsched.cluster.membership.bootstrap import BootstrapHandler
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.routing.rpc import RpcServer
from wheelsched.core.errors import Unavailable
from wheelsched.node.node import Node
from wheelsched.raft import AnyMessage

# Snapshot chunks that may be buffered for the replica. The sender keeps up to four in flight.
CHUNKS_MAX: Final = 4


class PeerMessageHandler:
    """Receives Raft messages, RPCs and snapshot chunks from the transport, and passes them to the node.

    The transport starts before the node exists. Until `node` is set, only the RPCs that bootstrap a cluster are served, and everything else
    is dropped or rejected.
    """

    def __init__(self, bootstrap: BootstrapHandler) -> None:
        self.bootstrap = bootstrap
        self._early = RpcServer()  # the RPCs that are served even before the node exists
        bootstrap.register(self._early, self._catch_up)
        self.node: Node | None = None
        self._incoming: dict[tuple[int, int, int], _IncomingSnapshot] = {}

    def on_raft(self, sender: int, batch: Sequence[tuple[int, AnyMessage]]) -> None:
        if self.node is not None:
            self.node.replicas.on_messages(sender, batch)

    def on_unreachable(self, node: int) -> None:
        if self.node is not None:
            self.node.replicas.report_unreachable(node)

    async def on_request(self, sender: int, method: str, body: bytes) -> bytes:
        if method in self._early:
            return await self._early.answer(sender, method, body)
        if self.node is None:
            raise Unavailable("the node is starting; retry shortly", retry_after_s=1)
        return await self.node.leaders.answer(sender, method, body)

    async def _catch_up(self) -> None:
        if self.node is not None:
            await self.node.leaders.catch_up()

    async def on_chunk(self, sender: int, group: int, snapshot_id: int, sequence: int, data: bytes, last: bool) -> bool:
        if self.node is None:
            return False
        key = (sender, group, snapshot_id)
        incoming = self._incoming.get(key)
        if incoming is None:
            if sequence:
                return False  # the snapshot's first chunk was rejected
            incoming = self._incoming[key] = _IncomingSnapshot()
            incoming.start(self.node.replicas, *key)
        try:
            return await incoming.take(data, last)
        finally:
            if last or incoming.is_over:
                self._incoming.pop(key, None)

    def on_snapshot_lost(self, sender: int, group: int, snapshot_id: int) -> None:
        incoming = self._incoming.pop((sender, group, snapshot_id), None)
        if incoming is not None:
            incoming.end()


class _IncomingSnapshot:
    """A bounded buffer between the transport, which pushes a snapshot's chunks, and the replica, which pulls them."""

    def __init__(self) -> None:
        self._queue: asyncio.Queue[bytes | None] = asyncio.Queue(CHUNKS_MAX)
        self._install_task: asyncio.Task[bool] | None = None

    def start(self, replicas: MultiRaft, sender: int, group: int, snapshot_id: int) -> None:
        self._install_task = asyncio.create_task(
            replicas.take_snapshot(sender, group, snapshot_id, self._chunks()), name=f"snapshot of group {group}"
        )

    @property
    def is_over(self) -> bool:
        return self._install_task is not None and self._install_task.done()

    async def _chunks(self) -> AsyncIterator[bytes]:
        while (chunk := await self._queue.get()) is not None:
            yield chunk

    async def take(self, data: bytes, last: bool) -> bool:
        """Pass one chunk of the snapshot to the replica, and return whether the sender may continue.

        If `last` is True, wait for the installation to end instead, and return whether it succeeded.
        """
        assert self._install_task is not None
        putting = asyncio.ensure_future(self._queue.put(None if last else data))
        await asyncio.wait({putting, self._install_task}, return_when=asyncio.FIRST_COMPLETED)
        putting.cancel()
        if last or self._install_task.done():
            return await self._install_task
        return True

    def end(self) -> None:
        assert self._install_task is not None
        self._install_task.cancel()
