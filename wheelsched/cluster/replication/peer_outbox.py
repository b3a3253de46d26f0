"""The interface through which replicas send to other nodes. `cluster/transport/` implements it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Protocol

from wheelsched.raft import AnyMessage


class RaftMessageSender(Protocol):
    """Sends Raft messages and snapshots to other nodes, which are identified by their Raft ids.

    The implementation passes what it receives to `MultiRaft.on_messages` and `MultiRaft.take_snapshot`.
    """

    def send(self, node: int, messages: Sequence[tuple[int, AnyMessage]]) -> None:
        """Send (group, message) pairs without waiting. Messages are never reordered, but are dropped if they cannot be sent soon."""
        ...

    def send_snapshot(self, node: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> asyncio.Future[bool]:
        """Stream a snapshot to a node, separately from Raft messages. The future always completes, with True if the peer installed it."""
        ...

    def is_connected(self, node: int) -> bool:
        """Return whether there is a connection to the node at the moment."""
        ...


class NullPeerSender:
    """The `RaftMessageSender` of a single node, which sends nothing."""

    def send(self, node: int, messages: Sequence[tuple[int, AnyMessage]]) -> None:
        """Discard the messages."""

    def send_snapshot(self, node: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> asyncio.Future[bool]:
        refused: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        refused.set_result(False)
        return refused

    def is_connected(self, node: int) -> bool:
        return False


class PeerOutbox:
    """Collects outgoing Raft messages of all groups, so that each peer gets them in one `send`."""

    def __init__(self, peers: RaftMessageSender) -> None:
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
