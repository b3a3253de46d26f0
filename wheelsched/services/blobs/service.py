"""Uploads and downloads blobs (payloads stored by reference), and deletes unreferenced ones. `model/blobs.py` explains why that is safe."""

from __future__ import annotations

import asyncio
import hashlib
import io
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import IO, Final, NamedTuple
from weakref import WeakValueDictionary

import structlog

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.blob_refs import blob_id
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import InvalidRequest, PayloadTooLarge, Unavailable, WheelschedError
from wheelsched.core.instants import INSTANT_MS_MAX
from wheelsched.core.limits import REPLICATED_BLOB_BYTES_MAX
from wheelsched.core.platforms import path_of_file_url
from wheelsched.core.settings import Settings
from wheelsched.model import keys
from wheelsched.model.blobs import KEPT_MS, make_ref, naming_key, uploaded_at_ms
from wheelsched.runtime.bandwidth import BandwidthLimit
from wheelsched.runtime.config import data_dir
from wheelsched.runtime.error_boundary import LogAndSuppressErrors
from wheelsched.runtime.pacer import pace
from wheelsched.runtime.per_process_settings import has_local_blobs
from wheelsched.runtime.trusted_time import TrustedTime
from wheelsched.services.blobs.leftovers import LeftoverBlobs
from wheelsched.services.blobs.names import blob_name, day_of
from wheelsched.services.blobs.replicated import ReplicatedBlobs
from wheelsched.services.blobs.storage_owner import DataIdentity, LocationOwnership
from wheelsched.store import Store
from wheelsched.store.data_directory import BLOBS_NAME
from wheelsched.store.object_store import MEMORY_URL, PIECE_BYTES, ObjectStore

# Concurrent uploads. The same number is reserved for tenants with no upload in progress, so another's slow uploads cannot block them.
UPLOADS_MAX: Final = 8
# How many of those a tenant's results may take in turn. They wait for a place, so payloads, which do not, would otherwise never get one.
RESULT_UPLOADS_MAX: Final = 6
# The combined rate of all uploads to a node. It is limited because the event loop that receives them also fires jobs.
UPLOAD_BYTES_PER_S: Final = 32 * 1024 * 1024
# This is shorter than the timeout of a forwarded request.
LOOK_UP_S: Final = 5.0
SWEEP_EVERY_MS: Final = 86_400_000
SWEEP_RETRY_MS: Final = 600_000
# One-off backups do not copy the blobs in a shared store. So its daily sweep deletes a blob only this long after it first found it
# unreferenced, which leaves time to restore one, and for any other cluster that uses the blob to take that marker off.
SHARED_GRACE_MS: Final = 7 * 86_400_000
CHECK_INTERVAL_S: Final = 10.0
_UNUSED: Final = ".unused"

REFERENCED: Final[Rpc[set[str]]] = Rpc("blobs_named", tuple[list[int], list[str]], set[str], is_safe=True)

log = structlog.get_logger()


class BlobDownload(NamedTuple):
    """A blob's size and content. Iterating over `pieces` raises `Unavailable` if the object store fails midway."""

    size: int
    pieces: AsyncIterator[bytes]


