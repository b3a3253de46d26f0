"""On Windows, the executor reaches its node over loopback with a token, and is stopped through its standard input."""

import asyncio

import aiohttp
import pytest

from tests.harness.node import make_settings
from wheelsched.api import ExecutorProcessPool
from wheelsched.node.build import open_alone
from wheelsched.store.memory import MemoryStore

pytestmark = pytest.mark.slow


async def test_only_the_executor_can_use_its_port_and_it_stops_without_a_signal(monkeypatch):
    monkeypatch.setattr("wheelsched.api.executor_pool.IS_WINDOWS", True)
    monkeypatch.setattr("wheelsched.services.callbacks.supervisor.IS_WINDOWS", True)
    monkeypatch.delattr(asyncio.subprocess.Process, "terminate")
    node = await open_alone(make_settings({}), store=MemoryStore())
    node.dispatcher.callbacks.any_seen.set()
    pool = ExecutorProcessPool(node)
    async with asyncio.timeout(120), asyncio.TaskGroup() as tasks, aiohttp.ClientSession() as stranger:
        tasks.create_task(node.run())
        tasks.create_task(pool.run())
        while not any(session.request_count for session in pool._sessions):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        server, process = pool._servers[0], pool._processes[0]._process
        assert server.host == "127.0.0.1"
        for method, path in (("POST", "claims"), ("POST", "batches:take"), ("GET", "blobs/any")):
            for headers in ({}, {"Authorization": "Bearer"}, {"Authorization": "Bearer wröng"}):
                async with stranger.request(method, f"http://127.0.0.1:{server.port}/v1/{path}", headers=headers) as response:
                    assert response.status == 401
        await pool.drain()
        assert process.returncode == 0
        node.stop()
