"""The pacer bounds background work, gives it a minimum share, and lets tenants take turns."""

import asyncio
from contextlib import nullcontext

import pytest

from tests.harness.virtual_loop import VirtualLoop
from wheelsched.runtime.pacer import WRITE_PATIENCE_S, WRITES_MAX, Share, pace, paced, paced_writes, pacing


class WorkingLoop(VirtualLoop):
    """Records how many microseconds of work were done between one idle moment and the next."""

    def __init__(self):
        super().__init__()
        self.busy_us = [0]

    def work(self, us):
        self._now_us += us
        self.busy_us[-1] += us

    def jump(self, timeout):
        if timeout:
            self.busy_us.append(0)
        super().jump(timeout)


async def scan(items, item_us, lock=None, tenant=""):
    for _ in range(items):
        async with lock or nullcontext():
            await pace(tenant)
        asyncio.get_running_loop().work(item_us)


def run(*scans, pauses=True, share=Share.NORMAL):
    async def main():
        loop = asyncio.get_running_loop()
        with pacing(lambda: share, loop.time) if pauses else nullcontext():
            await asyncio.gather(*scans)
        return loop

    with asyncio.Runner(loop_factory=WorkingLoop) as runner:
        return runner.run(main())


@pytest.mark.quick
@pytest.mark.parametrize("take_turns", [False, True])
@pytest.mark.parametrize("slices_us", [[50], [5_000], [50, 700], [2_000, 2_000], [100, 1_500, 300], [400] * 20])
def test_the_loop_rests_however_many_scans_run(slices_us, take_turns):
    lock = asyncio.Lock() if take_turns else None
    loop = run(*(scan(500, us, lock) for us in slices_us))
    assert max(loop.busy_us) <= 4_000 + max(slices_us)
    assert loop.time_us() <= 2 * sum(loop.busy_us)


def test_short_scans_do_not_pause_even_after_a_long_one_was_cancelled():
    async def requests():
        loop = asyncio.get_running_loop()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(scan(500, 100), 0.0031)
        for _ in range(10):
            await asyncio.sleep(0.01)
            before = loop.time_us()
            await scan(10, 100)
            assert loop.time_us() - before == 1_000

    run(requests())


def test_scans_pause_only_on_a_loop_that_asked_for_it():
    assert run(scan(500, 100)).time_us() > 50_000
    assert run(scan(500, 100), pauses=False).time_us() == 50_000


@pytest.mark.parametrize(("share", "part"), [(Share.NORMAL, 2 / 3), (Share.BESIDE_PRECISE_JOB, 0.25), (Share.BESIDE_BURST, 0.05)])
def test_work_gets_its_share_and_no_more(share, part):
    async def iterate():
        async for _ in paced(range(1_000)):
            asyncio.get_running_loop().work(100)

    loop = run(iterate(), scan(100, 700), share=share)
    assert sum(loop.busy_us) / loop.time_us() == pytest.approx(part, rel=0.1)


def test_work_continues_on_a_loop_that_is_never_idle():
    async def main():
        task = asyncio.create_task(scan(1_000, 100))
        while not task.done():
            asyncio.get_running_loop().work(10_000)
            await asyncio.sleep(0)

    assert run(main()).time_us() < 10 * 100_000


@pytest.mark.slow
def test_a_tenant_with_many_scans_gets_no_more_turns_than_one_with_a_single_scan():
    async def small():
        await scan(200, 100, tenant="small")
        assert sum(asyncio.get_running_loop().busy_us) <= 2.5 * 20_000

    run(*(scan(200, 100, tenant="big") for _ in range(50)), small())


def test_cancelled_scans_do_not_strand_the_others():
    async def main():
        tasks = [asyncio.create_task(scan(100, 500)) for _ in range(60)]
        for task in tasks[:-1]:
            await asyncio.sleep(0.001)
            task.cancel()
        async with asyncio.timeout(5):
            await tasks[-1]

    assert run(main()).time_us() < 1_000_000


def test_writes_are_bounded_and_tenants_take_turns():
    order, in_flight = [], []

    async def write(tenant):
        for _ in range(3):
            async with paced_writes(tenant):
                order.append(tenant)
                in_flight.append(tenant)
                assert len(in_flight) <= WRITES_MAX
                await asyncio.sleep(0.01)
                in_flight.pop()

    run(*(write("big") for _ in range(20)), write("small"))
    assert len(order) == 63
    assert order[:12].count("small") == 3


def test_writes_that_hang_do_not_stop_the_others():
    async def write(takes_s):
        async with paced_writes():
            assert asyncio.get_running_loop().time() <= WRITE_PATIENCE_S + 0.01
            await asyncio.sleep(takes_s)

    run(*(write(60) for _ in range(WRITES_MAX)), write(0))