class BlobService:
    """Stores blobs in the object store or, if there is none, in the replicated store, and garbage-collects them.

    Replicated blobs stay readable after an object store has been added. Uploads and downloads raise `Unavailable` if the store is
    unreachable, and `NotFound` if there is no object store and the cluster's format has no replicated blobs yet.
    """

    def __init__(
        self,
        settings: Settings,
        store: Store,
        replicas: MultiRaft,
        leaders: LeaderRouter,
        clock: Clock,
        trusted_time: TrustedTime,
        rng: Rng,
        is_held: Callable[[], bool],
        identity: DataIdentity,
    ) -> None:
        self._store = store
        self._replicas = replicas
        self._leaders = leaders
        self._clock = clock
        self._trusted_time = trusted_time
        self._rng = rng
        self._is_held = is_held
        self.replicated = ReplicatedBlobs(store, replicas, leaders)
        self._folder = data_dir(settings).absolute() if settings.store.kind == "rocksdb" else None
        url = settings.blobs.url
        self.is_local = has_local_blobs(settings)
        # A restore from a continuous backup needs the blobs of its time. The backup has its own copies of local ones.
        self._keep_ms = settings.backups.keep_s * 1_000 if settings.backups.url and not self.is_local else 0
        if self.is_local and not url:
            url = MEMORY_URL if self._folder is None else (self._folder / BLOBS_NAME).as_uri()
        self.objects = ObjectStore(url, "blobs.url", is_patient=False) if url else None
        self._may_be_shared = bool(url) and not self.is_local
        self.ownership = LocationOwnership(self.objects, "blobs.url", identity) if self.objects and self._may_be_shared else None
        self._leftovers: LeftoverBlobs | None = None
        if self._folder is not None and _has_leftovers(self._folder / BLOBS_NAME, url):
            self._leftovers = LeftoverBlobs(self._folder / BLOBS_NAME, self.objects, self.replicated, is_held)
        self._uploading: list[str] = []  # the tenant of each upload in progress
        self._result_turns: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._bandwidth = BandwidthLimit(UPLOAD_BYTES_PER_S)
        self._sweep_at_ms = 0
        self._sweep_lock = asyncio.Lock()
        leaders.serve(REFERENCED, self._referenced_here)

    @property
    def local_stores(self) -> list[ObjectStore]:
        """The stores whose blobs are in this machine's data directory, and would be lost with it."""
        leftovers = [] if self._leftovers is None else [self._leftovers.objects]
        return [self.objects] if self.is_local and self.objects is not None else leftovers

    # Upload and download.

    @asynccontextmanager
    async def turn_for_result(self, tenant: str, wait_s: float) -> AsyncIterator[None]:
        """Enter once the tenant's earlier results have made room, or after `wait_s`. A rejected upload would be sent again in full."""
        turns = self._result_turns.setdefault(tenant, asyncio.Semaphore(RESULT_UPLOADS_MAX))
        async with AsyncExitStack() as held:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await held.enter_async_context(turns)
            yield

    async def put(self, tenant: str, body: AsyncIterator[bytes], *, by_content: bool = False) -> tuple[str, int]:
        """Store a blob and return (reference, size). With `by_content`, the reference ends in a content digest instead of random bytes."""
        if self._may_be_shared and self._is_held():
            raise Unavailable("a cluster on hold writes nothing to blobs.url; retry after `wheelsched cluster release`", retry_after_s=1)
        if len(self._uploading) >= (UPLOADS_MAX if tenant in self._uploading else 2 * UPLOADS_MAX):
            raise Unavailable(
                f"{UPLOADS_MAX} blob uploads are already in progress; nothing was accepted, so retry shortly", retry_after_s=1
            )
        self._uploading.append(tenant)
        try:
            if self.objects is None:
                return await self._put_replicated(tenant, body, by_content)
            return await self._put_object(self.objects, tenant, body, by_content)
        except OSError as error:
            raise Unavailable(f"the blob cannot be received: {error.strerror}; nothing was accepted", retry_after_s=1) from error
        finally:
            self._uploading.remove(tenant)

    async def _put_replicated(self, tenant: str, body: AsyncIterator[bytes], by_content: bool) -> tuple[str, int]:
        file = io.BytesIO()
        size = await _receive(_within_replicated_limit(body), file, self._bandwidth)
        tail = await self._tail_of(file, by_content)
        ref = make_ref(self._trusted_time.latest_ms(), tail)
        await self.replicated.put(tenant, ref, file.getvalue())
        return ref, size

    async def _tail_of(self, file: IO[bytes], by_content: bool) -> bytes:
        return await asyncio.to_thread(_digest, file) if by_content else self._rng.getrandbits(80).to_bytes(10, "big")

    async def _put_object(self, objects: ObjectStore, tenant: str, body: AsyncIterator[bytes], by_content: bool) -> tuple[str, int]:
        file: IO[bytes] = io.BytesIO()
        try:
            # Name the temporary file like a new blob, so that the sweep removes it if the node crashes.
            began_ms = self._trusted_time.latest_ms()
            file = await objects.new_file(f"{day_of(began_ms)}/{tenant}/{make_ref(began_ms, bytes(10))}", self._folder)
            size = await _receive(body, file, self._bandwidth)
            tail = await self._tail_of(file, by_content)
            now_ms = self._trusted_time.latest_ms()
            ref = make_ref(now_ms, tail)
            await objects.put(f"{day_of(now_ms)}/{tenant}/{ref}", file)
        finally:
            with suppress(OSError):
                await asyncio.to_thread(file.close)  # freeing 64 MiB takes the file system a while
        return ref, size

    async def open(self, tenant: str, ref: str) -> BlobDownload | None:
        """Return a blob for download, or None if the tenant has no such blob.

        The content is not fetched until the caller iterates over `BlobDownload.pieces`, so an unused result needs no closing.
        """
        ref = blob_id(ref)
        at_ms = uploaded_at_ms(ref)
        if at_ms is None or at_ms > INSTANT_MS_MAX:
            return None
        # The leftovers come first, because a blob leaves them only after it has reached its new place.
        for objects in (None if self._leftovers is None else self._leftovers.objects, self.objects):
            if objects is not None and (found := await self._open_object(objects, f"{day_of(at_ms)}/{tenant}/{ref}")):
                return found
        size = await self.replicated.size(tenant, ref)
        return BlobDownload(size, self.replicated.pieces(tenant, ref, size)) if size else None

    async def _open_object(self, objects: ObjectStore, name: str) -> BlobDownload | None:
        try:
            async with asyncio.timeout(LOOK_UP_S):
                size = await objects.size(name)
        except TimeoutError:
            raise Unavailable(f"the object store in blobs.url did not respond within {LOOK_UP_S:g} s", retry_after_s=1) from None
        return None if size is None else BlobDownload(size, objects.pieces(name, size))

    # Garbage collection.

    async def run(self) -> None:
        if self._leftovers is not None:
            await self._leftovers.run()
            self._leftovers = None
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            await self.run_once()

    async def run_once(self) -> None:
        """Sweep unreferenced blobs if a sweep is due and this node leads the meta group."""
        async with self._sweep_lock:
            now_ms = self._clock.mono_ms()
            if now_ms >= self._sweep_at_ms and self._replicas.leads(keys.META_GROUP) and not self._is_held():
                is_done = await self.sweep(
                    "", self._trusted_time.expiry_ms(is_disk_low=not (self._store.writable or self._may_be_shared)) - KEPT_MS
                )
                self._sweep_at_ms = now_ms + (SWEEP_EVERY_MS if is_done else SWEEP_RETRY_MS)

    async def sweep(self, tenant: str, before_ms: int) -> bool:
        """Delete the unreferenced blobs uploaded before `before_ms`, for a deleted tenant or, if `tenant` is empty, for all.

        Return False if the sweep did not finish, for example because the object store or a group did not respond.
        """
        keep_ms = max(self._keep_ms, SHARED_GRACE_MS) if self._may_be_shared else self._keep_ms
        is_done = self.objects is None or await self.sweep_store(self.objects, self.ownership, tenant, before_ms, keep_ms)
        with LogAndSuppressErrors("blob sweep"):
            return await self._sweep_replicated(tenant, before_ms) and is_done
        return False

    async def delete_from_nodes(self, tenant: str, ref: str) -> None:
        """Delete a blob that nothing can use any more, if it is on the nodes' own disks. One in a shared store stays for restores."""
        if self.is_local and self.objects is not None:
            await self.objects.delete([blob_name(tenant, ref)])
        if await self.replicated.size(tenant, ref):
            await self.replicated.delete(tenant, ref)

    async def owners_on_nodes(self) -> set[str]:
        """Return the tenants that have blobs on the nodes' own disks, which leaves out a shared store."""
        owners: set[str] = set()
        async for page in self.replicated.pages(""):
            owners.update(tenant for tenant, _ in page)
        if self.is_local and self.objects is not None:
            for day in await self.objects.folders():
                async for names in self.objects.names(day):
                    owners.update(name.split("/")[1] for name in names if name.count("/") == 2)
        return owners

    async def _sweep_replicated(self, tenant: str, before_ms: int) -> bool:
        count = 0
        try:
            async for page in self.replicated.pages(tenant):
                unreferenced = await self._unreferenced_refs([ref for _, ref in page], before_ms)
                for owner, ref in page:
                    if ref in unreferenced:
                        await self.replicated.delete(owner, ref)
                        count += 1
        except WheelschedError as error:
            log.warning("blob_sweep_postponed", deleted=count, error=error.detail)
            return False
        if count:
            log.info("blobs_swept", deleted=count)
        return True

    async def sweep_store(
        self, objects: ObjectStore, ownership: LocationOwnership | None, tenant: str, before_ms: int, keep_ms: int
    ) -> bool:
        """Like `sweep`, for any store of this cluster's blobs. A blob is deleted `keep_ms` after a sweep first finds it unreferenced."""
        if self._is_held():  # this may be a copy of the cluster that owns the blobs
            return False
        with LogAndSuppressErrors("blob sweep"):
            return await self._sweep(objects, ownership, tenant, before_ms, keep_ms)
        return False

    async def _sweep(self, objects: ObjectStore, ownership: LocationOwnership | None, tenant: str, before_ms: int, keep_ms: int) -> bool:
        count = 0
        try:
            may_delete = ownership is None or (await ownership.may_delete() and not await ownership.renew_mark(self._trusted_time))
            # Another cluster may have marked blobs that seem young to this one, whose trusted time lags after a downtime.
            last_day = day_of(max(before_ms, 0 if ownership is None else self._trusted_time.latest_ms()))
            for day in await objects.folders():
                if day <= last_day:
                    async for names in objects.names(f"{day}/{tenant}"):
                        unreferenced = await self._unreferenced(names, before_ms)
                        await objects.delete(list({name for name in names if name.endswith(_UNUSED)}.difference(unreferenced)))
                        if not may_delete:
                            continue
                        if keep_ms:
                            unreferenced = await self._past_keeping(objects, unreferenced, keep_ms)
                        await objects.delete(unreferenced)
                        count += len(unreferenced)
        except WheelschedError as error:
            log.warning("blob_sweep_postponed", deleted=count, error=error.detail)
            return False
        if count:
            log.info("blobs_swept", deleted=count)
        return True

    async def _past_keeping(self, objects: ObjectStore, unreferenced: list[str], keep_ms: int) -> list[str]:
        """Return what can be deleted of `unreferenced`. A marker beside each blob records when it was first found to be so."""
        now_ms = self._trusted_time.latest_ms()
        expired: list[str] = []
        for name in unreferenced:
            if not name.endswith(_UNUSED):
                since = await objects.get(name + _UNUSED) or b""
                if not since.isdigit():
                    await objects.put(name + _UNUSED, io.BytesIO(b"%d" % now_ms))
                elif int(since) + keep_ms <= self._trusted_time.expiry_ms():
                    expired += (name, name + _UNUSED)
        return expired

    async def _unreferenced(self, names: list[str], before_ms: int) -> list[str]:
        # Include partial files left by a crash, and ignore objects that are not blobs.
        refs = {name: name.rpartition("/")[2].partition(".")[0] for name in names if name.count("/") == 2}
        free = await self._unreferenced_refs(refs.values(), before_ms)
        return [name for name, ref in refs.items() if ref in free]

    async def _unreferenced_refs(self, refs: Iterable[str], before_ms: int) -> set[str]:
        old = {ref for ref in refs if (at_ms := uploaded_at_ms(ref)) is not None and at_ms < before_ms}
        return old and old.difference(*await self._leaders.ask_all(REFERENCED, lambda groups: (groups, sorted(old))))

    async def _referenced_here(self, groups: list[int], refs: list[str]) -> set[str]:
        """Return those of the sorted `refs` that are referenced in any of `groups`."""
        referenced = set()
        for group in groups:
            await self._replicas.read_barrier(group)
            prefixes = [naming_key(group, ref) for ref in refs]
            index, end = 0, keys.prefix_end(prefixes[-1])
            while index < len(refs) and (rows := self._store.scan(keys.META, prefixes[index], end, 1)):
                found = rows[0][0][: len(prefixes[0])]
                index = bisect_left(prefixes, found)
                if prefixes[index] == found:
                    referenced.add(refs[index])
                    index += 1
                await pace()
            self._leaders.require(group)  # if leadership was lost, the group's rows may have been removed during the scan
        return referenced


