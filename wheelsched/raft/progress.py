"""The leader's replication progress and flow control for one peer (thesis 10.2.1).

| state | what the leader sends |
| --- | --- |
| probe | one append, then nothing until the peer responds to it or to a heartbeat |
| replicate | a stream of appends until the window is full; a heartbeat response then allows one empty append |
| snapshot | only heartbeats, until the transfer is reported or acknowledged |
"""

from __future__ import annotations

from collections import deque
from enum import StrEnum


class FollowerReplicationMode(StrEnum):
    """How the leader replicates to a peer: one append at a time (`PROBE`), a stream of appends (`REPLICATE`), or a snapshot."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


# Module constants for the hot path: looking up an enum member takes as long as three function calls.
PROBE, REPLICATE, SNAPSHOT = FollowerReplicationMode


class InflightWindow:
    """The unacknowledged appends to one peer, oldest first, as (last index, payload bytes)."""

    __slots__ = ("_inflight", "bytes", "max_bytes", "max_count")

    def __init__(self, max_count: int, max_bytes: int) -> None:
        self._inflight: deque[tuple[int, int]] = deque()
        self.bytes = 0
        self.max_count = max_count
        self.max_bytes = max_bytes  # 0: no limit

    def __len__(self) -> int:
        return len(self._inflight)

    @property
    def is_full(self) -> bool:
        """Whether the unacknowledged appends have reached the limit on their number or size, so that no more may be sent.

        The append that fills the window may exceed the size limit. Otherwise an entry larger than the limit could never be sent.
        """
        return len(self._inflight) >= self.max_count or (self.max_bytes > 0 and self.bytes >= self.max_bytes)

    def add(self, index: int, size: int) -> None:
        self._inflight.append((index, size))
        self.bytes += size

    def free_up_to(self, index: int) -> None:
        """Release every append that ends at or before `index`, since acknowledgements are cumulative."""
        inflight = self._inflight
        while inflight and inflight[0][0] <= index:
            self.bytes -= inflight.popleft()[1]

    def clear(self) -> None:
        self._inflight.clear()
        self.bytes = 0


class Progress:
    """The leader's view of one peer's log.

    `match`: the last index that the peer is known to hold.
    `next`: the first index of the next append. It is always above `match`.
    """

    __slots__ = (
        "is_waiting",
        "match",
        "next",
        "read_seq",
        "recent_active",
        "sent_commit",
        "snapshot_index",
        "state",
        "was_active",
        "window",
    )

    def __init__(self, *, match: int, next: int, window: InflightWindow, recent_active: bool = False) -> None:
        self.state = PROBE
        self.match = match
        self.next = next
        self.window = window
        self.is_waiting = False  # whether the next append must wait for a response
        self.recent_active = recent_active  # whether it has responded since the last quorum check
        self.was_active = False  # whether it had responded in the period before that check
        self.snapshot_index = 0  # the index of the snapshot being sent, in the snapshot state
        self.sent_commit = 0  # highest commit index sent; a higher one is worth an empty append
        self.read_seq = 0  # the highest read number that the peer has confirmed

    @property
    def is_paused(self) -> bool:
        return self.is_waiting or self.state is SNAPSHOT

    def probe(self) -> None:
        """Go back to sending one append at a time, starting after the snapshot if one was being sent."""
        self.next = max(self.match, self.snapshot_index if self.state is SNAPSHOT else 0) + 1
        self._enter(PROBE)

    def replicate(self) -> None:
        self.next = self.match + 1
        self._enter(REPLICATE)

    def send_snapshot(self, index: int) -> None:
        self._enter(SNAPSHOT)
        self.snapshot_index = index
        self.next = index + 1
        self.sent_commit = index

    def snapshot_failed(self) -> None:
        """Go back to probing from `match`, because the snapshot did not arrive."""
        self.snapshot_index = 0
        self.probe()

    def _enter(self, state: FollowerReplicationMode) -> None:
        self.state = state
        self.is_waiting = False
        self.snapshot_index = 0
        self.window.clear()
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def sent(self, count: int, size: int) -> None:
        """Record that an append of `count` entries and `size` payload bytes was sent, starting at `next`."""
        if self.state is REPLICATE:
            if count:
                self.next += count
                self.window.add(self.next - 1, size)
            self.is_waiting = self.window.is_full
        elif count:
            self.is_waiting = True

    def acknowledged(self, index: int) -> bool:
        """Record that the peer holds every entry up to `index`, and return whether that raised `match`."""
        if index >= self.next:
            self.next = index + 1
        if index <= self.match:
            return False
        self.match = index
        self.is_waiting = False
        return True

    def refused(self, index: int, hint: int) -> bool:
        """Lower `next` after the peer rejected the append that follows `index`. Return False if the rejection is stale.

        `hint` is the highest index at which the logs can match. `next` stays above `match`, whatever order the responses arrive in.
        """
        if self.state is SNAPSHOT:
            return False
        if self.state is REPLICATE:
            if index <= self.match:
                return False
            self.next = self.match + 1
        elif self.next - 1 != index:
            # Probes are sent one at a time, so a response for any other index is stale.
            return False
        else:
            self.next = max(min(index, hint + 1), self.match + 1)
            self.is_waiting = False
        self.sent_commit = min(self.sent_commit, self.next - 1)
        return True

    def lost(self) -> None:
        """Reset `match` to 0 and go back to probing, because the peer reported that its log is empty.

        The report may be stale, so the next probe still starts just after the old `match`. Do nothing while a snapshot is being sent.
        """
        if self.state is not SNAPSHOT:
            self.next, self.match = self.match + 1, 0
            self._enter(PROBE)

    def wants_commit(self, commit: int) -> bool:
        """Return whether sending the leader's commit index `commit` in an empty append would help the peer.

        It would if the peer has been sent entries that are now committed, and has not been told so yet.
        """
        return commit > self.sent_commit and self.sent_commit < self.next - 1
