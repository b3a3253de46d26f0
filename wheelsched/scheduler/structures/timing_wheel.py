"""The Python hierarchical timing wheel. It is the specification of `native/wheel.pyx`, its fallback, and the reference in its tests.

Both versions have the same levels, budgets and results. Here, however, a slot is a dict, so cancelling removes a timer immediately and
`len()` is exact, and a timer takes about 300 bytes instead of 25.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import islice

from wheelsched.model.rows import TIMER

# One revolution of a level is one slot of the next, so the slots span 1 ms, 1.024 s, 70 minutes and 198 days. A cascade from level 1
# touches 1,024 slots, which stay in the CPU cache, and a timer due within 70 minutes moves only once.
SHIFTS = (0, 10, 22, 34)
BITS = (10, 12, 12, 6)
FAR = 4
FAR_SHIFT = 40

CASCADE_MAX = 65_536
OVERDUE_MAX = 16_384

Key = tuple[int, int, int]  # at_ms, serial, version
Slot = dict[Key, list[int]]  # the flags of each timer with that key; duplicates are allowed


def level_of(tick: int, at_ms: int) -> int:
    """Return the wheel level in which to put a timer for `at_ms` when the wheel is at time `tick`.

    That is the finest level (0 is the finest) whose current revolution contains both times, or `FAR` if none does.

    This is scheme 7 of Varghese and Lauck, 1987.
    """
    # The highest differing bit decides, not the distance. 1023 and 1024 are 1 ms apart but in different revolutions of level 0, so 1024
    # waits on level 1 until it is cascaded.
    differs = (tick ^ at_ms).bit_length()
    for level in range(FAR):
        if differs <= SHIFTS[level] + BITS[level]:
            return level
    return FAR


def slot_of(level: int, at_ms: int) -> int:
    """Return the number of the slot at `level` that covers `at_ms`, counted from the Unix epoch."""
    return at_ms >> (FAR_SHIFT if level == FAR else SHIFTS[level])


class TimingWheel:
    """A hierarchical timing wheel with a resolution of one millisecond.

    Its current time, the *hand*, starts at `now_ms` (UTC Unix milliseconds). A negative value raises `ValueError`.
    """

    def __init__(self, now_ms: int) -> None:
        # Slots are assigned relative to `tick`. It never exceeds hand + 1, and no timer in a slot is due before it.
        self._hand = self._tick = 0
        self._levels: list[dict[int, Slot]] = []
        self._cascading = 0  # the level of a partly cascaded slot, or 0 if there is none
        self._entering = 0  # start of that slot's window
        self._overdue: list[tuple[int, int, int, int, int]] = []  # heap of at_ms, order of adding, serial, version, word
        self._order = 0
        self._count = 0
        self.clear(now_ms)

    @property
    def hand_ms(self) -> int:
        """The wheel's current time. Every timer due by then has been returned, except those that were added when already overdue."""
        return self._hand

    @property
    def reserved_bytes(self) -> int:
        """The estimated memory use, at 320 bytes per timer."""
        return 320 * len(self)

    def __len__(self) -> int:
        return self._count + len(self._overdue)

    def add(self, at_ms: int, serial: int, version: int, word: int) -> None:
        """Add one timer in O(1). If it is already due (at or before `hand_ms`), the next `advance` returns it."""
        TIMER.pack(at_ms, serial, version, word)  # raises for a field out of range, as the native one does
        self._insert(at_ms, serial, version, word)

    def add_batch(self, records: bytes) -> int:
        """Add packed records and return their number. Raise `ValueError` unless the length is a multiple of 24. O(records)."""
        if len(records) % TIMER.size:
            raise ValueError(f"{len(records)} bytes of timers are not a multiple of {TIMER.size}")
        for timer in TIMER.iter_unpack(records):
            self._insert(*timer)
        return len(records) // TIMER.size

    def cancel(self, at_ms: int, serial: int, version: int) -> None:
        """Remove every timer with exactly this key, and ignore an unknown key. This is O(1), or O(n) for an overdue timer."""
        key = (at_ms, serial, version)
        if at_ms <= self._hand:
            self._overdue = [entry for entry in self._overdue if (entry[0], *entry[2:4]) != key]
            heapq.heapify(self._overdue)
            return
        self._remove(key, self._tick)
        if self._cascading:
            # A slot is partly cascaded, so the timer may already be on a lower level.
            self._remove(key, self._entering)

    def next_deadline(self) -> int:
        """Return a lower bound on when the next timer is due, or -1 if the wheel is empty. O(slots).

        The result is exact within the finest level's current revolution of 1,024 ms. For a later timer, it is the start of the coarser slot
        that holds the timer.
        """
        if self._overdue:
            return max(self._overdue[0][0], 0)
        level, when = self._next_event()
        return when if level >= 0 else -1

    def advance(self, now_ms: int, due_max: int) -> bytes:
        """Move the wheel's time forward to `now_ms`, and return at most `due_max` due timers as packed records, oldest first.

        The work per call is limited: it moves at most 65,536 timers to finer levels, and returns at most 16,384 timers that were already
        overdue when added. So call again if `hand_ms` is still before `now_ms`, or if `next_deadline()` is at or before `now_ms`.

        Timers of the same millisecond are unordered. The cost is O(timers returned or moved). Raise `ValueError` if `due_max` is below 1.
        """
        if due_max < 1:
            raise ValueError(f"due_max {due_max} is below 1")
        records, _ = self.run(now_ms, due_max, CASCADE_MAX)
        return records

    def clear(self, now_ms: int) -> None:
        """Remove every timer and set the wheel's current time to `now_ms`, which may move it backwards."""
        if not 0 <= now_ms < 1 << 63:
            raise ValueError(f"now_ms {now_ms} is not in 0..{(1 << 63) - 1}")
        self._hand = self._tick = now_ms
        self._levels = [{} for _ in range(FAR + 1)]
        self._cascading = 0
        self._overdue = []
        self._count = 0

    def run(self, now_ms: int, due_max: int, budget: int) -> tuple[bytes, int]:
        """Move the wheel's time forward to `now_ms`, moving at most `budget` timers to finer levels on the way.

        Return (at most `due_max` due timers as packed records, the unused budget). `advance` does the same with a fixed budget.
        """
        due = bytearray()
        for _ in range(min(due_max, OVERDUE_MAX, len(self._overdue))):
            at_ms, _, *rest = heapq.heappop(self._overdue)
            due += TIMER.pack(at_ms, *rest)
        while not self._overdue:
            level, when = self._next_event()
            if level < 0 or when > now_ms:
                if now_ms > self._hand:
                    self._hand = self._tick = now_ms
                break
            self._hand = max(self._hand, when - 1)
            left = due_max - len(due) // TIMER.size
            if left == 0:
                break
            if level == 0:
                self._tick = when
                due += self._drain(when, left)
                if when in self._levels[0]:
                    break
                self._hand = when
            else:
                budget -= self._cascade(level, when, budget)
                if self._cascading:
                    break
        return bytes(due), budget

    def check(self) -> None:
        """Raise `AssertionError` unless the count is right and every timer is in the right slot. This visits every timer."""
        assert 0 <= self._tick <= self._hand + 1
        assert not self._cascading or self._tick == self._hand == self._entering - 1
        count = 0
        for level, slots in enumerate(self._levels):
            tick = self._entering if self._cascading > level else self._tick
            for number, slot in slots.items():
                assert slot
                count += sum(map(len, slot.values()))
                for at_ms, _, _ in slot:
                    assert at_ms > self._hand
                    assert slot_of(level, at_ms) == number
                    assert level_of(tick, at_ms) == level
        assert count == self._count

    def _insert(self, at_ms: int, serial: int, version: int, word: int) -> None:
        if at_ms <= self._hand:
            heapq.heappush(self._overdue, (at_ms, self._order, serial, version, word))
            self._order += 1
            return
        self._file((at_ms, serial, version), [word], self._tick)
        self._count += 1

    def _file(self, key: Key, words: list[int], tick: int) -> None:
        level = level_of(tick, key[0])
        self._levels[level].setdefault(slot_of(level, key[0]), {}).setdefault(key, []).extend(words)

    def _remove(self, key: Key, tick: int) -> None:
        level = level_of(tick, key[0])
        number = slot_of(level, key[0])
        slot = self._levels[level].get(number, {})
        self._count -= len(slot.pop(key, ()))
        if not slot:
            self._levels[level].pop(number, None)

    def _next_event(self) -> tuple[int, int]:
        """Return (level, start time) of the next slot to process, or (-1, 0) if there is none.

        The timers in a slot of level 0 are due at that time. Those in a coarser slot must then move to finer levels.
        """
        if self._cascading:
            return self._cascading, self._entering
        for level, slots in enumerate(self._levels):
            if slots:
                return level, min(slots) << (FAR_SHIFT if level == FAR else SHIFTS[level])
        return -1, 0

    def _cascade(self, level: int, when: int, budget: int) -> int:
        """Move up to `budget` timers from the slot that starts at `when` to finer levels, and return how many were moved.

        Until the slot is empty, the wheel's position stays just before `when`, so that new timers in the slot's range still go into it.
        """
        slots = self._levels[level]
        number = slot_of(level, when)
        slot = slots.get(number, {})
        self._cascading, self._entering, self._tick = level, when, when - 1
        moved = 0
        for key in list(islice(slot, max(budget, 0))):
            if moved >= budget:
                break
            words = slot.pop(key)
            self._file(key, words, when)
            moved += len(words)
        if not slot:
            slots.pop(number, None)
            self._cascading = 0
            self._tick = when
        return moved

    def _drain(self, when: int, due_max: int) -> bytes:
        """Take up to `due_max` timers out of one slot of level 0."""
        slot = self._levels[0][when]
        due = bytearray()
        for key in list(islice(slot, due_max)):
            words = slot[key]
            taken = words[: due_max - len(due) // TIMER.size]
            for word in taken:
                due += TIMER.pack(*key, word)
            del words[: len(taken)]
            if not words:
                del slot[key]
        if not slot:
            del self._levels[0][when]
        self._count -= len(due) // TIMER.size
        return bytes(due)


class WheelSet:
    """A fixed number of timing wheels that advance together. If one call cannot do all the work, lower indexes go first."""

    def __init__(self, count: int, now_ms: int) -> None:
        if count < 1:
            raise ValueError(f"count {count} is below 1")
        self._wheels = tuple(TimingWheel(now_ms) for _ in range(count))

    def wheel(self, index: int) -> TimingWheel:
        """Return the wheel at `index`. Raise `IndexError` unless 0 <= index < count."""
        if not 0 <= index < len(self._wheels):
            raise IndexError(f"wheel {index} is not in 0..{len(self._wheels) - 1}")
        return self._wheels[index]

    def __getitem__(self, index: int) -> TimingWheel:
        return self.wheel(index)

    def __iter__(self) -> Iterator[TimingWheel]:
        return iter(self._wheels)

    @property
    def hand_ms(self) -> int:
        """The current time of the wheel that is furthest behind."""
        return min(wheel.hand_ms for wheel in self._wheels)

    @property
    def reserved_bytes(self) -> int:
        """The estimated memory use of all wheels."""
        return sum(wheel.reserved_bytes for wheel in self._wheels)

    def __len__(self) -> int:
        """Return the number of timers in all wheels."""
        return sum(map(len, self._wheels))

    def next_deadline(self) -> int:
        """Return the earliest `next_deadline` of any wheel, or -1 if all are empty."""
        return min((deadline for wheel in self._wheels if (deadline := wheel.next_deadline()) >= 0), default=-1)

    def sweep(self, now_ms: int, due_max: int) -> list[tuple[int, bytes]]:
        """Advance the wheels to `now_ms` in index order, and return (index, packed records) for each that has due timers.

        `due_max` limits the timers of all wheels together, and the wheels also share one budget for moving timers to finer levels. Once
        `due_max` is used up, the remaining wheels are not advanced, so their `hand_ms` stays behind. Raise `ValueError` if `due_max` is
        below 1.
        """
        if due_max < 1:
            raise ValueError(f"due_max {due_max} is below 1")
        batches, budget = [], CASCADE_MAX
        for index, wheel in enumerate(self._wheels):
            if due_max == 0:
                break
            records, budget = wheel.run(now_ms, due_max, budget)
            if records:
                batches.append((index, records))
                due_max -= len(records) // TIMER.size
        return batches

    def clear(self, now_ms: int) -> None:
        """Clear every wheel."""
        for wheel in self._wheels:
            wheel.clear(now_ms)

    def check(self) -> None:
        """Check every wheel."""
        for wheel in self._wheels:
            wheel.check()
