"""Writes and checks the blobs of a one-off backup, which are plain files in its folder `blobs/`.

It has all blobs of a single machine's data directory. It also has each replicated blob that a job uses but that its group's file lacks,
because that group was copied before the upload. The blobs in `blobs.url` are not copied.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from wheelsched.runtime.bandwidth import BandwidthLimit
from wheelsched.services.backup.blob_index import BlobIndex
from wheelsched.services.backup.format import BackupManifest, ManifestBlobEntry, new_digest
from wheelsched.services.blobs.names import blob_name, blob_names, is_blob, ref_of
from wheelsched.services.blobs.replicated import ReplicatedBlobs
from wheelsched.store.data_directory import BLOBS_NAME
from wheelsched.store.object_store import ObjectStore


class BlobSources(NamedTuple):
    """Where a backup finds the blobs that it copies: in data directories, and in a running cluster's replicated store."""

    local: Sequence[ObjectStore] = ()
    replicated: ReplicatedBlobs | None = None


class BlobCopier:
    """Copies blobs into the backup at `target`, each at most once. `on_copied` gets each one's size, and may raise to abort."""

    def __init__(self, sources: BlobSources, target: ObjectStore, throttle: BandwidthLimit, on_copied: Callable[[int], None]) -> None:
        self._sources = sources
        self._target = target
        self._throttle = throttle
        self._on_copied = on_copied
        self._entries: dict[str, ManifestBlobEntry] = {}

    @property
    def entries(self) -> tuple[ManifestBlobEntry, ...]:
        return tuple(self._entries.values())

    async def copy_local(self) -> None:
        for objects in self._sources.local:
            async for name in blob_names(objects):
                if name not in self._entries and (content := await objects.get(name)) is not None:
                    await self._add(name, content)

    async def copy_replicated(self, refs: Collection[str]) -> None:
        """Copy those of `refs` that have no copy yet, and are in the replicated store."""
        wanted, replicated = set(refs).difference(map(ref_of, self._entries)), self._sources.replicated
        if not wanted or replicated is None:
            return
        async for page in replicated.pages(""):
            for tenant, ref in page:
                if ref in wanted and (size := await replicated.size(tenant, ref)):
                    await self._add(blob_name(tenant, ref), b"".join([piece async for piece in replicated.pieces(tenant, ref, size)]))

    async def _add(self, name: str, content: bytes) -> None:
        await self._throttle.take(len(content))
        digest = await asyncio.to_thread(new_digest, content)
        await self._target.put(f"{BLOBS_NAME}/{name}", io.BytesIO(content))
        self._entries[name] = ManifestBlobEntry(name=name, bytes=len(content), checksum=digest.hexdigest())
        self._on_copied(len(content))


class FoundBlobs(NamedTuple):
    """The result of checking a backup's blobs.

    `names` are those of the usable files. `faults` says what is wrong with each other file that the manifest lists, by reference.
    `outside` has the references of the blobs that jobs use, and that were never part of the backup.
    """

    names: list[str]
    faults: dict[str, str]
    outside: set[str]


def check_blobs(folder: Path, manifest: BackupManifest, index: BlobIndex) -> FoundBlobs:
    """Read the blobs of the backup in `folder`. A file that the manifest does not list counts too, so that an operator can add one."""
    blobs = folder / BLOBS_NAME
    names = set(filter(is_blob, (path.relative_to(blobs).as_posix() for path in blobs.glob("*/*/*"))))
    faults = {}
    for entry in manifest.blobs:
        if problem := _problem_of(blobs / entry.name, entry) if entry.name in names else "is missing":
            faults[ref_of(entry.name)] = f"{blobs / entry.name} {problem}"
            names.discard(entry.name)
    return FoundBlobs(sorted(names), faults, index.outside_rows.difference(map(ref_of, names), faults))


def _problem_of(path: Path, entry: ManifestBlobEntry) -> str:
    try:
        with path.open("rb") as file:
            is_intact = hashlib.file_digest(file, new_digest).hexdigest() == entry.checksum
    except OSError as error:
        return f"cannot be read: {error.strerror}"
    return "" if is_intact else "is truncated or altered: its checksum does not match"


def describe_absent(refs: Collection[str], place: str) -> str:
    more = f" and {len(refs) - 3:,} more" if len(refs) > 3 else ""
    return f"jobs or schedules use blobs that are missing from {place}: {', '.join(sorted(refs)[:3])}{more}"
