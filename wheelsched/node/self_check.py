"""A node watches its own disk, clock and link: it hands over what it cannot lead well, and stops where it cannot write."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import structlog

from wheelsched.cluster.routing.reachability import Connectivity
from wheelsched.node.components import Components
from wheelsched.store.fail_stop import exit_now

UPKEEP_INTERVAL_S: Final = 0.25
# Heads looked up a time, about 2 ms each; a prefix comes due after some 10,000 ends.
TRIM_PREFIXES: Final = 2
# A node that can talk but not write is worse than none: whoever waits for it would wait for ever.
SYNC_STALL_MS: Final = 30_000
HEALTH_CHECK_INTERVAL_S: Final = 0.1
# What is led waits for the disk of its leader as well. One that is slow for a moment has its chance again.
SLOW_SYNC_MS: Final = 250
SLOW_COOLDOWN_MS: Final = 10_000
HAND_OVER_RETRY_S: Final = 2.0

log = structlog.get_logger()


async def watch_leader_health(node: Components) -> None:
    """A node whose clock is wrong hands over what it leads, again whenever it was elected nevertheless; and so does one whose disk
    hangs or whose link is slow: the others need it for nothing. Where all are slow, that comes once in ten seconds.

    A node that cannot reach a leader whom its peers reach hands over too, because that leader's workers cannot reach this node's groups."""
    assert node.network is not None
    guard, cooldown_until_ms = node.network.clock_guard, 0
    while True:
        if guard is not None:
            guard.check()
        now_ms, pending_ms = node.clock.mono_ms(), int(node.store.sync_pending_ms())
        is_slow = False
        if now_ms >= cooldown_until_ms and node.replicas.is_answered_late:
            is_slow = True
            log.warning("peers_slow", remedy="check this node's network and load; it is transferring its leaderships")
        elif now_ms >= cooldown_until_ms and pending_ms >= SLOW_SYNC_MS and node.dispatcher.led:
            is_slow = True
            log.warning("disk_slow", fsync_takes_ms=pending_ms, groups_handed_over=len(node.dispatcher.led))
        if is_slow:
            cooldown_until_ms = now_ms + SLOW_COOLDOWN_MS
        is_clock_off = guard is not None and guard.is_off and node.dispatcher.led
        if (is_slow or is_clock_off or node.leaders.reach.connectivity is Connectivity.BEHIND) and await node.replicas.hand_over():
            # A group takes nothing while it is being handed over, and behind a slow link that may fail again and again.
            await asyncio.sleep(HAND_OVER_RETRY_S)
        await asyncio.sleep(HEALTH_CHECK_INTERVAL_S)


async def release_workers(node: Components) -> None:
    """End the long polls of a node that is cut off, so that their workers move to another node."""
    while True:
        if node.leaders.reach.is_cut_off:
            node.access.end_polls(node.access.polls)
        await asyncio.sleep(UPKEEP_INTERVAL_S)


async def watch_disk(node: Components, stop: Callable[[], None]) -> None:
    """Disk space, and the heads of ranges that lost rows."""
    while True:
        node.store.check_disk()
        if node.store.sync_pending_ms() > SYNC_STALL_MS:
            exit_now(
                f"wheelsched: an fsync has not finished after {SYNC_STALL_MS // 1000} s; the node is stopping, and no acknowledged "
                "data was lost"
            )
        ranges = node.heads.trim(TRIM_PREFIXES)
        if ranges:
            node.store.write({}, ranges)
        if node.store.must_stop:
            log.error("disk_nearly_full", remedy="free space in the data directory, then start the node again")
            stop()
            return
        await asyncio.sleep(UPKEEP_INTERVAL_S)
