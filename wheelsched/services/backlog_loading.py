"""Finds out whether any leader has yet to load a queue's due jobs, as after a restart or an election with a large backlog.

Until then, the queue's QUEUED count is too low, and an empty claim does not show that the queue is empty.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.errors import Unavailable
from wheelsched.scheduler.dispatcher import Dispatcher

# Most loads end within milliseconds, so a request checks this often and this many times before it gets a 503.
CHECK_INTERVAL_MS: Final = 100
CHECKS_MAX: Final = 10

IS_LOADING: Final[Rpc[bool]] = Rpc("is_loading", tuple[str, list[str]], bool, is_safe=True)


def still_loading() -> Unavailable:
    return Unavailable("a node is still loading its backlog, so more jobs may be due; retry in a second", retry_after_s=1)


class BacklogLoading:
    """Asks only the nodes whose gossip says that they are loading, so it costs nothing at other times."""

    def __init__(self, dispatcher: Dispatcher, leaders: LeaderRouter) -> None:
        self._dispatcher = dispatcher
        self._leaders = leaders
        leaders.serve(IS_LOADING, self._affects_here)

    def is_possible(self) -> bool:
        """Return whether some node may be loading some queue."""
        return self._dispatcher.is_catching_up() or bool(self._leaders.reach.loading_peers)

    async def affects(self, tenant: str, names: Sequence[str]) -> bool:
        """Return whether one of these queues may have due jobs that could be claimed, but are not loaded yet."""
        if self._affects_here(tenant, names):
            return True
        reach = self._leaders.reach
        peers = sorted(reach.loading_peers.difference(reach.unreached))
        return bool(peers) and any((await self._leaders.ask_everyone(IS_LOADING, tenant, list(names), nodes=peers)).values())

    def _affects_here(self, tenant: str, names: Sequence[str]) -> bool:
        queues = (self._dispatcher.queues.get(tenant, name) for name in names)
        return any(queue is not None and not queue.settings.paused and self._dispatcher.is_loading(queue) for queue in queues)
