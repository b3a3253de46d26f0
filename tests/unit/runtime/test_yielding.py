"""Long scans leave the event loop idle every few milliseconds, and short ones never wait."""

import asyncio
from contextlib import nullcontext

import pytest

from tests.harness.virtual_loop import VirtualLoop
from wheelsched.runtime.yielding import between_slices, pause_long_scans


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


async def scan(slices, slice_us, lock=None):
    for _ in range(slices):
        asyncio.get_running_loop().work(slice_us)
        async with lock or nullcontext():
            await between_slices()


def run(*scans, pauses=True):
    async def main():
        if pauses:
            pause_long_scans()
        await asyncio.gather(*scans)
        return asyncio.get_running_loop()

    with asyncio.Runner(loop_factory=WorkingLoop) as runner:
        return runner.run(main())


@pytest.mark.parametrize("take_turns", [False, True])
@pytest.mark.parametrize("slices_us", [[50], [5_000], [50, 700], [2_000, 2_000], [100, 1_500, 300], [400] * 20])
def test_the_loop_rests_however_many_scans_run(slices_us, take_turns):
    lock = asyncio.Lock() if take_turns else None
    loop = run(*(scan(500, us, lock) for us in slices_us))
    assert max(loop.busy_us) <= 2_000 + 3 * sum(slices_us)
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