def _has_leftovers(folder: Path, url: str) -> bool:
    """Return whether the data directory's `folder` exists, although the blobs are now kept at `url` or in the replicated store."""
    return folder.is_dir() and not (url.startswith("file:") and path_of_file_url(url).resolve().is_relative_to(folder.resolve()))


async def _within_replicated_limit(body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    size = 0
    async for piece in body:
        if (size := size + len(piece)) > REPLICATED_BLOB_BYTES_MAX:
            raise PayloadTooLarge(
                f"the blob has more than {REPLICATED_BLOB_BYTES_MAX} bytes, which is the limit for a cluster without blobs.url; "
                "set blobs.url to a bucket or directory that all nodes can reach"
            )
        yield piece


async def _receive(body: AsyncIterator[bytes], file: IO[bytes], bandwidth: BandwidthLimit) -> int:
    async for piece in body:
        await bandwidth.take(len(piece))
        await asyncio.to_thread(file.write, piece)
    if not file.tell():
        raise InvalidRequest("the body is empty; a blob must be 1 byte to 64 MiB")
    return file.tell()


def _digest(file: IO[bytes]) -> bytes:
    file.seek(0)
    digest = hashlib.sha256()
    while piece := file.read(PIECE_BYTES):
        digest.update(piece)
    return digest.digest()
