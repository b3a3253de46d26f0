"""The alarm rings without a timer of the loop, and never before its millisecond."""

import asyncio
import time

import pytest
import uvloop

from wheelsched.runtime.precise_timer import alarm


@pytest.mark.linux
def test_it_rings_when_it_was_set_to_last() -> None:
    async def ring() -> None:
        rung = asyncio.Event()
        with alarm(rung.set) as set_alarm:
            for ms in (1, 2, 5):
                set_alarm(3_600_000)
                due_ns = (time.time_ns() // 1_000_000 + ms) * 1_000_000
                set_alarm(ms)
                await asyncio.wait_for(rung.wait(), 60)
                assert time.time_ns() >= due_ns
                rung.clear()

    uvloop.run(ring())
