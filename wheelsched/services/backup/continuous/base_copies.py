"""Writes base copies straight to object storage. A child process reads and compresses one part at a time from a view of the store."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import structlog
from msgspec.structs import replace

from wheelsched.core.errors import Unavailable
from wheelsched.core.progress import remaining_s
from wheelsched.model import keys
from wheelsched.model.rows import decode_counts, encode_row
from wheelsched.runtime.bandwidth import BandwidthLimit
from wheelsched.services.backup.continuous import layout
from wheelsched.services.backup.continuous.group_writer import BackupContext, GroupBackupWriter
from wheelsched.services.backup.continuous.layout import BaseCopy, BasePart
from wheelsched.services.backup.format import group_name
from wheelsched.store import Store
from wheelsched.store.views import StoreView, ViewReader

# A part is retried for about this long before the copy is given up, because the view keeps deleted data on the disk.
_PART_RETRY_S: Final = (1, 2, 5, 10, 20, 30, 60, 60, 60)
# Each job has a row in `STATE` and one in either of the others. Progress is measured in those rows, whose number is known beforehand.
_JOB_FAMILIES: Final = (keys.STATE, keys.JOBS, keys.DONE)

log = structlog.get_logger()


class _ReadPart(NamedTuple):
    data: bytes
    rows: int
    job_rows: int
    size: int  # uncompressed
    next_position: tuple[int, bytes] | None  # an index in `STATE_FAMILIES` and a key, or None after the last part


@dataclass(slots=True)
class BaseCopyProgress:
    """How far a base copy has got, in rows of jobs."""

    total: int
    began_s: float
    done: int = 0

    @property
    def fraction(self) -> float:
        return min(self.done / max(self.total, 1), 1.0)

    @property
    def remaining_s(self) -> float | None:
        return remaining_s(min(self.done, self.total), self.total, asyncio.get_running_loop().time() - self.began_s)


class BaseCopyUploader:
    """Writes the base copies of a node's groups, one after another. `progress` has the one that is being written, by group."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.progress: dict[int, BaseCopyProgress] = {}

    async def upload(
        self, context: BackupContext, writers: Sequence[GroupBackupWriter], is_current: Callable[[GroupBackupWriter], bool]
    ) -> None:
        """Write a base copy for each writer, as long as it `is_current`. Raise `Unavailable` or `ViewFailed` if one cannot be written."""
        await self._store.prepare_view()
        if not (writers := [writer for writer in writers if is_current(writer) and writer.needs_base]):
            return
        view = self._store.open_view()
        waiting = {writer: (*writer.begin_base(), encode_row(context.replicas.group_state(writer.group))) for writer in writers}
        throttle = BandwidthLimit(context.settings.cluster.snapshot_mib_per_s * 1024 * 1024, catch_up_s=1)
        try:
            for writer, (chain, base, state) in list(waiting.items()):
                total = await view.call(_count_job_rows, writer.group)
                self.progress = {writer.group: BaseCopyProgress(total, asyncio.get_running_loop().time())}
                done = await self._upload_parts(context, view, throttle, writer, base, state, is_current)
                del waiting[writer]
                writer.end_base(None if done is None else (chain, done))
        finally:
            self.progress = {}
            view.close()
            for writer in waiting:
                writer.end_base(None)

    async def _upload_parts(
        self,
        context: BackupContext,
        view: StoreView,
        throttle: BandwidthLimit,
        writer: GroupBackupWriter,
        base: BaseCopy,
        state: bytes,
        is_current: Callable[[GroupBackupWriter], bool],
    ) -> BaseCopy | None:
        group = writer.group
        position: tuple[int, bytes] | None = (0, b"")
        while position is not None:
            if not is_current(writer):
                return None
            name = layout.part_name(context.timeline, group, base.id, base.parts)
            part = await view.call(_read_part, group, position, name, state, layout.FILE_BYTES)
            await self._put(context, name, part.data)
            base, position = (
                replace(base, parts=base.parts + 1, rows=base.rows + part.rows, bytes=base.bytes + part.size),
                part.next_position,
            )
            self.progress[group].done += part.job_rows
            await throttle.take(len(part.data))
        log.info("backup_base_copied", group=group_name(group), index=base.index, rows=base.rows, bytes=base.bytes)
        return base

    async def _put(self, context: BackupContext, name: str, data: bytes) -> None:
        for pause_s in _PART_RETRY_S:
            try:
                return await context.put(name, data)
            except Unavailable:
                if not self._store.writable:
                    raise
            await asyncio.sleep(pause_s)
        await context.put(name, data)


# These functions run in the view's process.


def _count_job_rows(reader: ViewReader, group: int) -> int:
    prefix = keys.group_prefix(group)
    return 2 * sum(sum(decode_counts(row).cells) for _, row in reader.rows(keys.COUNTS, prefix, keys.prefix_end(prefix)))


def _read_part(reader: ViewReader, group: int, position: tuple[int, bytes], name: str, state: bytes, bytes_max: int) -> _ReadPart:
    prefix = keys.group_prefix(group)
    rows: dict[str, list[tuple[bytes, bytes]]] = {}
    size = 0
    number, start = position
    next_position = None
    while number < len(keys.STATE_FAMILIES) and next_position is None:
        family = keys.STATE_FAMILIES[number]
        found = rows[family] = []
        for row in reader.rows(family, start or prefix, keys.prefix_end(prefix)):
            if size >= bytes_max:
                next_position = number, row[0]
                break
            found.append(row)
            size += len(row[0]) + len(row[1])
        number, start = number + 1, b""
    job_rows = sum(len(rows.get(family, ())) for family in _JOB_FAMILIES)
    data = layout.encode_file(name, BasePart(state=state, rows=rows))
    return _ReadPart(data, sum(map(len, rows.values())), job_rows, size, next_position)
