"""Moves the blobs out of a data directory whose node has joined a cluster, or has been given a `blobs.url`."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog

from wheelsched.core.errors import WheelschedError
from wheelsched.runtime.bandwidth import BandwidthLimit
from wheelsched.services.blobs.names import blob_names, ref_of, tenant_of
from wheelsched.services.blobs.replicated import WRITE_BYTES_PER_S, ReplicatedBlobs
from wheelsched.store.object_store import ObjectStore

RETRY_S: Final = 2.0

log = structlog.get_logger()


class LeftoverBlobs:
    """The blobs in `folder`, which only this node can read. Each is deleted there once `target`, or else `replicated`, has it."""

    def __init__(self, folder: Path, target: ObjectStore | None, replicated: ReplicatedBlobs, is_held: Callable[[], bool]) -> None:
        self.objects = ObjectStore.of_folder(folder, "node.data_dir")
        self._target = target
        self._replicated = replicated
        self._is_held = is_held
        self._bandwidth = BandwidthLimit(WRITE_BYTES_PER_S)

    async def run(self) -> None:
        """Move all blobs, and return. After a failure, continue with those that are left."""
        count, is_failing = 0, False
        while True:
            try:
                if not self._is_held():
                    for name in [name async for name in blob_names(self.objects)]:
                        await self._move(name)
                        count += 1
                    break
            except WheelschedError as error:
                if not is_failing:
                    log.info("blob_move_postponed", moved=count, error=error.detail)
                is_failing = True
            await asyncio.sleep(RETRY_S)
        if count:
            log.info("blobs_moved", moved=count)

    async def _move(self, name: str) -> None:
        if (content := await self.objects.get(name)) is None:
            return
        if self._target is None:
            await self._replicated.put(tenant_of(name), ref_of(name), content)
        else:
            await self._bandwidth.take(len(content))
            await self._target.put(name, io.BytesIO(content))
        await self.objects.delete([name])
