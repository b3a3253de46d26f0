"""The warning about memory, and when a node returns free memory. The limit and the sizes of the processes are stand-ins."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from tests.harness.http import call
from tests.harness.memory_limits import limit_memory
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.core.settings import Settings, StoreSettings
from wheelsched.node import memory_monitor, open_node
from wheelsched.runtime.cache_sizes import fit_caches
from wheelsched.runtime.memory_limit import MIB, ROOT_VARIABLE

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@asynccontextmanager
async def monitored(monkeypatch, tmp_path, *names):
    """Run a cluster, and monitor its first node. That has 1,000 MiB, uses `used_mib`, and frees `free_mib` in each release."""

    def release():
        machine.released_at_ms.append(node.clock.wall_ms())
        machine.used_mib, machine.free_mib = machine.used_mib - machine.free_mib, 0

    machine = SimpleNamespace(used_mib=100, free_mib=0, cpu_percent=0, released_at_ms=[])
    in_memory(monkeypatch)
    monkeypatch.setenv(ROOT_VARIABLE, limit_memory(tmp_path, 1_000)[ROOT_VARIABLE])
    monkeypatch.setattr(memory_monitor, "process_bytes", lambda _: machine.used_mib * MIB)
    monkeypatch.setattr(memory_monitor.ProcessTree, "used_bytes", lambda _: machine.used_mib * MIB)
    monkeypatch.setattr(memory_monitor, "release_free_memory", release)
    async with cluster_of(*names) as cluster:
        node = machine.node = cluster.nodes[names[0]]
        machine.last_node = cluster.nodes[names[-1]]
        sample = node.vitals._sample
        monkeypatch.setattr(node.vitals, "_sample", lambda added: replace(sample(added), cpu_percent=machine.cpu_percent))
        task = asyncio.create_task(memory_monitor.MemoryMonitor(node).run())
        try:
            yield machine
        finally:
            task.cancel()


async def warnings_after(machine, seconds):
    await asyncio.sleep(seconds)
    risks = (await call(machine.last_node, "GET", "/v1/cluster"))["risks"]
    return [(risk["node"], risk["detail"].partition(" of memory")[0]) for risk in risks if risk["code"] == "memory-high"]


async def add_precise_jobs(node, period_ms, seconds):
    """Return the times at which the new jobs are due."""
    delays_s = [delay_ms / 1_000 for delay_ms in range(period_ms, 1_000 * seconds, period_ms)]
    now_ms = node.clock.wall_ms()
    await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail", "delay_s": delay_s} for delay_s in delays_s]})
    return [now_ms + 1_000 * delay_s for delay_s in delays_s]


@pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")], ids=["one node", "three nodes"])
async def test_a_node_warns_above_70_percent_until_its_limit_is_raised(monkeypatch, tmp_path, names):
    async with monitored(monkeypatch, tmp_path, *names) as machine:
        machine.used_mib = 701
        assert await warnings_after(machine, 20) == []
        assert await warnings_after(machine, 20) == [("n1", "n1 uses 701 of its 1,000 MiB")]
        assert (await call(machine.node, "POST", "/v1/jobs", {"queue": "mail"}))["job_id"]
        limit_memory(tmp_path, 1_002)
        assert await warnings_after(machine, 8) == []


async def test_free_memory_raises_no_warning_even_on_a_node_that_is_never_quiet(monkeypatch, tmp_path):
    async with monitored(monkeypatch, tmp_path, "n1") as machine:
        await add_precise_jobs(machine.node, 100, 45)
        machine.used_mib, machine.free_mib, machine.cpu_percent = 900, 600, 90
        assert await warnings_after(machine, 40) == []
        assert machine.used_mib == 300


async def test_memory_is_returned_between_precise_jobs(monkeypatch, tmp_path):
    async with monitored(monkeypatch, tmp_path, "n1") as machine:
        due_ms = await add_precise_jobs(machine.node, 290, 50)
        for _ in range(3):
            machine.used_mib, machine.free_mib = machine.used_mib + 150, 50
            await asyncio.sleep(15)
            assert machine.free_mib == 0
        assert not [at_ms for at_ms in machine.released_at_ms if any(20 < each_ms - at_ms < 230 for each_ms in due_ms)]


@pytest.mark.parametrize("obstacle", ["precise jobs", "load"])
async def test_a_node_with_room_waits_until_it_is_quiet(monkeypatch, tmp_path, obstacle):
    async with monitored(monkeypatch, tmp_path, "n1") as machine:
        machine.used_mib, machine.free_mib = 600, 400
        if obstacle == "load":
            machine.cpu_percent = 90
        else:
            await add_precise_jobs(machine.node, 100, 21)
        await asyncio.sleep(20)
        assert machine.released_at_ms == []
        machine.cpu_percent = 0
        await asyncio.sleep(6)
        assert machine.used_mib == 200


async def test_a_release_during_a_burst_is_followed_by_another(monkeypatch, tmp_path):
    async with monitored(monkeypatch, tmp_path, "n1") as machine:
        machine.used_mib = 500
        await asyncio.sleep(15)
        assert len(machine.released_at_ms) == 1
        machine.free_mib = 400
        await asyncio.sleep(12)
        assert machine.used_mib == 100


async def test_memory_that_is_freed_without_a_change_in_size_is_returned_later(monkeypatch, tmp_path):
    monkeypatch.setattr(memory_monitor, "RELEASE_RARELY_S", 20)
    async with monitored(monkeypatch, tmp_path, "n1") as machine:
        machine.free_mib = 20
        await asyncio.sleep(15)
        assert machine.released_at_ms == []
        await asyncio.sleep(10)
        assert machine.used_mib == 80


def assert_small_caches(node):
    assert (node.replicas.job_cache.free_bytes, node.replicas.settings.raft.cache_bytes) == (19 * MIB * 3 // 4, 838 * 1_024)


async def test_a_single_node_uses_the_fitted_job_cache_and_log_cache():
    settings = Settings(store=StoreSettings(kind="memory"))
    assert_small_caches(await open_node(settings, caches=fit_caches(settings, 384 * MIB)))


async def test_a_member_uses_the_fitted_job_cache_and_log_cache(monkeypatch):
    in_memory(monkeypatch)
    monkeypatch.setattr("tests.harness.socket_cluster.open_node", partial(open_node, caches=fit_caches(Settings(), 384 * MIB)))
    async with cluster_of("n1") as cluster:
        assert_small_caches(cluster.nodes["n1"])
