"""A virtual clock whose wall time can be stepped, as an operator or NTP might, without affecting monotonic time."""

from __future__ import annotations

from wheelsched.runtime.clock import VirtualClock


class SteppedClock(VirtualClock):
    """The virtual clock of a `TestNode`, starting at `start_ms` in Unix milliseconds.

    Tests normally use `TestNode.advance` instead, which also lets the node process what becomes due.
    """

    def __init__(self, start_ms: int) -> None:
        super().__init__(start_ms)
        self._stepped_ms = 0  # wall time minus what it would be without steps

    def wall_ms(self) -> int:
        """Return the wall time in Unix milliseconds."""
        return super().wall_ms() + self._stepped_ms

    def step_wall(self, *, ms: int) -> None:
        """Set the wall clock forward by `ms` milliseconds, or back if negative. Monotonic time does not move."""
        self._stepped_ms += ms

    def advance_to(self, ms: int) -> None:
        """Advance wall and monotonic time until the wall clock reads `ms`. A time in the past has no effect."""
        super().advance_to(ms - self._stepped_ms)

    def advance(self, *, ms: int) -> None:
        """Advance wall and monotonic time by `ms` milliseconds."""
        self.advance_to(self.wall_ms() + ms)

    def next_wake_ms(self) -> int | None:
        """Return the wall time at which the next sleeping task wakes, or None if there is none."""
        wake_ms = super().next_wake_ms()
        return None if wake_ms is None else wake_ms + self._stepped_ms
