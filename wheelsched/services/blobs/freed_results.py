"""Deletes the large result of a job or a step from the nodes' own disks as soon as its job has gone.

Unlike an upload, a result can never be attached to another job, so it need not wait for the daily sweep. That sweep still finds whatever
a leader has not deleted here, for example because it stopped.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from wheelsched.cluster.replication import MultiRaft
from wheelsched.core.errors import WheelschedError
from wheelsched.model.effects import Effect, ResultBlobFreed
from wheelsched.runtime.error_boundary import LogAndSuppressErrors
from wheelsched.services.blobs.service import BlobService

WAITING_MAX: Final = 100_000
RETRY_S: Final = 5.0


class FreedResultDeleter:
    """Deletes the results that this node's groups have freed. `may_delete` returns False while a backup may still need them."""

    def __init__(self, blobs: BlobService, replicas: MultiRaft, may_delete: Callable[[], Awaitable[bool]]) -> None:
        self._blobs = blobs
        self._replicas = replicas
        self._may_delete = may_delete
        self._waiting: deque[ResultBlobFreed] = deque()
        self._wake = asyncio.Event()
        self._lock = asyncio.Lock()

    def on_effects(self, group: int, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if type(effect) is ResultBlobFreed and self._replicas.leads(group) and len(self._waiting) < WAITING_MAX:
                self._waiting.append(effect)
                self._wake.set()

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            if not await self.run_once():
                await asyncio.sleep(RETRY_S)
                self._wake.set()

    async def run_once(self) -> bool:
        """Delete the results that are waiting now, and return whether that was possible."""
        async with self._lock:
            count = len(self._waiting)  # `may_delete` says nothing about later ones
            with LogAndSuppressErrors("deletion of results"), suppress(WheelschedError):
                if count and not await self._may_delete():
                    return False
                for _ in range(count):
                    await self._blobs.delete_from_nodes(self._waiting[0].tenant, self._waiting[0].ref)
                    self._waiting.popleft()
                return True
            return False
