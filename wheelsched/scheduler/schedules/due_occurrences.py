"""The order in which a node decides the due occurrences of schedules."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable

from wheelsched.model.rows import TIMER, TIMER_BYTES
from wheelsched.scheduler.timers.wheels import OverflowTimerRecord, Timers


class DueOccurrences:
    """Packed timers of due occurrences, in rounds. Each tenant has at most `share` in a round, so a crowd waits mostly for itself.

    A round keeps each group's timers together, because a group's decisions share a log entry.
    """

    def __init__(self, timers: Timers, share: int) -> None:
        self._timers = timers
        self._share = share
        self._parts: dict[tuple[int, int], bytearray] = {}  # by (round, group)
        # A heap of (round, -arrival, group). Within a round, a newcomer goes before the share of a crowd that is already waiting.
        self._order: list[tuple[int, int, int]] = []
        self._arrivals = itertools.count()
        self._next_place: dict[str, int] = {}  # by tenant; a round has `share` places

    def __bool__(self) -> bool:
        return bool(self._order)

    def __len__(self) -> int:
        return sum(map(len, self._parts.values())) // TIMER_BYTES

    def add(self, group: int, records: bytes) -> None:
        if not self._order:
            self._next_place.clear()
        first_place = self._order[0][0] * self._share if self._order else 0
        for record in TIMER.iter_unpack(records):
            if (details := self._timers.details_of(group, record[1])) is None:
                continue  # a stale record
            place = max(self._next_place.get(details.queue.tenant, 0), first_place)
            self._next_place[details.queue.tenant] = place + 1
            number = place // self._share
            if (part := self._parts.get((number, group))) is None:
                part = self._parts[number, group] = bytearray()
                heapq.heappush(self._order, (number, -next(self._arrivals), group))
            part += TIMER.pack(*record)

    def take(self, count: int, is_busy: Callable[[int], bool]) -> list[tuple[int, OverflowTimerRecord]]:
        """Remove and return up to `count` occurrences, each with its group. Those of busy groups keep their places."""
        taken: list[tuple[int, OverflowTimerRecord]] = []
        passed = []
        while len(taken) < count and self._order:
            number, _, group = self._order[0]
            if is_busy(group):
                passed.append(heapq.heappop(self._order))
                continue
            part, size = self._parts[number, group], (count - len(taken)) * TIMER_BYTES
            taken += [(group, details) for details in self._timers.take_next(group, bytes(part[:size]))]
            del part[:size]
            if not part:
                heapq.heappop(self._order)
                del self._parts[number, group]
        for place in passed:
            heapq.heappush(self._order, place)
        return taken

    def drop_group(self, group: int) -> None:
        self._parts = {key: part for key, part in self._parts.items() if key[1] != group}
        self._order = sorted(place for place in self._order if place[2] != group)

    def clear(self) -> None:
        self._parts.clear()
        self._order.clear()
