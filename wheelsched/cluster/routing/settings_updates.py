"""Changes part of a queue's or a tenant's settings without losing a concurrent change.

The commands that store settings replace all of them. So the meta group's leader reads the row and proposes the merged settings in one
step, at a moment when every earlier command has been applied. No other write can then come between the two. If the leader is replaced, the
command is either in the new leader's log before that reads anything, or is dropped. This works in any format.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.router import PATIENCE_S, LeaderRouter
from wheelsched.core.errors import Unavailable
from wheelsched.model import keys
from wheelsched.model.commands import AnyCommand, Reply
from wheelsched.store import Store

_RECHECK_S: Final = 0.002


class SettingsUpdater:
    """Runs one read-modify-write at a time. This node must lead the meta group."""

    def __init__(self, store: Store, replicas: MultiRaft, leaders: LeaderRouter) -> None:
        self._store = store
        self._replicas = replicas
        self._leaders = leaders
        self._turn = asyncio.Lock()  # only one request polls, and the others follow in order

    async def update(self, key: bytes, make_command: Callable[[bytes | None], AnyCommand]) -> Reply:
        """Propose the command that `make_command` returns for the current row at `key`, and return its reply."""
        until_s = asyncio.get_running_loop().time() + PATIENCE_S
        async with self._turn:
            while True:
                self._leaders.require(keys.META_GROUP)
                if not self._replicas.has_unapplied(keys.META_GROUP):
                    break
                if asyncio.get_running_loop().time() >= until_s:
                    raise Unavailable("too many settings are being changed at once; retry in a second", retry_after_s=1)
                await asyncio.sleep(_RECHECK_S)
            proposal = self._replicas.propose(keys.META_GROUP, make_command(self._store.get(keys.META, key)), urgent=True)
            return (await proposal.future)[0]
