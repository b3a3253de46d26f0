"""Reads the heads and lists the files of a continuous backup, to find its timelines and the times that each can be restored to.

A timeline is the history of one cluster. A restore or a forced promotion starts a new one, so no cluster writes to another's files.
So does a clock that goes back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, islice
from typing import Final

import msgspec

from wheelsched.core.instants import format_instant
from wheelsched.model.keys import META_GROUP
from wheelsched.runtime.pacer import pace
from wheelsched.services.backup.continuous import layout
from wheelsched.services.backup.continuous.layout import BaseCopy, DamagedFile, GroupHead, LogChain, LogSegment, NewerFile
from wheelsched.services.backup.format import MANIFEST, BackupUnusable, group_name
from wheelsched.store.object_store import ObjectStore

# A running cluster of release 0.3 may replace a head between the listing and the read.
_READS_MAX: Final = 5
_NAMES_PER_SLICE: Final = 500


@dataclass(frozen=True, slots=True)
class Timeline:
    """One cluster's continuous backup.

    Args:
        recorded: Each group's newest readable head, whose name is in `head_names`.
        heads: The same, with their chains cut down to what can be replayed without the files in `lost`.
        head_faults: What is wrong with each group that has no head, or no base copy in its head.
        lost: What is wrong with each file that is known to be missing or damaged, by name.
        excluded: The first and last time of each period in which jobs need a lost blob.
    """

    id: str
    recorded: dict[int, GroupHead]
    head_names: dict[int, str]
    heads: dict[int, GroupHead]
    head_faults: list[str]
    lost: dict[str, str]
    excluded: Sequence[tuple[int, int]] = ()

    @property
    def faults(self) -> list[str]:
        """What keeps the timeline from being restored at all."""
        return self.head_faults or ([] if all(head.restorable for head in self.heads.values()) else list(self.lost.values()))

    @property
    def is_unfinished(self) -> bool:
        """Whether the cluster has not yet completed its first base copies, or stopped before it did."""
        return not self.lost and not all(head.restorable for head in self.recorded.values())

    @property
    def about(self) -> GroupHead:
        """Any head, for the facts that all of them share. There is one unless the timeline has faults."""
        return next(iter(self.heads.values()))

    @property
    def ranges(self) -> list[tuple[int, int]]:
        """The first and last time of each period to which all groups can be restored, oldest first."""
        if self.faults:
            return []
        ranges = [(0, 1 << 62)]
        for head in self.heads.values():
            own = [(min(base.time_ms for base in chain.bases), chain.until_ms) for chain in head.restorable]
            shared = ((max(first, start), min(last, end)) for first, last in ranges for start, end in own)
            ranges = [(first, last) for first, last in shared if first <= last]
        for start, end in sorted(self.excluded):
            pieces = (piece for first, last in ranges for piece in ((first, min(last, start - 1)), (max(first, end + 1), last)))
            ranges = [(first, last) for first, last in pieces if first <= last]
        return ranges

    @property
    def recorded_ranges(self) -> list[tuple[int, int]]:
        """The ranges that the timeline would have if no base copy, segment or blob were lost."""
        return replace(self, heads=self.recorded, excluded=()).ranges

    @property
    def ends_ms(self) -> tuple[int, int]:
        """The earliest and the latest time at which a group's backup ends."""
        ends = [head.restorable[-1].until_ms for head in self.recorded.values()]
        return min(ends), max(ends)

    def may_be_growing(self, now_ms: int) -> bool:
        """Return whether a group has uploaded recently, and has not stopped cleanly. Its clock may be ahead of `now_ms`."""
        running = (head for head in self.recorded.values() if not head.is_stopping)
        return any(abs(now_ms - head.restorable[-1].until_ms) < 2_000 * head.lag_max_s for head in running)

    def covers(self, at_ms: int) -> bool:
        return any(first <= at_ms <= last for first, last in self.ranges)

    def require(self, at_ms: int | None) -> None:
        """Raise `BackupUnusable` unless all groups can be restored to `at_ms`, or each to its end. The message says what is possible."""
        if self.faults:
            raise BackupUnusable(self.describe())
        if at_ms is None:
            ends = ((self.heads[group].restorable[-1], head.restorable[-1]) for group, head in self.recorded.items())
            if all((left.next_segment, left.tail, left.index) == (whole.next_segment, whole.tail, whole.index) for left, whole in ends):
                return
        elif self.covers(at_ms):
            return
        elif not any(first <= at_ms <= last for first, last in self.recorded_ranges):
            raise BackupUnusable(f"the backup does not cover {format_instant(at_ms)}: {self.describe()}")
        raise BackupUnusable(f"{summarize(list(self.lost.values()))}; choose another time with --at: {self.describe()}")

    def latest_ms(self) -> int:
        """Return the latest time that all groups have reached. A lost segment does not move it, so that no restore silently ends early."""
        if not (ranges := self.recorded_ranges):
            raise BackupUnusable(self.describe())
        return ranges[-1][1]

    def start_of(self, group: int, at_ms: int | None) -> tuple[LogChain, BaseCopy]:
        """Return the chain and the base copy from which to replay a group up to `at_ms`, which must be covered, or up to its end."""
        starts = [(chain, base) for chain in self.heads[group].restorable for base in chain.bases]
        return [(chain, base) for chain, base in starts if at_ms is None or base.time_ms <= at_ms <= chain.until_ms][-1]

    @property
    def title(self) -> str:
        return f"timeline {self.id}" + (f" of cluster {self.about.cluster}" if self.heads else "")

    def describe(self) -> str:
        if self.is_unfinished:
            return f"{self.title} cannot be restored, because its first base copies were not completed"
        if self.faults:
            return f"{self.title} cannot be restored: {summarize(self.faults)}"
        if not self.ranges:
            return f"{self.title} has no time that all groups cover" + ("" if self.recorded_ranges else "; use --latest-per-group")
        ranges = " and ".join(f"from {format_instant(first)} to {format_instant(last)}" for first, last in self.ranges)
        return f"{self.title} can be restored {ranges}"


