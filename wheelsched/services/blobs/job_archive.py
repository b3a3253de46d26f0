"""Archives jobs whose retention has expired: they are collected, written to `archive.url`, and only then purged.

Each purge names the exact jobs and versions that were written, so a job is always in the store or in the archive. Progress is not
persisted: after a crash or an election the same jobs may be archived twice. A job's blobs are copied first, into `_blobs/` beside its
file, which query engines skip because of the underscore.
"""

from __future__ import annotations

import asyncio
import gzip
import io
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

from wheelsched.cluster.replication import MultiRaft
from wheelsched.core.blob_refs import blob_id
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import Unavailable
from wheelsched.core.ids import format_job_id, new_job_id
from wheelsched.core.instants import format_instant
from wheelsched.core.settings import Settings
from wheelsched.model import keys
from wheelsched.model.blobs import result_blob
from wheelsched.model.commands import PurgeExpiredJobs
from wheelsched.model.idempotency import kept_until_ms
from wheelsched.model.rows import JobState, decode_done, decode_spec, done_key_of, split_job
from wheelsched.model.states import Status
from wheelsched.model.tenants import SYSTEM
from wheelsched.runtime.error_boundary import LogAndSuppressErrors
from wheelsched.runtime.pacer import paced
from wheelsched.runtime.trusted_time import TrustedTime
from wheelsched.scheduler.ready.queue_registry import QueueRegistry
from wheelsched.scheduler.upkeep.retention import SLICE_JOBS, JobPurger, Purge
from wheelsched.services.blobs.service import BlobService
from wheelsched.store import Store
from wheelsched.store.object_store import ObjectStore

EVERY_S: Final = 3_600
AGAIN_MS: Final = 60_000
# Limits the total size of the buffered lines, and therefore the size of a file before compression.
FILE_BYTES_MAX = 32 * 1024 * 1024

log = structlog.get_logger()


