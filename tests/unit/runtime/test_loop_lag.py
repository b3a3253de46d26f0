"""Only lag that persists counts as overload."""

import asyncio

import pytest

from wheelsched.runtime.loop_lag import INTERVAL_S, LoopLagMonitor

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def lag():
    monitor = LoopLagMonitor()
    task = asyncio.create_task(monitor.run(), name="lag")
    await asyncio.sleep(0.01)
    yield monitor
    task.cancel()
    await asyncio.wait({task})


def block_loop(seconds):
    asyncio.get_running_loop()._now_us += seconds * 1_000_000


async def test_one_pause_is_reported_but_is_never_overload(lag):
    block_loop(3)
    for wait_s in (0, 0, 0, *[INTERVAL_S] * 10):
        assert lag.lag_ms > 2_900 and not lag.persists_above(500)
        await asyncio.sleep(wait_s)


@pytest.mark.parametrize("between_s", [0.001, 0.5])
async def test_a_second_stall_is_overload_until_the_loop_has_been_quick_for_a_second(lag, between_s):
    block_loop(1)
    await asyncio.sleep(between_s)
    block_loop(1)
    assert lag.persists_above(500), "although the monitor has not woken yet"
    await asyncio.sleep(0.2)
    assert lag.persists_above(500) and not lag.persists_above(1_500)
    await asyncio.sleep(1)
    assert not lag.persists_above(500)


async def test_a_punctual_loop_is_sampled_less_often_until_it_lags(lag):
    await asyncio.sleep(1)
    assert lag.sample_count == 12
    block_loop(1)
    await asyncio.sleep(0.01)
    before = lag.sample_count
    await asyncio.sleep(0.5)
    assert lag.sample_count - before == 10
