"""Decides whether this node's clock can be trusted, by comparing it with the clocks of its peers."""

from __future__ import annotations

from dataclasses import dataclass

import structlog

from wheelsched.cluster.transport import ClockOffsets
from wheelsched.runtime.clock import JumpGuardedClock

# The longest wait at start-up for a peer's clock. Pings go out as soon as a peer connects, so a longer silence means it is down.
SETTLE_MS = 10_000
# Running peers respond within a ping or two. After this long, the responses received so far are enough.
HEARD_MS = 2_000
POLL_MS = 20

log = structlog.get_logger()


@dataclass(slots=True)
class ClockSkewMonitor:
    """Detects that this node's clock is wrong, by comparing it with the clocks of its peers.

    `is_off` is True while this clock is more than 250 ms away from a majority of the cluster's clocks. The node should not lead any group
    during that time.
    """

    clock: JumpGuardedClock
    offsets: ClockOffsets
    is_off: bool = False

    def check(self) -> None:
        """Update `is_off`, and accept a forward jump of the clock if the majority confirms it. Call this several times a second."""
        clock = self.clock
        mono_ms = clock.mono_ms()
        if doubted_ms := clock.doubted_ms:
            offset_ms = self.offsets.majority_offset_ms(wall_ms=clock.wall_ms() + doubted_ms, mono_ms=mono_ms)
            if offset_ms is not None and abs(offset_ms) <= clock.LEAP_MS:
                log.info("clock_leap_confirmed", ms=doubted_ms)
                clock.believe()
        is_off = self.offsets.is_off(wall_ms=clock.wall_ms(), mono_ms=mono_ms)
        if is_off != self.is_off:
            self.is_off = is_off
            offset_ms = self.offsets.majority_offset_ms(wall_ms=clock.wall_ms(), mono_ms=mono_ms)
            event = "clock_off" if is_off else "clock_agrees"
            log.warning(event, majority_is_ahead_ms=offset_ms, remedy="synchronise this machine's clock with NTP")

    async def settle(self) -> None:
        """Compare clocks with the peers at start-up, and adopt the majority's time if this clock is ahead.

        Call this before the node may lead: with a clock that is ahead, it would fire jobs early as soon as it was elected.

        Give up after `SETTLE_MS` if no peer is reachable. That is safe, because a node that reaches no peer cannot be elected.
        """
        clock = self.clock
        started_ms = clock.mono_ms()
        while (waited_ms := clock.mono_ms() - started_ms) < SETTLE_MS:
            offsets = self.offsets.offsets_ms(wall_ms=clock.wall_ms(), mono_ms=clock.mono_ms())
            if len(offsets) == self.offsets.clock_count - 1 or (offsets and waited_ms >= HEARD_MS):
                self._adopt_majority_time(list(offsets.values()))
                return
            await clock.sleep_until(clock.mono_ms() + POLL_MS)
        log.warning("clocks_unknown", waited_ms=SETTLE_MS, reason="no other node is reachable")

    def _adopt_majority_time(self, offsets: list[int]) -> None:
        # With only two clocks there is no majority. Use the one that is behind, because it cannot fire anything early.
        known = sorted([0, *offsets])
        offset_ms = known[0] if len(known) == 2 else known[(len(known) - 1) // 2]
        if offset_ms < -self.clock.LEAP_MS:
            log.warning(
                "clock_ahead",
                by_ms=-offset_ms,
                remedy="synchronise this machine's clock with NTP; the other nodes' time is used until then",
            )
            self.clock.follow(offset_ms)

    def reasons(self) -> tuple[str, ...]:
        """Return the reasons, for `/readyz`, why the clock makes this node unready. The result is empty if the clock is fine."""
        if not self.is_off:
            return ()
        return ("this machine's clock is more than 250 ms from the majority's; synchronise it with NTP",)