def summarize(faults: Sequence[str]) -> str:
    return "; ".join(faults[:3]) + (f"; and {len(faults) - 3} more problems" if len(faults) > 3 else "")


async def timeline_ids(objects: ObjectStore) -> list[str]:
    return [name.removeprefix(layout.TIMELINE_PREFIX) for name in await objects.folders() if name.startswith(layout.TIMELINE_PREFIX)]


async def read_timelines(objects: ObjectStore, only: str | None = None) -> list[Timeline]:
    """Return the timelines in a store, with the most recent last. Raise `BackupUnusable` if there is none, or none with the id `only`."""
    ids = await timeline_ids(objects)
    if not ids and not await objects.was_never_written() and await objects.size(MANIFEST) is not None:
        raise BackupUnusable(
            "this is a one-off backup, so verify or restore it without --at or --timeline; to choose a time, give the cluster's backups.url"
        )
    if not ids:
        raise BackupUnusable("there is no continuous backup here; give the cluster's backups.url")
    if only is not None and only not in ids:
        raise BackupUnusable(f"there is no timeline {only} here; choose from {', '.join(ids)}")
    timelines = [await _read_timeline(objects, one) for one in ids if only in (None, one)]
    return sorted(timelines, key=lambda timeline: 0 if timeline.faults else timeline.ends_ms[1])


async def _read_timeline(objects: ObjectStore, timeline_id: str) -> Timeline:
    timeline = await read_heads(objects, timeline_id)
    missing = await asyncio.gather(*(missing_files(objects, timeline_id, group, head) for group, head in timeline.recorded.items()))
    return await without_files(objects, timeline, [DamagedFile(f"{name} is missing") for names in missing for name in names])


async def read_heads(objects: ObjectStore, timeline: str) -> Timeline:
    """Return a timeline as its heads describe it, without checking that the other files exist."""
    heads: dict[int, GroupHead] = {}
    head_names: dict[int, str] = {}
    errors: dict[int, list[DamagedFile]] = {}
    groups: Sequence[int] = (META_GROUP,)

    async def read(group: int, names: list[str]) -> None:
        errors[group] = []
        try:
            if found := await newest_head(objects, names, errors[group]):
                head_names[group], heads[group] = found
        except NewerFile as error:
            errors[group] = [error]

    for _ in range(_READS_MAX):
        listed: dict[int, list[str]] = {}
        async for names in objects.names(f"{layout.TIMELINE_PREFIX}{timeline}/heads"):
            for name in names:
                if (parsed := layout.parse_head_name(name)) and parsed[0] not in heads:
                    listed.setdefault(parsed[0], []).append(name)
        await asyncio.gather(*(read(group, names) for group, names in listed.items()))
        groups = next(((*range(head.group_count), META_GROUP) for head in heads.values()), groups)
        if len(heads) == len(groups):
            break
    faults = []
    for group in sorted({*groups, *errors}):
        if group in heads and heads[group].restorable:
            continue
        if errors.get(group):
            faults.append(str(errors[group][0]))
        elif group in heads:
            faults.append(f"the first base copy of group {group_name(group)} is not complete")
        else:
            faults.append(f"the file in {layout.folder_of(timeline, 'heads', group)} is missing")
    lost = {error.file_name: str(error) for group in sorted(errors) for error in errors[group]}
    return Timeline(timeline, heads, head_names, heads, faults, lost)


async def newest_head(objects: ObjectStore, names: Iterable[str], errors: list[DamagedFile]) -> tuple[str, GroupHead] | None:
    """Return the name and content of the newest intact one of a group's heads. Add an item to `errors` for each newer one."""
    for name in sorted(names, reverse=True):
        try:
            return name, layout.decode_file(name, await objects.get(name), GroupHead)
        except NewerFile:
            raise
        except DamagedFile as error:
            errors.append(error)
    return None


