"""Estimates the offsets between this node's clock and its peers' clocks, as NTP does (RFC 5905, sections 8 and 10).

The error of a sample is at most half its round trip, however the delay was divided between the two directions. So the fastest recent sample
is the most accurate, and slow samples are discarded.

A sample compares the peer's wall clock with this node's *monotonic* clock. A step of the local wall clock therefore shows in every peer's
offset immediately, instead of eight samples later. This module reads no clock; callers pass in all times.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

# NTP's clock filter also keeps eight samples. They arrive once or twice a second, but `add` detects a clear step in a peer's clock without
# waiting for eight new ones.
SAMPLES_MAX: Final = 8
# A sample's error is half its round trip, so a slower one could not distinguish an offset of `OFF_MS` from zero.
ROUND_TRIP_MS_MAX: Final = 250
# A slower sample, up to this, still proves that a clock is more than `OFF_MS` ahead. No leader could keep its lease over a slower link.
ROUGH_ROUND_TRIP_MS_MAX: Final = 500
# Clocks drift apart by 20 to 100 microseconds a second, so by at most 6 ms in this time.
AGE_MS_MAX: Final = 60_000
OFF_MS: Final = 250
SUSTAINED_PINGS: Final = 3


@dataclass(frozen=True, slots=True)
class _ClockOffsetSample:
    """One measurement of a peer's clock offset, from one ping and its reply."""

    ahead_ms: int  # the peer's wall clock minus our monotonic one
    round_trip_ms: int
    at_mono_ms: int

    def agrees(self, other: _ClockOffsetSample) -> bool:
        """Return whether two measurements could be of the same clock offset, given their error bounds and 1 ms of rounding each."""
        return abs(self.ahead_ms - other.ahead_ms) <= (self.round_trip_ms + other.round_trip_ms) // 2 + 2


