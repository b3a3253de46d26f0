"""Deadlines hold when a node hangs, long polls leave connections for other requests, and the blocking client suits its process."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.harness.node import open_test_node
from tests.support.fake_server import FakeServer
from wheelsched.client import AsyncClient, Client, JobFailed, async_transport, jobs
from wheelsched.core.errors import OutcomeUnknown, Unavailable

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

JOB = b'{"job_id": "job_1", "queue": "mail", "status": "QUEUED", "fire_at": "2026-01-01T00:00:00Z"}'


@pytest.fixture
def frozen_url():
    """A port that accepts connections and never responds, like a node after SIGSTOP."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("hang", ["at once", "after the first response", "in the middle of a response"])
async def test_a_wait_ends_although_the_node_hangs(monkeypatch, is_async, hang):
    monkeypatch.setattr(jobs, "_WAIT_GRACE_S", 0.1)
    ended, serving = asyncio.Event(), []

    async def serve(reader, writer):
        serving.append(asyncio.current_task())
        await reader.readuntil(b"\r\n\r\n")
        if hang == "after the first response" and len(serving) == 1:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(JOB), JOB))
        elif hang == "in the middle of a response":
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n")
            while not ended.is_set():
                writer.write(b" ")
                await asyncio.sleep(0.02)
        await ended.wait()
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with AsyncClient(url, timeout_s=3600) as client:
            with Client(url, timeout_s=3600) as blocking:
                wait = client.jobs.wait if is_async else lambda *args, **options: asyncio.to_thread(blocking.jobs.wait, *args, **options)
                try:
                    with pytest.raises(TimeoutError, match=r"job_1 is still (QUEUED|unknown) after 0\.1 s"):
                        async with asyncio.timeout(30):
                            await wait("job_1", timeout_s=0.1)
                finally:
                    ended.set()
                    await asyncio.gather(*serving, return_exceptions=True)


async def test_waits_leave_the_pool_to_other_requests():
    async with open_test_node(serve=True) as node, AsyncClient(node.url, connections_max=2) as client:
        job = await client.jobs.create("mail")
        cursor = (await client.events.list(from_="now")).next_cursor
        waits = [asyncio.create_task(client.jobs.wait(job)) for _ in range(20)]
        polls = [asyncio.create_task(client.events.list(cursor=cursor, wait_s=60, types=["succeeded"])) for _ in range(2)]
        async with asyncio.timeout(15):  # less than one long poll
            for _ in range(10):
                await client.jobs.create("other")
            (claimed,) = await client.claim("mail", wait_s=5)
            await client.complete(claimed.lease_token, result=7)
            assert [done.result for done in await asyncio.gather(*waits)] == [7] * 20
        for poll in polls:
            poll.cancel()
        await asyncio.wait(polls)


async def test_a_request_that_never_got_a_connection_was_not_accepted(frozen_url, monkeypatch):
    assert async_transport._CONNECT_SHARE < 1, "the wait for a connection must end before the request's timeout"
    monkeypatch.setattr(async_transport, "_CONNECT_SHARE", 0.005)  # On a busy machine, two close timers would expire together.
    async with AsyncClient(frozen_url, connections_max=1, retries=0) as client:
        holding = asyncio.create_task(client.request("GET", "/status", timeout_s=3600))
        await asyncio.sleep(0)
        with pytest.raises(Unavailable, match="one of the client's 1 connections"):
            await client.request("POST", "/v1/jobs", {"queue": "mail"}, timeout_s=40)
        holding.cancel()
        await asyncio.wait([holding])


async def test_a_timeout_says_so(frozen_url):
    async with AsyncClient(frozen_url, timeout_s=0.4, retries=0) as client:
        with pytest.raises(OutcomeUnknown, match=r"got no response from \S+ timed out after 0\.4 s"):
            await client.status()


async def test_a_failed_job_shows_its_error_in_words():
    async with open_test_node(serve=True) as node, AsyncClient(node.url) as client:
        job = await client.jobs.create("mail")
        (claimed,) = await client.claim("mail", wait_s=5)
        await client.complete(claimed.lease_token, "fatal_failure", error={"type": "KeyError", "message": "'ada'", "traceback": "a\nb"})
        with pytest.raises(JobFailed) as failed:
            await client.jobs.wait(job)
    assert failed.value.detail == f"{job.job_id} is DEAD: KeyError: 'ada'"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_closing_a_client_in_a_forked_child_leaves_the_parents_requests_alone():
    with FakeServer() as server, Client(server.url) as client, ThreadPoolExecutor(1) as threads:
        claim = threads.submit(client.claim, "mail", wait_s=30)
        server.wait(lambda: server.polls == 1, "the claim")
        if (pid := os.fork()) == 0:
            try:
                client.close()
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        job = server.add("mail")
        assert [claimed.job_id for claimed in claim.result()] == [job.job_id]


def test_the_blocking_client_works_under_eventlet():
    code = """
import sys, eventlet
eventlet.monkey_patch()
from wheelsched.client import Client
client = Client(sys.argv[1])
print(*(client.jobs.create("mail").job_id for _ in range(3)))
"""
    with FakeServer() as server:
        done = subprocess.run([sys.executable, "-c", code, server.url], capture_output=True, text=True, check=False)
        assert done.stdout.split() == list(server.jobs) and len(server.jobs) == 3, done.stderr
