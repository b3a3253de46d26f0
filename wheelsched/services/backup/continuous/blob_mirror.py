"""Copies the blobs in a single machine's data directory to its backup, because they would be lost together with the disk."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable
from typing import Final

from wheelsched.core.clock import Clock
from wheelsched.core.instants import format_instant
from wheelsched.model.blobs import KEPT_MS
from wheelsched.runtime.trusted_time import TrustedTime
from wheelsched.services.backup.continuous.layout import seal
from wheelsched.services.blobs.names import is_blob
from wheelsched.services.blobs.service import SWEEP_EVERY_MS, SWEEP_RETRY_MS, BlobService
from wheelsched.services.blobs.storage_owner import LocationOwnership
from wheelsched.store.object_store import ObjectStore

_DAY_MS: Final = 86_400_000


class BlobMirror:
    """Copies the node's blobs to the store that `open_copies` returns, under the same names. A copy outlives its last job by `keep_ms`."""

    def __init__(
        self,
        blobs: BlobService,
        open_copies: Callable[[], ObjectStore],
        clock: Clock,
        trusted_time: TrustedTime,
        keep_ms: int,
        on_stored: Callable[[int], None],
        *,
        has_siblings: bool,
    ) -> None:
        assert blobs.objects is not None
        self._blobs = blobs
        self._originals = blobs.objects
        self._open_copies = open_copies
        self._clock = clock
        self._trusted_time = trusted_time
        self._keep_ms = keep_ms
        self._on_stored = on_stored
        self._has_siblings = has_siblings  # other processes copy the same blobs
        self._copying = asyncio.Lock()
        self._sweep_at_ms = 0
        self._call_count = self._served_count = 0  # calls that wait together share one listing
        self._copies = open_copies()
        self._copied: dict[str, set[str]] = {}  # the names in the recent days' folders
        self._first_day = ""  # earlier folders are complete
        self._is_reset_due = False

    def reset(self) -> None:
        """Have the next `copy_new` compare all blobs with their copies, and so replace any copy that has been deleted."""
        self._is_reset_due = True

    async def copy_new(self) -> None:
        """Return once every blob that was uploaded before this call, to any process of the machine, has a copy."""
        wanted = self._call_count = self._call_count + 1
        async with self._copying:
            if self._served_count >= wanted:
                return
            if self._is_reset_due:
                self._is_reset_due, self._copies, self._copied, self._first_day = False, self._open_copies(), {}, ""
            count, yesterday = self._call_count, format_instant(self._clock.wall_ms() - _DAY_MS)[:10]
            for day in await self._originals.folders():
                if day >= min(self._first_day, yesterday):
                    await self._copy_day(day)
                if day < yesterday:
                    self._copied.pop(day, None)
            self._served_count, self._first_day = count, yesterday

    async def _copy_day(self, day: str) -> None:
        if (copied := self._copied.get(day)) is None:
            copied = self._copied[day] = {name async for names in self._copies.names(day) for name in names}
        async for names in self._originals.names(day):
            for name in names:
                if is_blob(name) and name not in copied:
                    await self._copy(name)
                    copied.add(name)

    async def _copy(self, name: str) -> None:
        if self._has_siblings and await self._copies.size(name) is not None:
            return
        if (content := await self._originals.get(name)) is not None:
            data = await asyncio.to_thread(seal, name, content)
            await self._copies.put(name, io.BytesIO(data))
            self._on_stored(len(data))

    async def sweep_if_due(self, ownership: LocationOwnership) -> None:
        if (now_ms := self._clock.mono_ms()) >= self._sweep_at_ms:
            is_done = await self._blobs.sweep_store(self._copies, ownership, "", self._trusted_time.expiry_ms() - KEPT_MS, self._keep_ms)
            self._sweep_at_ms = now_ms + (SWEEP_EVERY_MS if is_done else SWEEP_RETRY_MS)
