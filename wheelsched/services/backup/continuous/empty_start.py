"""Notices a cluster that began without data although its name already had a backup, as after a lost disk or a misplaced restore."""

from __future__ import annotations

from collections.abc import Iterable

from wheelsched.engine.restore_fencing_tokens import FENCING_GAP
from wheelsched.model.backups import TIMELINE_KEY
from wheelsched.model.keys import META
from wheelsched.model.rows import GroupState
from wheelsched.services.backup.continuous.layout import GroupHead
from wheelsched.services.backup.continuous.timelines import Timeline, read_heads, timeline_ids
from wheelsched.store import Store
from wheelsched.store.object_store import ObjectStore


def began_empty(store: Store, meta_state: GroupState) -> bool:
    """Return whether a cluster's timeline continues no other.

    Only a restore or a forced promotion raises the meta group's fencing counter, and a switch of timelines leaves a row.
    """
    return meta_state.fencing < FENCING_GAP and store.get(META, TIMELINE_KEY) is None


def began_ms(head: GroupHead) -> int | None:
    """Return the time of a group's oldest base copy, or None if it has none yet."""
    return min((base.time_ms for chain in head.chains for base in chain.bases), default=None)


def earlier_timeline(others: Iterable[Timeline], cluster: str, before_ms: int) -> Timeline | None:
    """Return the most recent timeline of a cluster name that began before `before_ms`."""
    usable = (other for other in others if other.recorded_ranges and other.about.cluster == cluster)
    return max((other for other in usable if other.recorded_ranges[0][0] < before_ms), key=lambda other: other.ends_ms, default=None)


class EarlierTimelineFinder:
    """Looks for the predecessor of a running cluster's timeline. `found` is its id, or empty."""

    def __init__(self, objects: ObjectStore, timeline: str) -> None:
        self._objects = objects
        self._timeline = timeline
        self._has_searched = False
        self.found = ""

    async def update(self, head: GroupHead, now_ms: int) -> None:
        """Search once, and again if the timeline that was found has been deleted. `head` is that of the cluster's meta group."""
        first_ms = began_ms(head) or now_ms
        if now_ms - first_ms >= head.keep_s * 1_000:  # the beginning may have been pruned, so a later copy could look earlier
            self.found = ""
        elif (self.found or not self._has_searched) and self.found not in (ids := await timeline_ids(self._objects)):
            others = [await read_heads(self._objects, other) for other in ids if other != self._timeline]
            earlier = earlier_timeline(others, head.cluster, first_ms)
            self.found, self._has_searched = "" if earlier is None else earlier.id, True
