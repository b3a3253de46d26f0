"""Check offline that a backup is intact and that all of its rows can be decoded. Nothing is modified.

Rows are written with msgspec, and by compiled code. As an independent check of both, the reference msgpack package reads them too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import msgpack
import msgspec

from wheelsched import format0
from wheelsched.cluster.replication.snapshots import SnapshotRowsChunk
from wheelsched.model import audit, cluster, events, keys, tenants
from wheelsched.model.fan_out import decode_cancellation_row, decode_child_id, decode_parent_row
from wheelsched.model.flows import decode_flow
from wheelsched.model.job_keys import decode_key_row, decode_links
from wheelsched.model.job_logs import LOG_LETTER, decode_attempt_log
from wheelsched.model.rows import (
    FORMAT,
    decode_attempt,
    decode_counts,
    decode_course,
    decode_definition,
    decode_done,
    decode_header,
    decode_index,
    decode_queue,
    decode_skip,
    decode_state,
    split_job,
)
from wheelsched.model.signing import decode_signing
from wheelsched.services.backup.blob_copies import check_blobs, describe_absent
from wheelsched.services.backup.blob_index import BlobIndex
from wheelsched.services.backup.format import BackupGroupReader, BackupManifest, BackupUnusable, ManifestGroupEntry, read_manifest
from wheelsched.services.blobs.names import refs_absent_from
from wheelsched.store.object_store import ObjectStore

# Releases before 0.10.0 left a single node's blobs out of a one-off backup.
BLOBS_REMEDY: Final = "copy the folder `blobs` from the old data directory into the backup"

_READ: Final[Mapping[str, Callable[[bytes], Any]]] = {
    keys.JOBS: decode_header,
    keys.STATE: decode_state,
    keys.ATTEMPTS: decode_attempt,
    keys.DONE: decode_done,
    keys.INDEX: decode_index,
    keys.COUNTS: decode_counts,
}
# Decoders by the letter that follows the group in a key. Rows of runs have no value to decode.
_READ_BY_LETTER: Final[Mapping[str, Mapping[bytes, Callable[[bytes], Any]]]] = {
    keys.SCHEDULES: {
        b"d": decode_definition,
        b"c": decode_course,
        b"k": decode_skip,
        b"f": decode_flow,
        b"j": decode_key_row,
        b"l": decode_links,
        b"m": decode_child_id,
        b"p": decode_parent_row,
        b"y": decode_cancellation_row,
    },
    keys.META: {
        b"q": decode_queue,
        b"n": tenants.decode_tenant,
        b"t": tenants.decode_token,
        b"w": decode_signing,
        b"a": audit.decode,
        b"v": cluster.decode_cluster,
        b"m": cluster.decode_member,
        b"g": cluster.decode_group_row,
        LOG_LETTER: decode_attempt_log,
        events.EVENTS: events.decode,
        events.SINKS: events.decode_sink,
        events.PROGRESS: events.decode_progress,
        events.TROUBLE: events.decode_trouble,
    },
}


def verify(
    folder: Path, *, on_group: Callable[[ManifestGroupEntry], None] = lambda _: None, blobs_url: str = ""
) -> tuple[BackupManifest, list[str]]:
    """Return the manifest and a list of errors, for damaged files and missing blobs. Raise `BackupUnusable` if the manifest is unusable.

    Blobs that the backup does not have are looked up in `blobs_url`, which defaults to the cluster's. That may raise `Unavailable`.
    """
    index = BlobIndex()
    manifest, faults = verify_groups(folder, index, on_group)
    is_index_complete, blobs = not faults, check_blobs(folder, manifest, index)
    faults += blobs.faults.values()
    if not (blobs.outside and is_index_complete):
        return manifest, faults
    if not (url := blobs_url or manifest.blobs_url):
        faults.append(f"{describe_absent(blobs.outside, 'the backup')}; {BLOBS_REMEDY}, or give the cluster's blobs.url with --blobs-url")
    elif absent := asyncio.run(refs_absent_from(ObjectStore(url, "blobs.url"), blobs.outside)):
        faults.append(describe_absent(absent, url))
    return manifest, faults


def verify_groups(folder: Path, index: BlobIndex, on_group: Callable[[ManifestGroupEntry], None]) -> tuple[BackupManifest, list[str]]:
    """Like `verify`, but only add the groups to `index` instead of checking the blobs."""
    manifest = read_manifest(folder)
    faults = []
    for entry in manifest.groups:
        try:
            _verify_group(folder, entry, index)
        except BackupUnusable as error:
            faults.append(str(error))
        on_group(entry)
    return manifest, faults


def _verify_group(folder: Path, entry: ManifestGroupEntry, index: BlobIndex) -> None:
    file = BackupGroupReader(folder, entry)
    for chunk in file.chunks():
        try:
            if file.state.format == 0:
                for key, value in chunk.rows:
                    format0.check_row(chunk.family, key, value)
            else:
                _read_rows(chunk)
                index.add_chunk(chunk)
        except Exception as error:  # a decoder can raise anything on bad bytes
            raise BackupUnusable(
                f"{folder / entry.file} contains a {chunk.family} row that this release cannot read: {error}; use the release that wrote it"
            ) from error


def _read_rows(chunk: SnapshotRowsChunk) -> None:
    if (by_letter := _READ_BY_LETTER.get(chunk.family)) is None:
        read = _READ[chunk.family]
        for _, value in chunk.rows:
            read(value)
            if chunk.family != keys.INDEX:  # packed integers, not MessagePack
                _compare_decoders(split_job(value)[0] if chunk.family == keys.JOBS else value.removeprefix(FORMAT))
        return
    for key, value in chunk.rows:
        of_letter = by_letter.get(key[2:3])
        if of_letter is not None:
            of_letter(value)
            _compare_decoders(value.removeprefix(FORMAT))


def _compare_decoders(encoded: bytes) -> None:
    """Raise `ValueError` unless both libraries read the same values, including any fields that this release does not know."""
    if msgpack.unpackb(encoded, strict_map_key=False) != msgspec.msgpack.decode(encoded):
        raise ValueError("msgpack and msgspec read different values from it")
