"""The trusted time, which is a lower bound on the true time. Everything that is deleted by age asks it.

A deletion cannot be undone and is never urgent. So the trusted time advances with the monotonic clock, and follows a large step of the wall
clock only once the node has run for as long as that step. A downtime looks like a step forward, and is treated as one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from wheelsched.core.clock import Clock
from wheelsched.core.instants import INSTANT_MS_MAX
from wheelsched.model.rewinds import WrongSpan
from wheelsched.runtime.clock_history import ClockHistory

STEP_MS_MAX: Final = 600_000  # Smaller steps are followed at once.
SAVE_EVERY_MS: Final = 60_000  # After a crash, the time since the last save counts as downtime.
STEPS_MAX: Final = 64
# A step back corrects a leap if the doubt that it leaves is no more than this share of it, which an earlier downtime may explain.
_SHARE_LEFT_MAX: Final = 0.1


class Leap(msgspec.Struct, frozen=True):
    """A step forward of the wall clock that has not been accepted as true.

    `from_ms`: the wall time just before the leap, or 0 if the time went ahead gradually, as a virtual clock does.
    `to_ms`: the highest wall time seen under it.
    `is_corrected`: the clock has since stepped back to about the trusted time. This tells a clock that was ahead from one that is an hour
        behind after a weekend's downtime.
    `spans`: the errors that the clock had, once it is corrected.
    """

    from_ms: int
    to_ms: int
    is_corrected: bool = False
    spans: tuple[WrongSpan, ...] = ()


class Doubt(NamedTuple):
    """The wall clock may be up to `size_ms` ahead, but it has made no large step since it showed `steady_from_ms`."""

    size_ms: int = 0
    steady_from_ms: int = 0

    def about(self, stamp_ms: int) -> int:
        """Return by how much the wall clock may overstate the age of a timestamp."""
        return self.size_ms if stamp_ms < self.steady_from_ms else 0


class _Step(msgspec.Struct):
    """A step of the wall clock that the trusted time has not followed yet. `size_ms` is negative for a step back."""

    size_ms: int
    accept_at_uptime_ms: int
    leap_from_ms: int | None  # None for a step back, or if the leap has been forgotten


class _Record(msgspec.Struct):
    """What a node keeps on disk. The trusted time is `wall_ms` minus all steps, which are in order and all have the same direction."""

    wall_ms: int
    uptime_ms: int = 0  # summed over all runs of the node
    steps: list[_Step] = []
    highest_wall_ms: int = 0
    undone: Leap | None = None
    history: ClockHistory = msgspec.field(default_factory=ClockHistory)
    stepped_to_ms: int = INSTANT_MS_MAX  # the wall time after the latest large step


class TrustedTime:
    """One node's trusted time.

    Args:
        saved: What was last passed to `save`, or None for a new, restored or replaced node, which continues from `stored_ms`.
        save: Stores the record. It must be durable no later than any log entry that is written afterwards.
        stored_ms: Returns the latest trusted time in the node's replicas, or 0 while they are empty.
    """

    def __init__(
        self,
        clock: Clock,
        saved: bytes | None = None,
        save: Callable[[bytes], None] = lambda _record: None,
        stored_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        self._clock = clock
        self._write = save
        self._stored_ms = stored_ms
        self._has_begun = saved is not None
        self._record = _Record(clock.wall_ms()) if saved is None else msgspec.msgpack.decode(saved, type=_Record)
        self._mono_ms = self._saved_at_mono_ms = self._started_at_mono_ms = clock.mono_ms()
        self._earlier_unseen_step_ms = self._record.history.unseen_step_uptime_ms
        self._is_first_reading = True

    def now_ms(self) -> int:
        """Return the trusted time. It is above the wall time only if that clock is behind."""
        doubt_ms = self.doubt_ms()
        return self._record.wall_ms - doubt_ms

    def expiry_ms(self, *, is_disk_low: bool = False) -> int:
        """Return the time by which to delete, which is the earlier of the trusted and the wall time. A nearly full disk does not wait."""
        now_ms = self.now_ms()
        return self._record.wall_ms if is_disk_low else min(now_ms, self._record.wall_ms)

    def wall_and_doubt(self) -> tuple[int, Doubt]:
        """Return the wall time, and how far it can be relied on for the age of a timestamp."""
        doubt_ms = self.doubt_ms()
        return self._record.wall_ms, Doubt(doubt_ms, self._record.stepped_to_ms) if doubt_ms > 0 else Doubt()

    def stamp(self) -> tuple[int, int]:
        """Return the wall time and its `doubt_ms`. They come from one reading, so no step of the clock can fall between them."""
        doubt_ms = self.doubt_ms()
        return self._record.wall_ms, doubt_ms

    def latest_ms(self) -> int:
        """Return the later of the trusted and the wall time. A token stops working by it, and a period of keeping counts from it."""
        return max(self._clock.wall_ms(), self._record.wall_ms - self._doubted_ms() + self._clock.mono_ms() - self._mono_ms)

    def doubt_ms(self) -> int:
        """Read the clocks, and return how far the wall time is ahead of the trusted time. That is negative if the clock is behind."""
        record, wall_ms, mono_ms = self._record, self._clock.wall_ms(), self._clock.mono_ms()
        elapsed_ms, self._mono_ms = mono_ms - self._mono_ms, mono_ms
        step_ms = wall_ms - record.wall_ms - elapsed_ms
        record.wall_ms = wall_ms
        record.uptime_ms += elapsed_ms
        if self._is_first_reading:
            self._is_first_reading = False
            record.history.add_downtime(wall_ms, record.uptime_ms)
        has_stepped = record.history.add(wall_ms, record.uptime_ms)
        if self._has_begun and not record.steps and abs(step_ms) <= STEP_MS_MAX:
            return 0
        self._update(step_ms, has_stepped=has_stepped)
        return self._doubted_ms()

    def leap(self) -> Leap | None:
        """Return the recorded leap. It stays across restarts and after its correction, until it is forgotten or accepted."""
        self.doubt_ms()
        record = self._record
        if record.undone is not None and record.wall_ms < record.undone.to_ms:
            spans = record.history.spans_ahead(record.wall_ms, record.uptime_ms)
            return Leap(record.undone.from_ms, record.undone.to_ms, is_corrected=True, spans=spans)
        from_ms = next((step.leap_from_ms for step in record.steps if step.leap_from_ms is not None), None)
        return None if from_ms is None else Leap(from_ms, record.highest_wall_ms)

    def spans_for_cluster(self, *, was_idle: bool) -> tuple[WrongSpan, ...]:
        """Return those spans of a corrected leap that also hold for the stamps of other nodes.

        They may have stamped entries while this one was down. If the clock went back then, the spans before that would date those entries
        too early. `was_idle` says that no entry was written during the latest downtime.
        """
        record = self._record
        from_uptime_ms = self._earlier_unseen_step_ms if was_idle else record.history.unseen_step_uptime_ms
        return record.history.spans_ahead(record.wall_ms, record.uptime_ms, from_uptime_ms)

    def forget_leap(self) -> None:
        """Forget the leap that `leap` returns. This does not change the trusted time."""
        if self._record.undone is None:
            for step in self._record.steps:
                step.leap_from_ms = None
        self._record.undone = None
        self._record.history.forget()
        self.save()

    def accept_wall_clock(self) -> None:
        """Make the wall time the trusted time, because an operator has confirmed that this node's clock is right."""
        self.doubt_ms()
        self._record.steps.clear()
        self.save()

    def record_corrected_leap(self, to_ms: int) -> None:
        """Record that the data has run ahead to `to_ms` under a clock that is known to have been wrong, such as a virtual one."""
        self._record.undone = Leap(0, to_ms)
        self.save()

    def refresh(self, confirmed_ms: Callable[[], int]) -> None:
        """Follow the other nodes' trusted time, and save the record if that is due. Call this about once a second.

        `confirmed_ms` returns the latest time that a leader has trusted. It spares a member the wait after a downtime of its own.
        """
        record = self._record
        if (doubt_ms := self.doubt_ms()) > 0 and (gain_ms := confirmed_ms() - (record.wall_ms - doubt_ms)) > STEP_MS_MAX:
            while record.steps and record.steps[0].size_ms <= gain_ms + STEP_MS_MAX:
                gain_ms -= record.steps.pop(0).size_ms
            if record.steps and gain_ms > 0:
                record.steps[0].size_ms -= gain_ms
                record.steps[0].accept_at_uptime_ms -= gain_ms
            self.save()
        if self._mono_ms - self._saved_at_mono_ms >= SAVE_EVERY_MS:
            self.save()

    def save(self) -> None:
        record = self._record
        if record.undone is not None and record.wall_ms >= record.undone.to_ms:
            record.undone = None
        if self._has_begun:
            self._saved_at_mono_ms = self._mono_ms
            self._write(msgspec.msgpack.encode(record))

    def _doubted_ms(self) -> int:
        return sum(step.size_ms for step in self._record.steps) if self._record.steps else 0

    def _update(self, step_ms: int, *, has_stepped: bool) -> None:
        """Accept the steps that have lasted, and record `step_ms` if it is large. Save a step of any size, which a rewind must know."""
        record, is_first = self._record, not self._has_begun
        if is_first:
            if not (stored_ms := self._stored_ms()):
                return
            # Data that is ahead may have been written under a wrong clock, so it is no evidence that this clock is behind.
            self._has_begun, step_ms = True, max(record.wall_ms - stored_ms, 0)
        record.steps = [step for step in record.steps if step.accept_at_uptime_ms > record.uptime_ms]
        record.highest_wall_ms = max(record.highest_wall_ms if record.steps else 0, record.wall_ms)
        if is_large := abs(step_ms) > STEP_MS_MAX:
            self._add_step(step_ms)
        if is_large or is_first or has_stepped:
            self.save()

    def _add_step(self, size_ms: int) -> None:
        """Let a step undo the latest ones in the other direction, and wait for what is left over as for a new step."""
        record, steps = self._record, self._record.steps
        record.stepped_to_ms, back_ms, undone_from_ms = record.wall_ms, -size_ms, None
        leap_from_ms: int | None = record.wall_ms - size_ms
        while steps and abs(size_ms) > STEP_MS_MAX and (steps[-1].size_ms > 0) != (size_ms > 0):
            undone = steps.pop()
            size_ms += undone.size_ms
            if size_ms <= max(undone.size_ms * _SHARE_LEFT_MAX, STEP_MS_MAX):
                undone_from_ms = undone.leap_from_ms
            if (size_ms > 0) == (undone.size_ms > 0):
                leap_from_ms = undone.leap_from_ms
        if abs(size_ms) > STEP_MS_MAX:
            steps.append(_Step(size_ms, record.uptime_ms + abs(size_ms), leap_from_ms if size_ms > 0 else None))
        if back_ms > 0:
            is_corrected = 0 <= self._doubted_ms() <= max(back_ms * _SHARE_LEFT_MAX, STEP_MS_MAX)
            to_ms = max(record.highest_wall_ms, record.undone.to_ms if record.undone else 0)
            record.undone = Leap(undone_from_ms, to_ms) if is_corrected and undone_from_ms is not None else None
        elif len(steps) > 1 and self._mono_ms - self._started_at_mono_ms < STEP_MS_MAX and steps[-2].size_ms > size_ms * _SHARE_LEFT_MAX:
            # A step soon after a start may be the rest of the downtime, which a slow hardware clock has hidden. Alone, it would look like a
            # leap that the next boot corrects, so both wait together.
            steps[-2].accept_at_uptime_ms = max(steps[-2].accept_at_uptime_ms, steps[-1].accept_at_uptime_ms)
        if len(steps) > STEPS_MAX:
            oldest = steps.pop(0)
            steps[0].size_ms += oldest.size_ms
            steps[0].accept_at_uptime_ms = max(steps[0].accept_at_uptime_ms, oldest.accept_at_uptime_ms)
