"""Batches stay whole when a provider that takes two calls a second rejects some of them."""

import asyncio
import os
from collections import Counter
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.harness import typescript
from wheelsched.client import NewJob
from wheelsched.testing import open_test_node
from wheelsched.worker import App, Retry

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

JOB_COUNT = 300
WAIT_S = 120


@asynccontextmanager
async def python_worker(node, url, _folder):
    app = App(slots=100, lease_s=600)

    @app.batch("mail", max_size=50, max_wait_s=60)
    async def send(jobs):
        async with aiohttp.request("GET", url) as response:
            return [Retry(after_s=1)] * len(jobs) if response.status == 429 else None

    serving = asyncio.create_task(app.serve(url=node.url))
    try:
        yield
    finally:
        app.stop()
        await serving


@asynccontextmanager
async def typescript_worker(node, url, folder):
    typescript.need_node()
    typescript.run("node_modules/.bin/tsc", "--outDir", folder, cwd=typescript.SDK)
    program = Path(__file__).with_name("limited_provider.cjs")
    worker = await asyncio.create_subprocess_exec("node", program, folder, url, env={**os.environ, "WHEELSCHED_URL": node.url})
    try:
        yield
    finally:
        worker.kill()
        await worker.wait()


@pytest.mark.parametrize("worker", [python_worker, typescript_worker])
async def test_300_jobs_need_few_calls_and_none_dies(worker, tmp_path):
    calls = [0]  # in each second of the node's clock

    async def provider(_request):
        calls[-1] += 1
        return web.Response(status=429 if calls[-1] > 2 else 200)

    async with open_test_node(serve=True) as node, RawTestServer(provider) as server:
        await node.client.jobs.create_many([NewJob("mail", number) for number in range(JOB_COUNT)])
        async with worker(node, str(server.make_url("/")), tmp_path), asyncio.timeout(WAIT_S):
            while True:
                statuses = Counter(job.status for job in (await node.client.jobs.list(queue="mail", limit=JOB_COUNT)).items)
                if statuses["SUCCEEDED"] + statuses["DEAD"] == JOB_COUNT:
                    break
                if statuses["SUCCEEDED"] + statuses["DEAD"] + statuses["RETRYING"] == JOB_COUNT:
                    calls.append(0)
                    await node.advance(s=1)
                await asyncio.sleep(0.1)
    assert statuses == {"SUCCEEDED": JOB_COUNT}
    assert sum(calls) <= 20, calls
