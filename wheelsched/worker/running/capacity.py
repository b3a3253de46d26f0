"""Applies a worker's `Throttle` to its lanes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import structlog

from wheelsched.leasing.clock import mono_ms
from wheelsched.worker.running.lanes import Lane
from wheelsched.worker.running.throttle import Throttle

log = structlog.get_logger("wheelsched.worker")


class Capacity:
    """Resizes the lanes. Only the last, shared one follows the number of slots, and in a pause every lane has none.

    Attributes:
        slots: The worker's slots, which a pause does not change.
        shrunk: Done when a lane next loses slots. An open poll would then bring more jobs than there is room for.
    """

    def __init__(self, throttle: Throttle, lanes: Sequence[Lane], on_changed: Callable[[], object]) -> None:
        self._throttle = throttle
        self._lanes = lanes
        self._on_changed = on_changed
        self._reserved = [lane.slots for lane in lanes[:-1]]
        self._is_paused = False
        self._shrunk_at_ms: int | None = None
        self.slots = sum(lane.slots for lane in lanes)
        self.shrunk: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def has_shrunk(self, since_ms: int) -> bool:
        return self._shrunk_at_ms is not None and self._shrunk_at_ms >= since_ms

    def update(self) -> None:
        """Bring the lanes up to date. Call this on the worker's loop."""
        slots, is_paused = self._throttle.slots, self._throttle.is_paused
        if (slots, is_paused) == (self.slots, self._is_paused):
            return
        if slots < self.slots or is_paused:
            self._shrunk_at_ms = mono_ms()
            self.shrunk.set_result(None)
            self.shrunk = asyncio.get_running_loop().create_future()
        self.slots, self._is_paused = slots, is_paused
        for lane, share in zip(self._lanes, (*self._reserved, slots - sum(self._reserved)), strict=True):
            lane.slots = 0 if is_paused else max(0, share)
            lane.freed.set()
        log.info("worker_throttled", slots=slots, paused=is_paused)
        self._on_changed()
