"""Decides whether this node's clock can be trusted, by comparing it with the clocks of its peers."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

import structlog

from wheelsched.cluster.transport import ClockOffsets
from wheelsched.runtime.clock import JumpGuardedClock

# The longest wait at start-up for a peer's clock. Pings go out as soon as a peer connects, so a longer silence means it is down.
SETTLE_MS = 10_000
# Running peers respond within a ping or two. After this long, the responses received so far are enough.
HEARD_MS = 2_000
POLL_MS = 20
# If NTP steps all the clocks, the nodes confirm each other's leaps well within this time.
LASTING_LEAP_MS = 10_000

log = structlog.get_logger()


@dataclass(slots=True)
class ClockSkewMonitor:
    """Detects that this node's clock is wrong, by comparing it with the clocks of its peers.

    `is_off` is True while this clock is more than 250 ms away from a majority of the cluster's clocks. The node should not lead any group
    during that time.

    A clock may already be ahead when the node starts. Until the node has measured a majority of the clocks, it therefore uses the slowest
    one that it knows, and counts votes only from peers whose clocks it has measured.
    """

    clock: JumpGuardedClock
    offsets: ClockOffsets
    is_off: bool = False
    has_measured_majority: bool = False
    _agreed_at_mono_ms: int | None = None  # when this node last used its machine's time

    @property
    def lasting_leap_ms(self) -> int:
        """How far this machine's clock is ahead of the time that the node uses, if its peers have long failed to confirm that."""
        is_lasting = self._agreed_at_mono_ms is not None and self.clock.mono_ms() - self._agreed_at_mono_ms >= LASTING_LEAP_MS
        return self.clock.doubted_ms if is_lasting else 0

    def check(self) -> None:
        """Update `is_off`, and accept a forward jump of the clock if the majority confirms it. Call this several times a second."""
        clock = self.clock
        self._compare_first_clocks()
        mono_ms = clock.mono_ms()
        if (doubted_ms := clock.doubted_ms) and self.offsets.is_confirmed(wall_ms=clock.machine_wall_ms(), mono_ms=mono_ms):
            log.info("clock_leap_confirmed", ms=doubted_ms)
            clock.believe()
        if self._agreed_at_mono_ms is None or not clock.doubted_ms:
            self._agreed_at_mono_ms = mono_ms
        is_off = self.offsets.is_off(wall_ms=clock.wall_ms(), mono_ms=mono_ms)
        if is_off != self.is_off:
            self.is_off = is_off
            offset_ms = self.offsets.majority_offset_ms(wall_ms=clock.wall_ms(), mono_ms=mono_ms)
            if is_off:
                log.warning("clock_off", majority_is_ahead_ms=offset_ms, remedy="synchronise this machine's clock with NTP")
            else:
                log.warning("clock_agrees", majority_is_ahead_ms=offset_ms)

    def is_confirmed(self) -> bool:
        """Return whether most of the cluster's clocks are known to agree with the time that this node uses."""
        return self.offsets.is_confirmed(wall_ms=self.clock.wall_ms(), mono_ms=self.clock.mono_ms())

    def accepts_vote(self, peer: int) -> bool:
        """Return whether a peer's vote may help to elect this node, which it may once this node's clock cannot be ahead of the peer's."""
        compared = self._compare_first_clocks()
        return self.has_measured_majority or peer in compared

    async def settle(self) -> None:
        """Wait briefly at start-up for the peers' clocks, and adopt the majority's time if this clock is ahead.

        Give up after `SETTLE_MS` if no peer is reachable. `check` and `accepts_vote` then make the comparison when a peer appears.
        """
        clock = self.clock
        started_ms = clock.mono_ms()
        while (waited_ms := clock.mono_ms() - started_ms) < SETTLE_MS:
            offsets = self.offsets.rough_offsets_ms(wall_ms=clock.wall_ms(), mono_ms=clock.mono_ms())
            if len(offsets) == self.offsets.clock_count - 1 or (offsets and waited_ms >= HEARD_MS):
                self._compare_first_clocks()
                return
            await clock.sleep_until(clock.mono_ms() + POLL_MS)
        log.warning("clocks_unknown", waited_ms=SETTLE_MS, reason="no other node is reachable")

    def _compare_first_clocks(self) -> Collection[int]:
        """Set this clock back to the latest time that a majority of the clocks has reached. Return the peers that it was compared with.

        If fewer clocks are known, use the slowest, because it cannot fire anything early. Do nothing once a majority has been measured.
        """
        if self.has_measured_majority:
            return ()
        clock, majority = self.clock, self.offsets.clock_count // 2 + 1
        offsets = self.offsets.rough_offsets_ms(wall_ms=clock.wall_ms(), mono_ms=clock.mono_ms())
        fastest = sorted([0, *offsets.values()], reverse=True)[:majority]
        self.has_measured_majority = len(fastest) == majority
        if (offset_ms := fastest[-1]) < -clock.LEAP_MS:
            log.warning(
                "clock_ahead",
                by_ms=-offset_ms,
                remedy="synchronise this machine's clock with NTP; the other nodes' time is used until then",
            )
            clock.follow(offset_ms)
        return offsets

    def reasons(self) -> tuple[str, ...]:
        """Return the reasons, for `/readyz`, why the clock makes this node unready. The result is empty if the clock is fine."""
        if not self.is_off:
            return ()
        return ("this machine's clock is more than 250 ms from the majority's; synchronise it with NTP",)
