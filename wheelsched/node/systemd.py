"""What a node tells systemd (`Type=notify`, conf/systemd/wheelsched.service): that it listens, and that it still looks at its timers."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Final

from wheelsched.runtime.process import notify_systemd

if TYPE_CHECKING:
    from wheelsched.node import Node

# Often enough for any WatchdogSec of whole seconds.
_INTERVAL_S: Final = 0.5


class Systemd:
    def __init__(self) -> None:
        self._is_started = False

    @asynccontextmanager
    async def serving(self, node: Node) -> AsyncIterator[None]:
        """From when the node listens until it begins to stop."""
        async with asyncio.TaskGroup() as tasks:
            reporting = tasks.create_task(self._keep_reporting(node), name="systemd")
            yield
            reporting.cancel()
        self._is_started = False
        notify_systemd("STOPPING=1", "STATUS=stopping")

    async def _keep_reporting(self, node: Node) -> None:
        """On the node's loop, so that a loop that hangs falls silent, too."""
        while "NOTIFY_SOCKET" in os.environ:
            self.report(node)
            await asyncio.sleep(_INTERVAL_S)

    def report(self, node: Node) -> None:
        readiness = node.readiness()
        lines = [f"STATUS={'; '.join(readiness.reasons) or 'ready'}"]
        # Not by readiness: workers are ordered after this unit, and a node with a full disk needs them to make room.
        if not self._is_started:
            lines.append("READY=1")
        # Not by readiness: a restart mends neither a full disk nor a missing majority.
        if not node.is_stuck:
            lines.append("WATCHDOG=1")
        if notify_systemd(*lines):
            self._is_started = True

    @contextmanager
    def reloading(self) -> Iterator[None]:
        """A reload ends with READY=1, which a node that does not listen yet must not say."""
        is_notified = self._is_started and notify_systemd("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")
        yield
        if is_notified and self._is_started:
            self._is_started = notify_systemd("READY=1")
