"""Tracks which nodes have stopped cleanly, so that a restore can tell a finished backup from one that is still growing."""

from __future__ import annotations

from typing import Final

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc

ANNOUNCE_STOP: Final[Rpc[None]] = Rpc("backup_announce_stop", tuple[()], None, is_safe=True)
IS_STOPPING: Final[Rpc[bool]] = Rpc("backup_is_stopping", tuple[()], bool, is_safe=True)
_TIMEOUT_MS: Final = 250


class StoppedNodes:
    """The nodes that have announced their stop and have not returned. A node that is merely unreachable counts as running."""

    def __init__(self, replicas: MultiRaft, leaders: LeaderRouter) -> None:
        self._replicas = replicas
        self._leaders = leaders
        self._nodes: set[int] = set()
        leaders.serve(ANNOUNCE_STOP, self._on_announced, with_sender=True)
        leaders.serve(IS_STOPPING, lambda: leaders.own_id in self._nodes)

    async def announce(self) -> None:
        """Tell all nodes, including this one, that this node is stopping."""
        self._nodes.add(self._leaders.own_id)  # before any peer can ask
        await self._leaders.ask_everyone(ANNOUNCE_STOP, timeout_ms=2 * _TIMEOUT_MS)

    async def _on_announced(self, node: int) -> None:
        await self.forget_restarted()
        self._nodes.add(node)

    async def forget_restarted(self) -> None:
        if self._nodes and (peers := sorted(self._nodes.intersection(self._leaders.peers()))):
            answers = await self._leaders.ask_everyone(IS_STOPPING, nodes=peers, timeout_ms=_TIMEOUT_MS)
            self._nodes -= {node for node, is_stopping in answers.items() if not is_stopping}

    def end_majority(self, group: int) -> bool:
        """Return whether a group cannot continue without these nodes."""
        voters = self._replicas.configuration(group).voters
        return 2 * len(self._nodes.intersection(voters)) >= len(voters)
