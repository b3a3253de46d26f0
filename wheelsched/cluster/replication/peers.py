"""How a node speaks to the others of its groups: what the driver asks of the transport, which sits above it in `cluster/transport/`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Protocol

from wheelsched.raft import AnyMessage


class Peers(Protocol):
    """Node ids are raft ids. What arrives from others is handed to `MultiRaft.on_messages` and `MultiRaft.take_snapshot`."""

    def send(self, node: int, messages: Sequence[tuple[int, AnyMessage]]) -> None:
        """Send (group, message) pairs, in this order if they arrive at all. Never waits; drops what cannot leave soon."""
        ...

    def send_snapshot(self, node: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> asyncio.Future[bool]:
        """Move a group's state beside the messages. The future always ends: whether the peer has it installed."""
        ...

    def is_connected(self, node: int) -> bool:
        """Return whether there is a connection to the node at the moment."""
        ...


class NoPeers:
    """The peers of a node that is alone."""

    def send(self, node: int, messages: Sequence[tuple[int, AnyMessage]]) -> None:
        """There is nobody to hear it."""

    def send_snapshot(self, node: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> asyncio.Future[bool]:
        refused: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        refused.set_result(False)
        return refused

    def is_connected(self, node: int) -> bool:
        return False


class Outbox:
    """Collects outgoing Raft messages of all groups, so that each peer gets them in one `send`."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._messages: dict[int, list[tuple[int, AnyMessage]]] = {}

    def add(self, node: int, group: int, message: AnyMessage) -> None:
        """Queue a message for the next `flush`. The caller has checked that it does not have to wait for an fsync."""
        self._messages.setdefault(node, []).append((group, message))

    def flush(self) -> None:
        if self._messages:
            by_node, self._messages = self._messages, {}
            for node, messages in by_node.items():
                self._peers.send(node, messages)
