"""During a long scan, a node on RocksDB lets its event loop rest. Only then do the threads for fsyncs reliably get the GIL."""

import asyncio
import selectors
import time

import pytest

from tests.harness.node import DirectNode
from wheelsched.core.settings import StoreSettings
from wheelsched.scheduler.firing.due_row_reader import DueRowReader
from wheelsched.services.result_types import JobFilter
from wheelsched.store.rocks import RocksStore


class CountingSelector(selectors.DefaultSelector):
    rest_count = 0

    def select(self, timeout=None):
        self.rest_count += timeout != 0
        return super().select(timeout)


async def purge(node):
    for group in node.dispatcher.led:
        node.dispatcher.purger.begin(group)
    await node.dispatcher.purger._sweep(node.clock.wall_ms())


async def read_due_rows(node):
    await DueRowReader(node.store, node.clock, lambda: range(128), horizon_ms=1_000).read_once()


async def list_jobs(node):
    for _ in range(10):
        assert len((await node.jobs.page(JobFilter("default"), cursor=None, limit=100)).jobs) == 100


@pytest.mark.slow
@pytest.mark.blocking_allowed
@pytest.mark.parametrize("scan", [purge, read_due_rows, list_jobs])
def test_the_loop_rests_during_a_long_scan(tmp_path, scan):
    selector, node = CountingSelector(), DirectNode()
    node.store = store = RocksStore(tmp_path, StoreSettings())
    scan_rows = store._scan_rows

    def scan_slowly(*arguments):
        time.sleep(0.0005)
        return scan_rows(*arguments)

    async def count_rests():
        await node.open()
        try:
            await node.create_many([{"queue": f"q{number % 50}", "delay_s": 86_400} for number in range(500)])
            store._scan_rows = scan_slowly
            store.read_ahead = lambda *_: asyncio.sleep(0)  # waiting for it would count as a rest
            selector.rest_count = 0
            await scan(node.node)
            return selector.rest_count
        finally:
            await node.close()

    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector)) as runner:
        assert runner.run(count_rests()) > 0
