"""Proposes the commands of timers that start no precise job in small, paced batches, because a hundred thousand can run out together.

These are the expiries of leases, start deadlines and unclosed parents, and the flexible jobs that must be fired by id.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from wheelsched.cluster.replication import Proposer
from wheelsched.cluster.replication.inflight_proposals import InflightProposals
from wheelsched.core.errors import Unavailable
from wheelsched.core.ids import group_of
from wheelsched.model.commands import AnyCommand, ExpireAttempt
from wheelsched.runtime.pacer import WRITE_PATIENCE_S, paced_writes

BATCH_MAX: Final = 100


class _Expiry(NamedTuple):
    command: AnyCommand
    job_count: int
    on_done: Callable[[], None] | None


class ExpiryQueue:
    """The expiries that are waiting for the log. Groups take turns, and the tenants of a group share each of its batches."""

    def __init__(self, replicas: Proposer, group_count: int) -> None:
        self._replicas = replicas
        self._group_count = group_count
        self._waiting: dict[int, dict[str, deque[_Expiry]]] = {}  # by group and tenant
        self._has_work = asyncio.Event()
        self._inflight: InflightProposals[list[_Expiry]] = InflightProposals(replicas, on_late=self._has_work.set)

    def add(self, tenant: str, command: ExpireAttempt) -> None:
        self.add_command(group_of(command.job_id, self._group_count), tenant, command)

    def add_command(
        self, group: int, tenant: str, command: AnyCommand, job_count: int = 1, on_done: Callable[[], None] | None = None
    ) -> None:
        """Queue a command that changes `job_count` jobs. `run` calls `on_done` once the command has been applied or has failed."""
        self._waiting.setdefault(group, {}).setdefault(tenant, deque()).append(_Expiry(command, job_count, on_done))
        self._has_work.set()

    def forget(self, group: int) -> None:
        """Drop a group's expiries. Whichever node loads the group next finds them again."""
        self._waiting.pop(group, None)
        self._inflight.forget(group)

    async def run(self) -> None:
        while await self._has_work.wait():
            async with paced_writes():
                self._collect()
                room = BATCH_MAX
                for group in list(self._waiting):
                    if room > 0 and group not in self._inflight and (batch := self._take(group, room)):
                        room -= sum([expiry.job_count for expiry in batch])
                        self._inflight.propose(group, [expiry.command for expiry in batch], batch)
                if room > 0:
                    self._has_work.clear()
                await self._inflight.wait(WRITE_PATIENCE_S)
                self._collect()

    def _collect(self) -> None:
        for _, batch, _ in self._inflight.take_completed():
            for expiry in batch:
                if expiry.on_done is not None:
                    expiry.on_done()

    def propose_all(self) -> None:
        """Propose every waiting expiry now, as a virtual clock must before it moves on."""
        while self._waiting:
            group = next(iter(self._waiting))
            with suppress(Unavailable):
                self._replicas.propose_many([(group, expiry.command) for expiry in self._take(group, BATCH_MAX)], own=True)

    def _take(self, group: int, count: int) -> list[_Expiry]:
        by_tenant = self._waiting.pop(group, {})
        batch: list[_Expiry] = []
        while by_tenant and count > 0:
            line = by_tenant.pop(tenant := next(iter(by_tenant)))
            batch.append(line.popleft())
            count -= batch[-1].job_count
            if line:
                by_tenant[tenant] = line
        if by_tenant:
            self._waiting[group] = by_tenant
        return batch