class ArchivingPurger(JobPurger):
    """A job purger that writes each job to object storage before removing it.

    `line_of(state)` returns a job's line in the archive file: the job as the API renders it, or empty bytes if the job has changed since
    `state` was read. While `line_of` is None, nothing is purged.
    """

    # The next sweep is an hour away, so each sweep runs to completion.
    is_thorough = True

    def __init__(
        self,
        settings: Settings,
        store: Store,
        replicas: MultiRaft,
        clock: Clock,
        trusted_time: TrustedTime,
        rng: Rng,
        line_of: Callable[[JobState], bytes] | None,
        blobs: Callable[[], BlobService],
        queues: QueueRegistry,
        led: Sequence[int],
    ) -> None:
        super().__init__(queues, store, replicas, clock, trusted_time, led=led, interval_s=EVERY_S)
        self.line_of = line_of
        self._blobs = blobs
        self._objects = ObjectStore(settings.archive.url, "archive.url")
        self._node_id = settings.node.id
        self._rng = rng
        self._files: dict[str, bytearray] = defaultdict(bytearray)  # by day
        # (job id, version) of the buffered jobs, by group and purge.
        self._purges: dict[tuple[int, Purge], list[tuple[bytes, int]]] = defaultdict(list)
        self._collected: set[bytes] = set()
        self._over_since_ms = 0  # when the longest-waiting job's retention expired
        self._is_failing = False
        self._is_unfinished = False

    @property
    def lag_s(self) -> float:
        """Return how long expired jobs have been waiting while archiving fails, or 0 if it is not failing."""
        return max(self._clock.wall_ms() - self._over_since_ms, 0) / 1000 if self._is_failing else 0.0

    def _is_time(self, now_ms: int) -> bool:
        # Sweep sooner if work is left or the disk is low. A group whose leader changes often would never reach the full hour.
        is_urgent = self._is_unfinished or bool(self._begun) or not self._store.writable
        return self.line_of is not None and super()._is_time(now_ms + (self._interval_ms - AGAIN_MS if is_urgent else 0))

    async def _sweep(self, now_ms: int) -> int:
        if self._is_unfinished:
            self._forget_looks()
        if not self._is_failing:
            self._over_since_ms = now_ms
        self._is_unfinished = False
        count, is_done = 0, False
        try:
            with LogAndSuppressErrors("archive sweep"), suppress(Unavailable):
                found = await super()._sweep(now_ms)
                await self._write_and_purge()
                count, is_done = found, True
        finally:
            self._is_failing = not is_done
            self._is_unfinished |= not is_done
            self._clear()
        return count

    async def _remove(self, group: int, command: Purge, over: Sequence[JobState]) -> int:
        if not over or over[0].status == Status.DISCARDED or over[0].tenant == SYSTEM:
            return await self._propose(group, command)
        if not isinstance(command, PurgeExpiredJobs):
            # Other jobs may finish among these during the upload. If that pushed one beyond the limit, it would be archived twice.
            command = replace(command, limit=SLICE_JOBS, only=None)
        async for state in paced(over):
            # A range may be scanned again from its start, and collected rows are still there until they are purged.
            if state.job_id not in self._collected:
                await self._collect(group, command, state)
        if self._is_failing:
            await self._write_and_purge()  # a small write tests whether the object store is back as well as a full file does
        return len(over)

    async def _collect(self, group: int, command: Purge, state: JobState) -> None:
        assert self.line_of is not None
        line = b""
        with LogAndSuppressErrors(
            "archive line", job_id=format_job_id(state.job_id)
        ):  # a job that fails to render is neither archived nor purged
            line = self.line_of(state) if group in self._led else b""
        if not line:
            return
        day = format_instant(state.finished_at_ms)[:10]
        if copies := await self._copy_blobs(group, state, day):
            line = b'%b,"blobs":%b}\n' % (line[:-2], msgspec.json.encode(copies))
        if sum(map(len, self._files.values())) + len(line) > FILE_BYTES_MAX:
            await self._write_and_purge()
        self._files[day] += line
        self._purges[group, command].append((state.job_id, state.version))
        self._collected.add(state.job_id)
        if isinstance(command, PurgeExpiredJobs):
            over_since_ms = command.entries[0][0]
        else:
            over_since_ms = max(state.finished_at_ms + self._clock.wall_ms() - command.before_ms, kept_until_ms(state))
        self._over_since_ms = min(self._over_since_ms, over_since_ms)

    async def _copy_blobs(self, group: int, state: JobState, day: str) -> dict[str, str]:
        """Copy the blobs of a job's payload, result and steps to the archive, and return the names of the copies."""
        row = self._store.get(keys.DONE, done_key_of(group, state))
        assert row is not None  # the job's line has just been read
        done, copies = decode_done(row), {}
        spec, result = decode_spec(split_job(done.job)[0]), result_blob(done.result)
        refs = {"payload": spec.payload_ref, "result": result.ref if result else ""}
        refs |= {f"step-{blob.number}": blob.ref for blob in spec.attempt_data.step_blobs}
        for part, ref in refs.items():
            if not ref:
                continue
            name = f"date={day}/_blobs/{state.tenant}/{blob_id(ref)}"
            if await self._objects.size(name) is None:  # a schedule's runs share their payload
                if (blob := await self._blobs().open(state.tenant, ref)) is None:
                    log.warning("archived_blob_missing", job_id=format_job_id(state.job_id), part=part)
                    continue
                file = io.BytesIO()
                async for piece in blob.pieces:
                    file.write(piece)
                await self._objects.put(name, file)
            copies[part] = name
        return copies

    async def _write_and_purge(self) -> None:
        """Write the buffered jobs to the archive, then purge them. If the store is unreachable, raise `Unavailable` and keep them."""
        await self._write()
        for (group, command), jobs in self._purges.items():
            count = await self._propose(group, replace(command, only=tuple(jobs)))
            self._is_unfinished |= count < len(jobs)
        self._clear()

    async def _write(self) -> None:
        for day, lines in self._files.items():
            name = f"date={day}/{self._node_id}-{new_job_id(self._clock.wall_ms(), self._rng).hex()}.jsonl.gz"
            await self._objects.put(name, io.BytesIO(await asyncio.to_thread(gzip.compress, lines, 6)))
            self._is_failing = False
        if self._files:
            log.info("jobs_archived", jobs=len(self._collected), files=len(self._files))

    def _clear(self) -> None:
        self._files.clear()
        self._purges.clear()
        self._collected.clear()
