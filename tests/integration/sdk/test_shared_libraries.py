"""One job's timeout leaves a job beside it unharmed, although both use what a real library has started for the first of them."""

from __future__ import annotations

import json
from contextlib import contextmanager

import pytest

from tests.harness.postgres import postgres_server
from tests.support.fake_server import FakeServer
from tests.unit.worker.test_hooks import worker_command
from tests.unit.worker.test_stopping import until

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

# Each application defines `use(job)`. The first job is inside it when its time runs out, and the second may finish only after that.
HEADER = """
import asyncio, os, pathlib, time
from wheelsched.worker import App

app = App()

def mark(name):
    pathlib.Path(name).touch()

async def marked(name):
    while not os.path.exists(name):
        await asyncio.sleep(0.01)
"""

AIOHTTP = """
import aiohttp

class SlowResolver(aiohttp.ThreadedResolver):
    async def resolve(self, host, port=0, family=0):
        mark("first")
        await marked("go")
        return await super().resolve("127.0.0.1", port, family)

@app.on_start
async def connect():
    global session
    session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(resolver=SlowResolver()))

app.on_stop(lambda: session.close())

async def use(job):
    if job.payload == "second":
        mark("second")
    async with session.get(ADDRESS.replace("127.0.0.1", "localhost") + "/readyz") as response:
        assert response.status == 200
"""

ASYNCPG = """
import asyncpg

SLOW = "DO $$ BEGIN RAISE NOTICE 'running'; PERFORM pg_sleep(600); END $$"
lock = asyncio.Lock()

async def copy(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()

async def forward(reader, writer):
    from_server, to_server = await asyncio.open_unix_connection(ADDRESS)
    await asyncio.gather(copy(reader, to_server), copy(from_server, writer), return_exceptions=True)

# Over TCP, asyncpg needs a task and a round trip to cancel a query. The test's server has only a Unix socket.
@app.on_start
async def connect():
    global connection, proxy
    proxy = await asyncio.start_server(forward, "127.0.0.1", 0)
    connection = await asyncpg.connect(host="127.0.0.1", port=proxy.sockets[0].getsockname()[1], user="tests", database="postgres")

async def use(job):
    if job.payload == "second":
        mark("second")
    else:
        connection.add_log_listener(lambda *_: mark("first"))
    async with lock:
        await connection.execute(SLOW if job.payload == "first" else "SELECT 1")
"""

ANYIO = """
import anyio.to_thread

async def use(job):
    assert await anyio.to_thread.run_sync(abs, -1) == 1
    mark(job.payload)
    await marked("never" if job.payload == "first" else "go")
    assert await anyio.to_thread.run_sync(abs, -1) == 1
"""

JOBLIB = """
import joblib

def use(job):
    script = "touch first" if job.payload == "first" else "touch second; until [ -e go ]; do sleep 0.01; done"
    assert joblib.Parallel(n_jobs=2)([joblib.delayed(os.system)(script)]) == [0]
    while job.payload == "first":
        job.raise_if_stopped()
        time.sleep(0.01)
"""

SENTRY = """
import sentry_sdk

sentry_sdk.init(ADDRESS.replace("//", "//key@") + "/1", auto_enabling_integrations=False)

async def use(job):
    sentry_sdk.capture_message(job.payload)
    mark(job.payload)
    await marked("never" if job.payload == "first" else "go")
"""

# The first job's deadline is moved to the moment when the test is ready, so that no timing is involved.
FOOTER = """
from wheelsched.leasing.clock import mono_ms
from wheelsched.worker.outcomes import StopReason

app.task("work")(use)

@app.task("expire")
async def expire(job):
    attempts = app._runner._attempts
    (first,) = [attempt for attempt in attempts._at_work() if attempt.claimed.payload == "first"]
    first.signs.deadline_ms = mono_ms()
    attempts._ask_to_stop(first, StopReason.TIMEOUT)
"""


@contextmanager
def address_for(source, server):
    if source is not ASYNCPG:
        yield server.url
        return
    with postgres_server() as postgres:
        yield str(postgres.directory / ".s.PGSQL.5432")


@pytest.mark.parametrize("source", [AIOHTTP, ASYNCPG, ANYIO, JOBLIB, SENTRY], ids=["aiohttp", "asyncpg", "anyio", "joblib", "sentry-sdk"])
def test_a_timeout_does_not_harm_the_job_beside_it(source, tmp_path):
    with (
        FakeServer() as server,
        address_for(source, server) as address,
        worker_command(server, tmp_path, f"{HEADER}\nADDRESS = {json.dumps(address)}\n{source}{FOOTER}") as worker,
    ):
        first = server.add("work", "first", timeout_s=600)
        until((tmp_path / "first").exists)
        second = server.add("work", "second")
        until((tmp_path / "second").exists)
        server.add("expire")
        assert server.wait_report(first)["error"]["type"] == "TimedOut"
        (tmp_path / "go").touch()
        report = server.wait_report(second)
        assert report["outcome"] == "succeeded", report
        worker.terminate()
        assert worker.wait(60) == 0
    assert "handler_abandoned" not in (tmp_path / "log").read_text()
