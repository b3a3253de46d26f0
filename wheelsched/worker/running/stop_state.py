"""Whether and why a worker is stopping, and the waits that end when it does."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any, Final, TypeVar

import structlog

from wheelsched.core.errors import WheelschedError
from wheelsched.worker.running.lanes import Lane

log = structlog.get_logger("wheelsched.worker")

T = TypeVar("T")

# How long a stopping worker waits for the response to a request that the server should answer at once.
RESPONSE_WAIT_S: Final = 1.0


class StopState:
    """Shared by the parts of a running worker. Any of them can stop it.

    Attributes:
        stopping: Done once the worker must claim no more jobs.
        shutdown: Done once the grace period has begun as well. A restart has none.
        restart_reason: Why the worker has stopped of its own accord, if it has.
        rejection: The server's error that has ended the worker, if one has.
    """

    def __init__(self, lanes: Sequence[Lane], grace_s: float) -> None:
        loop = asyncio.get_running_loop()
        self._lanes = lanes
        self._grace_s = grace_s
        self.stopping: asyncio.Future[None] = loop.create_future()
        self.shutdown: asyncio.Future[None] = loop.create_future()
        self.restart_reason: str | None = None
        self.rejection: WheelschedError | None = None

    def begin_shutdown(self) -> None:
        if not self.shutdown.done():
            log.info("worker_stopping", running=self._running(), grace_s=self._grace_s)
            self.restart_reason = None
            self.shutdown.set_result(None)
        self._end_claims()

    def begin_restart(self, reason: str) -> None:
        if not self.stopping.done():
            log.warning("worker_restarting", why=reason, running=self._running())
            self.restart_reason = reason
            self._end_claims()

    def fail(self, error: WheelschedError) -> None:
        """Shut down because the server has rejected something that the worker cannot do without."""
        self.rejection = error
        self.begin_shutdown()

    async def pause(self, wait_s: float) -> None:
        """Sleep for `wait_s`, or until the worker stops."""
        await asyncio.wait((self.stopping,), timeout=wait_s)

    async def unless_stopped(
        self, call: Coroutine[Any, Any, T], *, lingers: bool = False, unless: Sequence[asyncio.Future[None]] = ()
    ) -> T | None:
        """Return the result of `call`, or None if the worker stopped first or one of `unless` was done.

        With `lingers`, the call gets a moment to finish even then.
        """
        calling = asyncio.ensure_future(call)
        try:
            ends: tuple[asyncio.Future[Any], ...] = (calling, self.stopping, *unless)
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if not calling.done() and (lingers or self.restart_reason is not None):
                await asyncio.wait((calling,), timeout=RESPONSE_WAIT_S)
        finally:
            if not calling.done():
                calling.cancel()
                await asyncio.wait((calling,))
        return None if calling.cancelled() else calling.result()

    def _end_claims(self) -> None:
        if not self.stopping.done():
            self.stopping.set_result(None)
            for lane in self._lanes:
                lane.freed.set()  # wakes whoever waits for a slot

    def _running(self) -> int:
        return sum(lane.running for lane in self._lanes)
