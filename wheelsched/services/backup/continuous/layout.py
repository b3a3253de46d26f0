"""The files of a continuous backup. This is a stored format, so any change needs a new `LAYOUT_VERSION`.

    timeline-ID/heads/GROUP/TERM-NUMBER-WRITER    a `GroupHead`, which says which of the group's files count
    timeline-ID/log/GROUP/NUMBER-TAG              a `LogSegment`
    timeline-ID/bases/GROUP/TERM-TAG/NUMBER       a `BasePart`
    timeline-ID/blobs/DAY/TENANT/REF              a copy of a blob from a single node's data directory

No name is ever written with two different contents, so nothing depends on conditional writes. A file counts only once a head refers to it,
and the head with the highest name is the valid one. Its name starts with the Raft term, so a deposed leader cannot outrank its successor.
"""

from __future__ import annotations

import hashlib
import re
import zlib
from typing import Final, TypeVar

import msgspec

from wheelsched.model.keys import META_GROUP
from wheelsched.model.rows import GroupState
from wheelsched.raft import Entry
from wheelsched.services.backup.format import BackupUnusable

T = TypeVar("T")

LAYOUT_VERSION: Final = 1
TIMELINE_PREFIX: Final = "timeline-"
# The uncompressed size at which a file is closed. It stays below the size that needs a multipart upload, which a crash would leave behind.
FILE_BYTES: Final = 4 * 1024 * 1024

_MAGIC: Final = b"wscont\x00"
_DIGEST_BYTES: Final = 32
_BODY_START: Final = len(_MAGIC) + 1 + _DIGEST_BYTES
_HEAD_NAME: Final = re.compile(r"/heads/(\d{3}|meta)/(\d{12})-\d{12}-([0-9a-f]+)$")


class DamagedFile(BackupUnusable):
    """A file of a continuous backup is missing, damaged or unreadable. The message starts with its name."""


class BaseCopy(msgspec.Struct, frozen=True, kw_only=True):
    """A head's description of one copy of all the group's rows."""

    id: str
    index: int  # the last log entry that it includes
    time_ms: int  # all those entries are older than this
    segment: int  # the segment with which a replay starts; it may begin with entries that the copy includes
    log_bytes: int  # `LogChain.log_bytes` before that segment
    parts: int
    rows: int
    bytes: int  # uncompressed


class LogChain(msgspec.Struct, kw_only=True):
    """An unbroken stretch of a group's log, and the base copies from which it can be replayed, oldest first.

    A new chain begins if entries were dropped from the Raft log before they could be uploaded, or if the clock was set back.
    """

    first_segment: int
    next_segment: int
    index: int  # the last entry in the chain
    crc: int = 0  # that entry's checksum; 0 until the chain has a segment
    until_ms: int = 0  # the chain has everything that was acknowledged before this time
    log_bytes: int = 0  # the uncompressed size of all segments that were ever in the chain
    bases: list[BaseCopy] = []
    tags: list[tuple[int, str]] = []  # (segment, tag): the tag in the names of the segments from this one on

    def tag_of(self, segment: int) -> str:
        return next(tag for first, tag in reversed(self.tags) if first <= segment)


class GroupHead(msgspec.Struct, kw_only=True):
    """Everything that a backup holds of one group. `has_blobs` says that the timeline has copies of the blobs."""

    release: str
    cluster: str
    group_count: int
    partition_count: int
    format: int  # the group's data format after its last entry
    has_blobs: bool
    chains: list[LogChain]

    @property
    def restorable(self) -> list[LogChain]:
        """The chains that have a base copy, oldest first."""
        return [chain for chain in self.chains if chain.bases]


class LogSegment(msgspec.Struct, frozen=True, kw_only=True):
    """Consecutive committed entries of a group's Raft log, exactly as the replicas store them."""

    after_ms: int  # none of the entries was acknowledged before this time
    time_ms: int  # all of them were proposed by this time
    entries: list[Entry]
    counters: list[int]  # `counters_of` the leader's state after the last entry, to check a replay; empty if the leader was further on


class BasePart(msgspec.Struct, frozen=True, kw_only=True):
    """Consecutive rows of a base copy, by column family, and the encoded `GroupState` that they belong to."""

    state: bytes
    rows: dict[str, list[tuple[bytes, bytes]]]


def counters_of(state: GroupState) -> list[int]:
    return [state.format, state.time_ms, state.watermark_ms, state.fencing, state.event_count]


def folder_of(timeline: str, kind: str, group: int) -> str:
    """Return the folder of a group's `heads`, `log` or `bases`."""
    return f"{TIMELINE_PREFIX}{timeline}/{kind}/{'meta' if group == META_GROUP else f'{group:03}'}"


def blobs_folder(timeline: str) -> str:
    return f"{TIMELINE_PREFIX}{timeline}/blobs"


def head_name(timeline: str, group: int, term: int, number: int, writer: str) -> str:
    return f"{folder_of(timeline, 'heads', group)}/{term:012}-{number:012}-{writer}"


def parse_head_name(name: str) -> tuple[int, int, str] | None:
    """Return the group, term and writer in a head's name, or None for any other file, such as the remains of an interrupted write."""
    found = _HEAD_NAME.search(name)
    return found and (META_GROUP if found[1] == "meta" else int(found[1]), int(found[2]), found[3])


def segment_name(timeline: str, group: int, number: int, tag: str) -> str:
    return f"{folder_of(timeline, 'log', group)}/{number:012}-{tag}"


def part_name(timeline: str, group: int, base_id: str, number: int) -> str:
    return f"{folder_of(timeline, 'bases', group)}/{base_id}/{number:06}"


def seal(name: str, content: bytes) -> bytes:
    """Return the bytes of the file `name`: a header, and the compressed content. The checksum covers the name too. This blocks."""
    body = zlib.compress(content, 1)
    return b"".join((_MAGIC, bytes([LAYOUT_VERSION]), _checksum(name, LAYOUT_VERSION, body), body))


def unseal(name: str, data: bytes | None) -> bytes:
    """Return the content of the file `name`, given its bytes or None if it does not exist. Raise `DamagedFile` unless it is intact."""
    if data is None:
        raise DamagedFile(f"{name} is missing")
    if len(data) < _BODY_START or not data.startswith(_MAGIC):
        raise DamagedFile(f"{name} is truncated or does not have a valid header")
    version, body = data[len(_MAGIC)], memoryview(data)[_BODY_START:]
    if data[len(_MAGIC) + 1 : _BODY_START] != _checksum(name, version, body):
        raise DamagedFile(f"{name} is truncated or altered: its checksum does not match")
    if version > LAYOUT_VERSION:
        raise DamagedFile(
            f"{name} has layout version {version}, but this release reads up to {LAYOUT_VERSION}; use the release that wrote it"
        )
    return zlib.decompress(body)


def encode_file(name: str, value: GroupHead | LogSegment | BasePart) -> bytes:
    return seal(name, msgspec.msgpack.encode(value))


def decode_file(name: str, data: bytes | None, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(unseal(name, data), type=kind)
    except msgspec.MsgspecError as error:
        raise DamagedFile(f"{name} cannot be read: {error}; use the release that wrote it") from error


def _checksum(name: str, version: int, body: bytes | memoryview) -> bytes:
    digest = hashlib.blake2b(bytes([version]) + name.encode() + b"\0", digest_size=_DIGEST_BYTES)
    digest.update(body)
    return digest.digest()