async def missing_files(objects: ObjectStore, timeline: str, group: int, head: GroupHead) -> list[str]:
    """Return the files that a head refers to and that a listing does not show."""
    listed: set[str] = set()
    for kind in ("bases", "log") if head.restorable else ():
        async for names in objects.names(layout.folder_of(timeline, kind, group)):
            listed.update(names)
    missing = []
    needed = (name for chain in head.restorable for name in layout.names_in(timeline, group, chain))
    while names := list(islice(needed, _NAMES_PER_SLICE)):
        missing += [name for name in names if name not in listed]
        await pace()
    return missing


async def without_files(objects: ObjectStore, timeline: Timeline, errors: Sequence[DamagedFile]) -> Timeline:
    """Return what is left of a timeline if the files that `errors` name are lost too."""
    while errors:
        timeline = replace(timeline, lost=timeline.lost | {error.file_name: str(error) for error in errors})
        try:
            return replace(timeline, heads={group: await _cut_head(objects, timeline, group) for group in timeline.recorded})
        except DamagedFile as error:
            errors = [error]
    return timeline


async def _cut_head(objects: ObjectStore, timeline: Timeline, group: int) -> GroupHead:
    """Return a group's head without its lost base copies, and with each chain ending before the next lost segment."""
    head, (lost_bases, lost_segments) = timeline.recorded[group], layout.locate(timeline.id, group, timeline.lost)
    pieces = []
    for chain in head.restorable:
        breaks = sorted(number for number in lost_segments if number < chain.next_segment)
        if chain.tail is not None and timeline.head_names[group] in timeline.lost:
            breaks.append(chain.next_segment)
        ends = [(next((end for end in breaks if end >= base.segment), None), base) for base in chain.bases if base.id not in lost_bases]
        for end, pairs in groupby(ends, key=lambda pair: pair[0]):
            piece = msgspec.structs.replace(chain, bases=[base for _, base in pairs if base.segment != end])
            if piece.bases and end is not None:
                name = layout.segment_name(timeline.id, group, end - 1, chain.tag_of(end - 1))
                last = layout.decode_file(name, await objects.get(name), LogSegment)
                piece.next_segment, piece.tail, piece.index = end, None, last.entries[-1].index
                piece.until_ms = min(last.time_ms, chain.until_ms)
            pieces.append(piece)
    return msgspec.structs.replace(head, chains=pieces)


async def read_later_timelines(objects: ObjectStore, timeline: Timeline, after_ms: int) -> list[Timeline]:
    """Return the timelines on which the cluster of `timeline` may have continued, and that reach beyond `after_ms`.

    A backup does not record where a timeline came from, so these are all that have the same cluster name and began later.
    """
    began_ms = min((first for first, _ in timeline.recorded_ranges), default=after_ms)
    others = [await read_heads(objects, other) for other in await timeline_ids(objects) if other != timeline.id]
    namesakes = (other for other in others if other.recorded_ranges and other.about.cluster == timeline.about.cluster)
    return [other for other in namesakes if other.recorded_ranges[0][0] > began_ms and other.ends_ms[1] > after_ms]


def choose_timeline(timelines: Sequence[Timeline], at_ms: int | None, cluster: str) -> Timeline:
    """Return the timeline to restore to `at_ms`, or to its end, for a cluster of this name. Raise `BackupUnusable` if there is a choice.

    The newest of several is not chosen silently, because it may be that of an empty cluster that came up after a disaster. Nor is it
    enough that only one covers the time, because that may be a staging copy which outlived production.
    """
    if len(timelines) == 1:
        return timelines[0]
    described = "; ".join(timeline.describe() for timeline in timelines)
    finished = [timeline for timeline in timelines if not timeline.is_unfinished]
    fitting = [timeline for timeline in finished if at_ms is None or timeline.covers(at_ms)]
    if not fitting:
        raise BackupUnusable(described if at_ms is None else f"the backup does not cover {format_instant(at_ms)}: {described}")
    chosen, names = fitting[0], {timeline.about.cluster for timeline in timelines if timeline.heads}
    has_right_name = len(names) == 1 or (bool(chosen.heads) and chosen.about.cluster == cluster)
    if has_right_name and all(at_ms is not None and _is_ruled_out(other, chosen, at_ms) for other in finished if other is not chosen):
        return chosen
    raise BackupUnusable(
        "there are several timelines, as after an earlier restore, a clock that went back or another cluster's backup here, "
        f"so choose one with --timeline: {described}"
    )


def _is_ruled_out(other: Timeline, chosen: Timeline, at_ms: int) -> bool:
    """Return whether `other` began after `at_ms`, or had ended before `chosen` began."""
    ranges = other.recorded_ranges
    return bool(ranges) and (ranges[0][0] > at_ms or other.ends_ms[1] < chosen.recorded_ranges[0][0])
