"""Reads the heads of a continuous backup, to find its timelines and the times that each can be restored to.

A timeline is the history of one cluster. A restore or a forced promotion starts a new one, so no cluster writes to another's files.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from wheelsched.core.instants import format_instant
from wheelsched.model.keys import META_GROUP
from wheelsched.services.backup.continuous import layout
from wheelsched.services.backup.continuous.layout import BaseCopy, DamagedFile, GroupHead, LogChain
from wheelsched.services.backup.format import BackupUnusable, group_name
from wheelsched.store.object_store import ObjectStore

# A running cluster may replace a head between the listing and the read.
_READS_MAX: Final = 5


@dataclass(frozen=True, slots=True)
class Timeline:
    """One cluster's continuous backup. `faults` names what keeps it from being restored at all."""

    id: str
    heads: dict[int, GroupHead]
    faults: list[str]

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
        return ranges

    @property
    def ends_ms(self) -> tuple[int, int]:
        """The earliest and the latest time at which a group's backup ends."""
        ends = [head.restorable[-1].until_ms for head in self.heads.values()]
        return min(ends), max(ends)

    def covers(self, at_ms: int) -> bool:
        return any(first <= at_ms <= last for first, last in self.ranges)

    def start_of(self, group: int, at_ms: int | None) -> tuple[LogChain, BaseCopy]:
        """Return the chain and the base copy from which to replay a group up to `at_ms`, which must be covered, or up to its end."""
        starts = [(chain, base) for chain in self.heads[group].restorable for base in chain.bases]
        return [(chain, base) for chain, base in starts if at_ms is None or base.time_ms <= at_ms <= chain.until_ms][-1]

    def describe(self) -> str:
        if self.faults:
            return f"timeline {self.id} cannot be restored: {summarize(self.faults)}"
        ranges = " and ".join(f"from {format_instant(first)} to {format_instant(last)}" for first, last in self.ranges)
        return f"timeline {self.id} of cluster {self.about.cluster} can be restored {ranges or 'only without --at'}"


def summarize(faults: Sequence[str]) -> str:
    return "; ".join(faults[:3]) + (f"; and {len(faults) - 3} more problems" if len(faults) > 3 else "")


async def timeline_ids(objects: ObjectStore) -> list[str]:
    return [name.removeprefix(layout.TIMELINE_PREFIX) for name in await objects.folders() if name.startswith(layout.TIMELINE_PREFIX)]


async def read_timelines(objects: ObjectStore, only: str | None = None) -> list[Timeline]:
    """Return the timelines in a store, with the most recent last. Raise `BackupUnusable` if there is none, or none with the id `only`."""
    ids = await timeline_ids(objects)
    if not ids:
        raise BackupUnusable("there is no continuous backup here; give the cluster's backups.url")
    if only is not None and only not in ids:
        raise BackupUnusable(f"there is no timeline {only} here; choose from {', '.join(ids)}")
    timelines = [await _read_timeline(objects, one) for one in ids if only in (None, one)]
    return sorted(timelines, key=lambda timeline: 0 if timeline.faults else timeline.ends_ms[1])


async def _read_timeline(objects: ObjectStore, timeline: str) -> Timeline:
    heads: dict[int, GroupHead] = {}
    damaged: dict[int, str] = {}
    groups: Sequence[int] = (META_GROUP,)
    for _ in range(_READS_MAX):
        listed = sorted([name async for names in objects.names(f"{layout.TIMELINE_PREFIX}{timeline}/heads") for name in names])
        newest = {parsed[0]: name for name in listed if (parsed := layout.parse_head_name(name)) and parsed[0] not in heads}
        for (group, name), data in zip(newest.items(), await asyncio.gather(*map(objects.get, newest.values())), strict=True):
            try:
                head = heads[group] = layout.decode_file(name, data, GroupHead)
                groups = (*range(head.group_count), META_GROUP)
            except DamagedFile as error:
                damaged[group] = str(error)
        if len(heads) == len(groups):
            break
    faults = []
    for group in sorted({*groups, *damaged}):
        if group not in heads:
            faults.append(damaged.get(group) or f"the file in {layout.folder_of(timeline, 'heads', group)} is missing")
        elif not heads[group].restorable:
            faults.append(f"the first base copy of group {group_name(group)} is not complete")
    return Timeline(timeline, heads, faults)


def choose_timeline(timelines: Sequence[Timeline], at_ms: int | None) -> Timeline:
    """Return the one timeline that can be restored to `at_ms`, or to its end. Raise `BackupUnusable` if there is none or a choice.

    The newest of several is not chosen silently, because it may be that of an empty cluster that came up after a disaster.
    """
    fitting = [timeline for timeline in timelines if at_ms is None or timeline.covers(at_ms)]
    described = "; ".join(timeline.describe() for timeline in timelines)
    if len(fitting) > 1:
        raise BackupUnusable(f"several clusters have written here, so choose one with --timeline: {described}")
    if not fitting and at_ms is not None and not all(timeline.faults for timeline in timelines):
        raise BackupUnusable(f"the backup does not cover {format_instant(at_ms)}: {described}")
    if not fitting or fitting[0].faults:
        raise BackupUnusable(described)
    return fitting[0]