class ClockOffsets:
    """Estimates how far each peer's wall clock is ahead of this node's, from the timestamps in pings.

    `node_count`: the size of the cluster, including this node.
    `left_out`: the standby nodes. Their clocks are measured, but do not count towards the cluster's median time.
    """

    __slots__ = ("_rough_samples", "_round_trips_ms", "_samples", "left_out", "node_count")

    def __init__(self, node_count: int) -> None:
        assert node_count >= 1
        self.node_count = node_count
        self.left_out: frozenset[int] = frozenset()
        self._samples: dict[int, deque[_ClockOffsetSample]] = {}
        self._rough_samples: dict[int, _ClockOffsetSample] = {}  # each peer's latest sample, even if it is too slow for `_samples`
        self._round_trips_ms: dict[int, tuple[int, ...]] = {}

    @property
    def clock_count(self) -> int:
        """The number of clocks that count towards the cluster's median time: this node's, and those of all peers not in `left_out`."""
        return self.node_count - len(self.left_out)

    def add(self, peer: int, *, sent_mono_ms: int, received_at_ms: int, answered_at_ms: int, back_mono_ms: int) -> None:
        """Record one ping round trip.

        `sent_mono_ms`, `back_mono_ms`: when the ping left and the pong arrived, by this node's monotonic clock.
        `received_at_ms`, `answered_at_ms`: when the ping arrived and the pong left, by the peer's wall clock.
        """
        round_trip_ms = (back_mono_ms - sent_mono_ms) - (answered_at_ms - received_at_ms)
        self._round_trips_ms[peer] = (*self._round_trips_ms.get(peer, ())[1 - SUSTAINED_PINGS :], round_trip_ms)
        # A negative duration means that the peer's clock stepped between receiving the ping and replying.
        if not 0 <= round_trip_ms <= ROUGH_ROUND_TRIP_MS_MAX or answered_at_ms < received_at_ms:
            return
        ahead_ms = (received_at_ms + answered_at_ms - sent_mono_ms - back_mono_ms) // 2
        sample = self._rough_samples[peer] = _ClockOffsetSample(ahead_ms, round_trip_ms, back_mono_ms)
        if round_trip_ms > ROUND_TRIP_MS_MAX:
            return
        samples = self._samples.setdefault(peer, deque(maxlen=SAMPLES_MAX))
        if any(not sample.agrees(other) for other in samples):
            # The samples contradict each other, so the peer's clock has stepped and the older ones are obsolete.
            samples.clear()
        samples.append(sample)

    def forget(self, peer: int) -> None:
        """Discard the samples of a peer that has left or restarted."""
        self._samples.pop(peer, None)
        self._rough_samples.pop(peer, None)
        self._round_trips_ms.pop(peer, None)

    def round_trip_ms(self, peer: int) -> int | None:
        """Return the round-trip time of the latest usable ping to the peer, or None if there is none."""
        samples = self._samples.get(peer)
        return samples[-1].round_trip_ms if samples else None

    def sustained_round_trip_ms(self, peer: int) -> int:
        """Return the shortest of the last few round trips, including those too slow to measure a clock with, or 0 if there are none."""
        return min(self._round_trips_ms.get(peer, ()), default=0)

    def offset_ms(self, peer: int, *, wall_ms: int, mono_ms: int) -> int | None:
        """Return how far the peer's wall clock is ahead of this node's, or None if there is no recent sample."""
        best = None
        for sample in self._samples.get(peer, ()):  # oldest first, so the latest of the quickest wins
            if mono_ms - sample.at_mono_ms <= AGE_MS_MAX and (best is None or sample.round_trip_ms <= best.round_trip_ms):
                best = sample
        return None if best is None else best.ahead_ms + mono_ms - wall_ms

    def offsets_ms(self, *, wall_ms: int, mono_ms: int) -> dict[int, int]:
        """Return how far each peer's wall clock is ahead of this node's, ordered by raft id.

        Peers without a recent sample are omitted, and so are the standby nodes in `left_out`.
        """
        found = {peer: self.offset_ms(peer, wall_ms=wall_ms, mono_ms=mono_ms) for peer in sorted(self._samples.keys() - self.left_out)}
        return {peer: offset for peer, offset in found.items() if offset is not None}

    def rough_offsets_ms(self, *, wall_ms: int, mono_ms: int) -> dict[int, int]:
        """Return how far each peer's wall clock is ahead of this node's according to its latest sample, to within `OFF_MS`.

        Unlike `offsets_ms`, this includes peers behind a slow link.
        """
        return {
            peer: sample.ahead_ms + mono_ms - wall_ms
            for peer, sample in self._rough_samples.items()
            if peer not in self.left_out and mono_ms - sample.at_mono_ms <= AGE_MS_MAX
        }

    def is_confirmed(self, *, wall_ms: int, mono_ms: int) -> bool:
        """Return whether more than half of the cluster's clocks, including this node's, are known to be within `OFF_MS` of `wall_ms`."""
        offsets = self.offsets_ms(wall_ms=wall_ms, mono_ms=mono_ms).values()
        return 2 * (1 + sum(abs(offset) <= OFF_MS for offset in offsets)) > self.clock_count

    def majority_offset_ms(self, *, wall_ms: int, mono_ms: int) -> int | None:
        """Return how far the cluster's median clock is ahead of this node's, or None unless a majority of the clocks has been measured.

        The median includes this node's clock. With an even number of clocks, the middle value nearer to this node's clock is used. So more
        than half of the measured clocks always differ from this node's by at least the result.
        """
        known = sorted([0, *self.offsets_ms(wall_ms=wall_ms, mono_ms=mono_ms).values()])
        if 2 * len(known) <= self.clock_count:
            return None
        return min(known[(len(known) - 1) // 2], known[len(known) // 2], key=abs)

    def is_off(self, *, wall_ms: int, mono_ms: int) -> bool:
        """Return whether this node's clock differs by more than `OFF_MS` from a majority of the cluster.

        Such a node should stop dispatching. In a two-node cluster this is never true, because either clock could be the wrong one.
        """
        offsets = self.offsets_ms(wall_ms=wall_ms, mono_ms=mono_ms).values()
        return 2 * sum(abs(offset) > OFF_MS for offset in offsets) > self.clock_count
