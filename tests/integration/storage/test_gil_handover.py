"""Fsyncs and read-aheads finish while another task keeps the event loop busy."""

import asyncio
import selectors
import sys
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.harness.virtual_loop import VirtualLoop
from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.store import gil_handover
from wheelsched.store.rocks import RocksStore

OPERATIONS = {"sync": lambda store: store.sync(), "read_ahead": lambda store: store.read_ahead(keys.JOBS, [b"key"])}


class GreedySelector(selectors.DefaultSelector):
    """Keeps the GIL while the loop has work. A real selector releases it, but usually takes it back before another thread wakes up."""

    def select(self, timeout=None):
        return [] if timeout == 0 else super().select(timeout)


@pytest.fixture
def no_forced_switches():
    before = sys.getswitchinterval()
    sys.setswitchinterval(60)
    yield
    sys.setswitchinterval(before)


@pytest.mark.usefixtures("no_forced_switches")
@pytest.mark.parametrize("operation", OPERATIONS)
def test_the_stores_threads_finish_while_the_loop_is_never_idle(tmp_path, operation):
    async def keep_busy(store):
        for _ in range(3):  # the first round may succeed by chance, because starting a thread releases the GIL
            waiting, give_up = asyncio.create_task(OPERATIONS[operation](store)), time.monotonic() + 30
            while not waiting.done():
                assert time.monotonic() < give_up, "the thread never got the GIL"
                await asyncio.sleep(0)
            await waiting

    runner = asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(GreedySelector()))
    with closing(RocksStore(tmp_path, StoreSettings())) as store, runner:
        runner.run(keep_busy(store))


@pytest.fixture
def pauses_during(monkeypatch):
    """Run one wait after another in virtual time, and return for each whether the loop paused during it."""
    handover, pauses = gil_handover.GilHandover(), []

    async def is_paused(wait_s):
        pauses.clear()
        with handover:
            await asyncio.sleep(wait_s)
        return bool(pauses)

    def run(waits_s, *, cpu_share):
        fake_time = SimpleNamespace(thread_time=lambda: cpu_share * asyncio.get_running_loop().time(), sleep=pauses.append)
        monkeypatch.setattr(gil_handover, "time", fake_time)
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            return [runner.run(is_paused(wait_s)) for wait_s in waits_s]

    return run


def test_neither_a_slow_disk_nor_a_busy_loop_alone_causes_pauses(pauses_during):
    assert not any(pauses_during([0.1] * 10, cpu_share=0.05))
    assert not any(pauses_during([0.005] * 100, cpu_share=1))


def test_pauses_continue_for_a_while_after_a_stall(pauses_during):
    for _ in range(2):  # a store can outlive its loop
        paused = pauses_during([0.03] + [0.005] * 100, cpu_share=1)
        assert all(paused[:20]) and not any(paused[50:])
