"""Proposes the expiries of leases and start deadlines in small batches, because a hundred thousand of them can run out together."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import Final

from wheelsched.cluster.replication import Proposer
from wheelsched.cluster.replication.inflight_proposals import InflightProposals
from wheelsched.core.errors import Unavailable
from wheelsched.core.ids import group_of
from wheelsched.model.commands import ExpireAttempt
from wheelsched.runtime.pacer import WRITE_PATIENCE_S, paced_writes

BATCH_MAX: Final = 100


class ExpiryQueue:
    """The expiries that are waiting for the log. Groups take turns, and the tenants of a group share each of its batches."""

    def __init__(self, replicas: Proposer, group_count: int) -> None:
        self._replicas = replicas
        self._group_count = group_count
        self._waiting: dict[int, dict[str, deque[ExpireAttempt]]] = {}  # by group and tenant
        self._has_work = asyncio.Event()
        self._inflight: InflightProposals[None] = InflightProposals(replicas, on_late=self._has_work.set)

    def add(self, tenant: str, command: ExpireAttempt) -> None:
        self._waiting.setdefault(group_of(command.job_id, self._group_count), {}).setdefault(tenant, deque()).append(command)
        self._has_work.set()

    def forget(self, group: int) -> None:
        """Drop a group's expiries. Whichever node loads the group next finds them again."""
        self._waiting.pop(group, None)
        self._inflight.forget(group)

    async def run(self) -> None:
        while await self._has_work.wait():
            async with paced_writes():
                self._inflight.take_completed()
                room = BATCH_MAX
                for group in list(self._waiting):
                    if room and group not in self._inflight and (commands := self._take(group, room)):
                        room -= len(commands)
                        self._inflight.propose(group, commands, None)
                if room:
                    self._has_work.clear()
                await self._inflight.wait(WRITE_PATIENCE_S)

    def propose_all(self) -> None:
        """Propose every waiting expiry now, as a virtual clock must before it moves on."""
        while self._waiting:
            group = next(iter(self._waiting))
            with suppress(Unavailable):
                self._replicas.propose_many([(group, command) for command in self._take(group, BATCH_MAX)], own=True)

    def _take(self, group: int, count: int) -> list[ExpireAttempt]:
        by_tenant = self._waiting.pop(group, {})
        commands: list[ExpireAttempt] = []
        while by_tenant and len(commands) < count:
            line = by_tenant.pop(tenant := next(iter(by_tenant)))
            commands.append(line.popleft())
            if line:
                by_tenant[tenant] = line
        if by_tenant:
            self._waiting[group] = by_tenant
        return commands
