"""Decides whether this node's copy of the meta group is recent enough to act on.

The evidence is a *mark*: an index that the meta group's leader had applied at some moment. Every node answers gossip with the newest mark
that it knows, so marks also reach a node whose link to the leader is broken, or that is not in the group at all. A mark is dated from when
it was requested. A message that waited while this node was frozen therefore cannot pass for a recent one.

The gate is open in two cases:

- This node has applied a mark that is at most `LAG_MS_MAX` old. A steady stream of changes thus leaves a healthy node's gate open.
- This node has been listening, and no new mark has come. Either the meta group has no leader, or this node is cut off from everyone who can
  reach it. It cannot tell which, and the first must not stop the data groups.

While the gate is closed, requests wait (`api/app.py`) and no job starts. A node that then fails to catch up is *stale*: it responds with
503, is not ready, and hands over its groups (`node/health_checks.py`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec
import structlog

from wheelsched.cluster.replication import MultiRaft
from wheelsched.core.clock import Clock
from wheelsched.core.errors import Unavailable
from wheelsched.model.keys import META_GROUP

LAG_MS_MAX: Final = 5_000
# This is shorter than `LAG_MS_MAX`, so that the gate stays open throughout the loss of the leader.
LEADERLESS_AFTER_MS: Final = 4_000
# How long a node that has started, or has been frozen, listens for its first mark. It must reconnect first.
LISTEN_MS: Final = 5_000
# How long a node may take to apply a mark that it needs. A follower normally learns the commit index with the next heartbeat.
CATCH_UP_MS: Final = 2_000
# A longer gap between two reviews means that the process was stalled, so the rest of it does not count as listening.
REVIEW_GAP_MS_MAX: Final = 1_000
POLL_S: Final = 0.02
# Why a stale node is not ready. The planner looks for these words in the nodes' reports.
STALE: Final = "this node lacks the cluster's latest settings and tokens"

log = structlog.get_logger()


class MetaMark(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """States that the meta group's log up to `index` has every change that was acknowledged more than `age_ms` ago."""

    index: int
    age_ms: int = 0


class MetaGate:
    """Keeps a cluster member from acting on outdated tokens and settings. It starts closed, and calls `on_change(is_open)` thereafter.

    Call `review` several times a second.
    """

    def __init__(self, replicas: MultiRaft, clock: Clock, on_change: Callable[[bool], None]) -> None:
        self._replicas = replicas
        self._clock = clock
        self._on_change = on_change
        self._newest: tuple[int, int] | None = None  # (monotonic time, index)
        self._relays_newest = True
        self._unapplied: deque[tuple[int, int]] = deque()  # recent marks, oldest first
        self._started_ms = self._reviewed_ms = self._current_until_ms = self._open_until_ms = clock.mono_ms()
        self._listen_left_ms = LISTEN_MS
        self._behind_since_ms: int | None = None
        self._was_open = self._has_opened = False
        self.is_stale = False

    def is_open(self) -> bool:
        """Return whether this node may act on its tokens and settings right now."""
        return self._clock.mono_ms() < self._open_until_ms or self.review()

    async def wait_open(self) -> None:
        """Wait until the gate is open. Raise `Unavailable` if this node turns out to be stale."""
        until_ms = self._clock.mono_ms() + LISTEN_MS + CATCH_UP_MS
        while not self.is_open():
            if self.is_stale or self._clock.mono_ms() >= until_ms:
                raise Unavailable(f"{STALE}; try another node, or retry shortly", retry_after_s=1)
            await asyncio.sleep(POLL_S)

    def reason(self) -> str:
        """Return why callers should use another node, or an empty string. A gate that closes only briefly is no reason."""
        if self.is_open():
            return ""
        if self.is_stale:
            return STALE
        return "" if self._has_opened else "this node is still checking that it has the latest settings and tokens"

    def newest_mark(self) -> MetaMark | None:
        """Return the newest mark that this node knows, whether or not it has applied it."""
        if self._replicas.leads(META_GROUP):
            return MetaMark(self._replicas.applied_index(META_GROUP))
        if self._newest is None:
            return None
        at_ms, index = self._newest
        return MetaMark(index, self._clock.mono_ms() - at_ms)

    def mark_for_peers(self) -> MetaMark | None:
        return self.newest_mark() if self._relays_newest or self._replicas.leads(META_GROUP) else None

    def on_mark(self, mark: MetaMark, asked_at_ms: int, *, relay: bool = True) -> None:
        """Record another node's response to a request that was sent at `asked_at_ms`. With `relay`, pass it on to the peers."""
        at_ms = asked_at_ms - mark.age_ms
        # A mark from before the start would hide a change that was made while this node was down.
        if at_ms >= self._started_ms and (self._newest is None or at_ms > self._newest[0]):
            now_ms = self._count_listening()
            self._add(at_ms, mark.index, now_ms)
            self._relays_newest = relay
            self.review()

    def _add(self, at_ms: int, index: int, now_ms: int) -> None:
        self._newest = at_ms, index
        self._unapplied.append(self._newest)
        self._listen_left_ms = max(self._listen_left_ms, at_ms + LEADERLESS_AFTER_MS - now_ms)

    def _count_listening(self) -> int:
        """Count the time since the last call towards the wait for a new mark, and return the current time."""
        now_ms = self._clock.mono_ms()
        gap_ms, self._reviewed_ms = now_ms - self._reviewed_ms, now_ms
        if gap_ms >= LAG_MS_MAX:
            self._listen_left_ms = LISTEN_MS
        else:
            self._listen_left_ms -= min(gap_ms, REVIEW_GAP_MS_MAX)
        return now_ms

    def review(self) -> bool:
        """Open or close the gate according to the marks so far, and return whether it is open."""
        now_ms, applied = self._count_listening(), self._replicas.applied_index(META_GROUP)
        if self._replicas.leads(META_GROUP):
            self._add(now_ms, applied, now_ms)
        # A forced promotion can lower the index, so a newer mark may be applied although an older one is not.
        for at_ms, index in self._unapplied:
            if index <= applied:
                self._current_until_ms = max(self._current_until_ms, at_ms + LAG_MS_MAX)
        while self._unapplied and self._unapplied[0][0] + LAG_MS_MAX <= max(now_ms, self._current_until_ms):
            self._unapplied.popleft()

        is_leaderless = self._listen_left_ms <= 0
        self._open_until_ms = now_ms + LAG_MS_MAX if is_leaderless else self._current_until_ms
        is_open = now_ms < self._open_until_ms
        self._update_staleness(is_open, now_ms)
        if is_open != self._was_open:
            if is_leaderless:
                log.warning("settings_may_be_old", reason="the meta group's leader is unreachable")
            self._was_open, self._has_opened = is_open, True
            self._on_change(is_open)
        return is_open

    def _update_staleness(self, is_open: bool, now_ms: int) -> None:
        if is_open:
            self._behind_since_ms = None
        elif self._unapplied and self._behind_since_ms is None:
            self._behind_since_ms = now_ms
        was_stale = self.is_stale
        self.is_stale = self._behind_since_ms is not None and now_ms - self._behind_since_ms >= CATCH_UP_MS
        if self.is_stale and not was_stale:
            log.warning("node_stale", remedy="if this lasts, check this node's disk and its link to the meta group's leader")
        elif was_stale and not self.is_stale:
            log.info("node_no_longer_stale")
