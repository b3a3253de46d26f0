"""A single node with a quick disk runs small fsyncs on its event loop, and applies the entries before they are durable."""

import asyncio
import json
import select
import socket
import threading
from contextlib import ExitStack, asynccontextmanager

import pytest

from tests.harness.http import call, open_api
from tests.harness.node import DirectNode, make_settings
from tests.sim import mutants
from wheelsched.model.keys import STATE
from wheelsched.node.build import open_alone
from wheelsched.runtime.clock import VirtualClock
from wheelsched.store import group_commit, write_buffer
from wheelsched.store.memory import MemoryStore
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


async def test_an_entry_is_applied_between_its_writeback_and_its_fsync(tmp_path, monkeypatch):
    monkeypatch.setattr(group_commit, "QUICK_MS", 10**6)
    async with node_on_disk(tmp_path) as (node, syncs):
        before, seen = node.replicas.group_state(0).applied_index, []
        node.store._writeback.start = syncs.on_sync = lambda: seen.append(node.replicas.group_state(0).applied_index - before)
        await call(node, "POST", "/v1/jobs", LATER)
        assert seen == [0, 1]


async def test_the_rows_of_a_full_buffer_are_written_after_the_fsync_and_the_reply(tmp_path, monkeypatch):
    monkeypatch.setattr(group_commit, "QUICK_MS", 10**6)
    async with node_on_disk(tmp_path) as (node, syncs):
        monkeypatch.setattr(write_buffer, "ENTRIES_MAX", 1)
        events = []
        syncs.on_write, syncs.on_sync = lambda: events.append("write"), lambda: events.append("sync")
        await call(node, "POST", "/v1/jobs", LATER)
        assert events == ["write", "sync"]
        await asyncio.sleep(0)
        assert events == ["write", "sync", "write"]


def quick_node(faults=None, **options):
    node = DirectNode(settings=make_settings({"cluster": {"group_count": 1}}), **options)
    node.store = MemoryStore(faults=faults)
    node.store.is_quick = True
    return node


async def loses_an_acknowledged_job():
    """Cut the power as soon as a caller learns of its job."""
    node = quick_node()
    await node.open()
    job = await node.create("mail", delay_s=60)
    await node.crash_and_restart()
    is_lost = await node.node.jobs.read(node.tenant, job.job_id) is None
    await node.close()
    return is_lost


async def test_a_power_cut_right_after_the_response_loses_nothing():
    assert not await loses_an_acknowledged_job()


async def test_the_same_power_cut_catches_a_node_that_responds_before_its_fsync():
    with mutants.planted(next(bug for bug in mutants.BUGS if bug.name == "single node responds before fsync")):
        assert await loses_an_acknowledged_job()


async def test_no_socket_gets_anything_between_applying_and_the_fsync():
    node = quick_node(syncs := SyncRecorder(), serve=True)
    await node.open()
    loop, sockets, seen = asyncio.get_running_loop(), [], []

    async def send(method, path, body=None):
        sockets.append(own := stack.enter_context(socket.socket()))
        own.setblocking(False)
        await loop.sock_connect(own, ("127.0.0.1", int(node.url.rpartition(":")[2])))
        data = b"" if body is None else json.dumps(body).encode()
        head = f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\nContent-Length: {len(data)}\r\n\r\n"
        await loop.sock_sendall(own, head.encode() + data)

    with ExitStack() as stack:
        cursor = (await node.client.events.list()).next_cursor
        await send("GET", f"/v1/events?cursor={cursor}&wait_s=20")
        await send("POST", "/v1/claims", {"queues": ["mail"], "wait_s": 20})
        for _ in range(200):
            await asyncio.sleep(0)
        syncs.on_sync = lambda: seen.append((len(node.store.scan(STATE, b"", b"", 10)), select.select(sockets, [], [], 0)[0]))
        await send("POST", "/v1/jobs", {"queue": "mail", "payload": "secret"})
        for own in sockets:
            assert b'"job_' in await loop.sock_recv(own, 65_536)
        assert seen[0] == (1, [])
        syncs.on_sync = lambda: None
    await node.close()
