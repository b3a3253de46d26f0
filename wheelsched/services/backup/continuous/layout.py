"""The files of a continuous backup. This is a stored format, so any change that an older reader cannot ignore needs a new `LAYOUT_VERSION`.

    timeline-ID/heads/GROUP/TERM-NUMBER-WRITER    a `GroupHead`, which says which of the group's files count
    timeline-ID/log/GROUP/NUMBER-TAG              a `LogSegment`
    timeline-ID/bases/GROUP/TERM-TAG/NUMBER       a `BasePart`
    timeline-ID/blobs/DAY/TENANT/REF              a copy of a blob from a single node's data directory

No name is ever written with two different contents, so nothing depends on conditional writes. A file counts only once a head refers to it,
and the head with the highest name is the valid one. Its name starts with the Raft term, so a deposed leader cannot outrank its successor.
Earlier heads stay for a while, so that a reader can fall back to one.
"""

from __future__ import annotations

import hashlib
import re
import zlib
from collections.abc import Iterable, Iterator
from typing import Final, TypeVar

import msgspec

from wheelsched.model.keys import META_GROUP
from wheelsched.model.rows import GroupState
from wheelsched.raft import Entry
from wheelsched.services.backup.format import BackupUnusable

T = TypeVar("T")

# Version 2 adds `LogChain.tail`. A file without one is still written in version 1, which the nodes of release 0.3 can continue.
LAYOUT_VERSION: Final = 2
# A head's number is at least its time in this unit, once the group has a base copy. Release 0.3 only counted its heads.
HEAD_NUMBER_MS: Final = 100
TIMELINE_PREFIX: Final = "timeline-"
# The uncompressed size at which a file is closed. It stays below the size that needs a multipart upload, which a crash would leave behind.
FILE_BYTES: Final = 4 * 1024 * 1024

_MAGIC: Final = b"wscont\x00"
_DIGEST_BYTES: Final = 32
_BODY_START: Final = len(_MAGIC) + 1 + _DIGEST_BYTES
_HEAD_NAME: Final = re.compile(r"/heads/(\d{3}|meta)/(\d{12})-\d{12}-([0-9a-f]+)$")


class DamagedFile(BackupUnusable):
    """A file of a continuous backup is missing, damaged or unreadable. The message starts with its name."""

    @property
    def file_name(self) -> str:
        return str(self).partition(" ")[0]


class NewerFile(DamagedFile):
    """A later release wrote this file. It is intact, so no earlier file may take its place."""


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
    tail: LogSegment | None = None  # the start of `next_segment`, which stays in the head while it is small, to save a request

    def bytes_from(self, base: BaseCopy) -> int:
        """Return the uncompressed size of a base copy and of all the log after it."""
        return base.bytes + self.log_bytes - base.log_bytes

    def tag_of(self, segment: int) -> str:
        return next(tag for first, tag in reversed(self.tags) if first <= segment)


class GroupHead(msgspec.Struct, kw_only=True):
    """Everything that a backup holds of one group. `has_blobs` says that the timeline has copies of the blobs.

    Earlier releases ignore unknown fields, so one that a restore can do without needs no new format.
    """

    release: str
    cluster: str
    group_count: int
    partition_count: int
    format: int  # the group's data format after its last entry
    has_blobs: bool
    chains: list[LogChain]
    keep_s: int = 604_800  # the cluster's `backups.keep_s`, which release 0.3 did not record
    lag_max_s: int = 60  # its `backups.lag_max_s`, which is recorded since release 0.5
    is_stopping: bool = False  # a clean stop was about to end the group's majority
    blobs_url: str = ""  # the cluster's `blobs.url`, which is recorded since release 0.10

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


def head_time_ms(name: str) -> int:
    return int(name.rsplit("-", 2)[1]) * HEAD_NUMBER_MS


def segment_name(timeline: str, group: int, number: int, tag: str) -> str:
    return f"{folder_of(timeline, 'log', group)}/{number:012}-{tag}"


def part_name(timeline: str, group: int, base_id: str, number: int) -> str:
    return f"{folder_of(timeline, 'bases', group)}/{base_id}/{number:06}"


def part_names(timeline: str, group: int, base: BaseCopy) -> Iterator[str]:
    return (part_name(timeline, group, base.id, number) for number in range(base.parts))


def segment_names(timeline: str, group: int, chain: LogChain, first: int) -> Iterator[str]:
    return (segment_name(timeline, group, number, chain.tag_of(number)) for number in range(first, chain.next_segment))


def names_in(timeline: str, group: int, chain: LogChain) -> Iterator[str]:
    """Yield the names of all files that a chain refers to."""
    for base in chain.bases:
        yield from part_names(timeline, group, base)
    yield from segment_names(timeline, group, chain, chain.first_segment)


def locate(timeline: str, group: int, names: Iterable[str]) -> tuple[set[str], set[int]]:
    """Return the ids of a group's base copies and the numbers of its segments that any of these files belong to."""
    bases, segments = set(), set()
    for name in names:
        if name.startswith(folder_of(timeline, "bases", group)):
            bases.add(name.split("/")[3])
        elif name.startswith(folder_of(timeline, "log", group)):
            segments.add(int(name.split("/")[3].partition("-")[0]))
    return bases, segments


def seal(name: str, content: bytes, version: int = 1) -> bytes:
    """Return the bytes of the file `name`: a header, and the compressed content. The checksum covers the name too. This blocks."""
    body = zlib.compress(content, 1)
    return b"".join((_MAGIC, bytes([version]), _checksum(name, version, body), body))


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
        raise NewerFile(
            f"{name} has layout version {version}, but this release reads up to {LAYOUT_VERSION}; use the release that wrote it"
        )
    return zlib.decompress(body)


def encode_file(name: str, value: GroupHead | LogSegment | BasePart) -> bytes:
    has_tail = isinstance(value, GroupHead) and any(chain.tail is not None for chain in value.chains)
    return seal(name, msgspec.msgpack.encode(value), 2 if has_tail else 1)


def decode_file(name: str, data: bytes | None, kind: type[T]) -> T:
    return decode_content(name, unseal(name, data), kind)


def decode_content(name: str, content: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(content, type=kind)
    except msgspec.MsgspecError as error:
        raise DamagedFile(f"{name} cannot be read: {error}; use the release that wrote it") from error


def _checksum(name: str, version: int, body: bytes | memoryview) -> bytes:
    digest = hashlib.blake2b(bytes([version]) + name.encode() + b"\0", digest_size=_DIGEST_BYTES)
    digest.update(body)
    return digest.digest()
