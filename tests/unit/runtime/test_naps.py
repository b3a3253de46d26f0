"""Naps end at shared instants of the wall clock, and stay close to their requested length whatever that clock does."""

import asyncio
import time
from contextlib import closing

import pytest
import uvloop

from wheelsched.runtime.clock import VirtualClock
from wheelsched.runtime.naps import GRID_MS, PHASE_MS, nap, nap_by, nap_ms, nap_s
from wheelsched.runtime.wakeup import InterruptibleSleep

NOON_MS = 1_800_000_000_000


@pytest.mark.parametrize("delay_ms", [100, 250, 1_000, 10_000])
def test_a_nap_ends_at_a_shared_instant_near_its_deadline(delay_ms):
    for wall_ms in range(NOON_MS, NOON_MS + GRID_MS):
        length_ms = nap_ms(wall_ms, delay_ms)
        assert (wall_ms + length_ms) % GRID_MS == PHASE_MS
        assert -60 <= length_ms - delay_ms < 40


@pytest.mark.parametrize("late_ms", [-1, 0, 1, 5])
@pytest.mark.parametrize(("delay_ms", "period_ms"), [(50, 50), (100, 100), (250, 200), (1_000, 1_000)])
def test_a_task_keeps_its_period_although_it_wakes_early_or_late(delay_ms, period_ms, late_ms):
    assert nap_ms(NOON_MS + PHASE_MS + late_ms, delay_ms) == period_ms - late_ms


def test_a_short_sleep_is_not_changed():
    assert {nap_ms(wall_ms, 20) for wall_ms in range(GRID_MS)} == {20}


@pytest.mark.parametrize("step_ms", [0, -3_600_007, 86_400_033])
def test_a_step_of_the_wall_clock_only_moves_the_instants(monkeypatch, step_ms):
    async def plan():
        with monkeypatch.context() as patch:
            patch.setattr(time, "time_ns", lambda: (NOON_MS + step_ms) * 1_000_000)
            return nap_s(1)

    length_s = uvloop.run(plan())
    assert (NOON_MS + step_ms + round(length_s * 1_000)) % GRID_MS == PHASE_MS
    assert 0.94 <= length_s < 1.04


def test_a_loop_that_may_run_on_virtual_time_ignores_the_wall_clock():
    async def plan():
        return nap_s(0.25)

    assert asyncio.run(plan(), loop_factory=asyncio.SelectorEventLoop) == 0.25


def test_a_nap_by_a_virtual_clock_ends_when_that_is_advanced():
    async def sleep():
        clock = VirtualClock(NOON_MS)
        sleeper = asyncio.ensure_future(nap_by(clock, 3_600_250))
        await asyncio.sleep(0)
        assert clock.next_wake_ms() == NOON_MS + 3_600_250
        clock.advance(ms=3_600_250)
        await sleeper

    uvloop.run(sleep())


@pytest.mark.parametrize(("wait_ms", "is_shared"), [(500, False), (995, True), (1_000, True), (60_000, True)])
def test_only_a_long_interruptible_sleep_ends_at_a_shared_instant_and_never_after_its_deadline(monkeypatch, wait_ms, is_shared):
    class RecordingLoop(uvloop.Loop):
        __module__ = "uvloop"

        def call_later(self, delay, callback):
            delays_ms.append(round(delay * 1_000))
            return self.call_soon(callback)

    async def wait():
        for wall_ms in range(GRID_MS):
            with monkeypatch.context() as patch:
                patch.setattr(time, "time_ns", lambda wall_ms=wall_ms: wall_ms * 1_000_000)
                await InterruptibleSleep(VirtualClock(0)).wait_until(wait_ms)

    delays_ms = []
    with closing(RecordingLoop()) as loop:
        loop.run_until_complete(wait())
    assert max(delays_ms) == min(wait_ms, 1_000)
    assert ({(wall_ms + delay_ms) % GRID_MS for wall_ms, delay_ms in enumerate(delays_ms)} == {PHASE_MS}) is is_shared


def test_naps_that_end_together_share_a_timer_and_one_can_be_cancelled(monkeypatch):
    class RecordingLoop(uvloop.Loop):
        __module__ = "uvloop"

        def call_later(self, delay, *arguments):
            delays_s.append(delay)
            return self.call_soon(*arguments)

    async def sleep():
        with monkeypatch.context() as patch:
            patch.setattr(time, "time_ns", lambda: (NOON_MS + PHASE_MS) * 1_000_000)
            patch.setattr(time, "monotonic_ns", lambda: 0)
            cancelled, *others = nap(0.2), nap(0.2), nap(0.25), nap(1)
        cancelled.cancel()
        await asyncio.gather(*others)

    delays_s = []
    with closing(RecordingLoop()) as loop:
        loop.run_until_complete(sleep())
        assert delays_s == [0.2, 1] and not loop.wheelsched_naps
