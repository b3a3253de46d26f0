"""A single node with a quick disk runs small fsyncs on its event loop."""

import asyncio
import threading
from contextlib import asynccontextmanager

import pytest

from tests.harness.http import call, open_api
from tests.harness.node import make_settings
from wheelsched.node.build import open_alone
from wheelsched.runtime.clock import VirtualClock
from wheelsched.store import group_commit
from wheelsched.store.rocks import RocksStore

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]  # opening a store calls fsync
LATER = {"queue": "mail", "delay_s": 9_000}


class SyncRecorder:
    """Records whether each fsync runs on the event loop."""

    def __init__(self):
        self.on_loop = []

    def on_write(self):
        pass

    def on_sync(self):
        self.on_loop.append(threading.current_thread() is threading.main_thread())


@asynccontextmanager
async def node_on_disk(path):
    settings, syncs = make_settings({"cluster": {"group_count": 1}}), SyncRecorder()
    store = RocksStore(path, settings.store, faults=syncs, disk=lambda _: (1 << 40, 0))
    node = await open_alone(settings, store=store, clock=VirtualClock(1_800_000_000_000))
    running = asyncio.create_task(node.run(settles=False))
    open_api(node)
    try:
        async with asyncio.timeout(30):
            await call(node, "POST", "/v1/jobs", LATER)
            await node.replicas.wait_idle()
            await store.sync()  # start-up may have left an fsync running
            syncs.on_loop.clear()
            yield node, syncs
    finally:
        node.stop()
        await running


@pytest.mark.parametrize(("quick_ms", "payload_bytes", "is_on_loop"), [(10**6, 100, True), (10**6, 40_000, False), (-1, 100, False)])
async def test_only_a_small_fsync_of_a_quick_disk_runs_on_the_event_loop(tmp_path, monkeypatch, quick_ms, payload_bytes, is_on_loop):
    monkeypatch.setattr(group_commit, "QUICK_MS", quick_ms)
    async with node_on_disk(tmp_path) as (node, syncs):
        await call(node, "POST", "/v1/jobs", LATER | {"payload": "x" * payload_bytes})
        assert syncs.on_loop == [is_on_loop]


@pytest.mark.parametrize(("last_ms", "payload_bytes", "is_on_loop"), [(1.5, 10_000, True), (1.5, 20_000, False), (2.5, 100, False)])
async def test_a_lone_write_waits_longer_for_the_disk(tmp_path, last_ms, payload_bytes, is_on_loop):
    async with node_on_disk(tmp_path) as (node, syncs):
        node.store._syncer.recent_ms.append(last_ms)
        await call(node, "POST", "/v1/jobs", LATER | {"payload": "x" * payload_bytes})
        assert syncs.on_loop == [is_on_loop]


async def test_commands_that_did_not_fit_into_an_entry_do_not_wait_for_a_tick(tmp_path, monkeypatch):
    monkeypatch.setattr(group_commit, "QUICK_MS", 10**6)
    async with node_on_disk(tmp_path) as (node, syncs):
        monkeypatch.setattr(node.replicas, "_commands_max", lambda _group, _inbox: 1)
        await call(node, "POST", "/v1/jobs:batch", {"jobs": [LATER] * 5})
        assert syncs.on_loop == [True] * 5
