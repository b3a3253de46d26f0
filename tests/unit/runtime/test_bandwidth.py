"""The limit that snapshots, backups and blob uploads share."""

import asyncio

import pytest

from wheelsched.runtime.bandwidth import BandwidthLimit


@pytest.mark.virtual_time
@pytest.mark.parametrize(("catch_up_s", "after_a_pause"), [(0, [0, 0.5, 2]), (1, [0, 0, 1])])
async def test_concurrent_transfers_share_the_rate_in_order(catch_up_s, after_a_pause):
    limit, loop = BandwidthLimit(1_000, catch_up_s=catch_up_s), asyncio.get_running_loop()

    async def wait_s(byte_count):
        began_s = loop.time()
        await limit.take(byte_count)
        return loop.time() - began_s

    for expected in ([0, 0.5, 2], after_a_pause):
        assert await asyncio.gather(*map(wait_s, (500, 1_500, 100))) == pytest.approx(expected, abs=0.002)
        await asyncio.sleep(60)
