"""An app's async calls run on the caller's event loop, whether or not the app has been given a client."""

import asyncio
import gc
import os
import socket
import threading
import warnings
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import uvloop

from tests.support.fake_server import FakeServer, Fault
from wheelsched.client import AsyncClient, async_transport, transport
from wheelsched.client.async_transport import PooledTransport
from wheelsched.worker import App
from wheelsched.worker.payloads import producer

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

DOWN = Fault(503, code="unavailable")


@pytest.fixture
def server():
    with FakeServer() as server:
        yield server


@pytest.fixture
def sockets(monkeypatch):
    """Return a list of the sockets that async clients connect."""
    connected, connect = [], async_transport.start_connection

    async def record(*args, **options):
        connected.append(await connect(*args, **options))
        return connected[-1]

    monkeypatch.setattr(async_transport, "start_connection", record)
    return connected


@pytest.fixture
def pauses(monkeypatch):
    """Make an async client's pause last until it is cancelled. Each puts an event in the returned list, and sets it when it ends."""
    begun = []

    async def pause(_self, _wait_s):
        begun.append(ended := threading.Event())
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    monkeypatch.setattr(PooledTransport, "pause", pause)
    return begun


def function_of(app):
    return app.function("mail", name="send")(lambda street=None: None)


async def until(holds):
    async with asyncio.timeout(20):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0.002)


async def enqueue(function, count=1):
    return [await function.delay_async() for _ in range(count)]


async def test_calls_that_wait_for_a_node_leave_the_loops_threads_free_and_end_when_cancelled(server, pauses):
    server.always("/v1/jobs", DOWN)
    server.always("/v1/jobs:batch", DOWN)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    send = function_of(App(server.url))
    calls = [asyncio.create_task(send.delay_async()) for _ in range(8)]
    await until(lambda: len(pauses) == 8)
    assert await asyncio.to_thread(lambda: "free") == "free"
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)
    assert all(ended.is_set() for ended in pauses)
    assert [path for _, path, _ in server.requests] == ["/v1/jobs:batch"]


async def test_a_cancelled_call_is_left_out_of_a_batch_that_waits_for_its_connection(server, monkeypatch):
    connect, is_connecting, may_connect = async_transport.start_connection, asyncio.Event(), asyncio.Event()

    async def connect_late(*args, **options):
        is_connecting.set()
        await may_connect.wait()
        return await connect(*args, **options)

    monkeypatch.setattr(async_transport, "start_connection", connect_late)
    async with AsyncClient(server.url) as client:
        old, *others = [asyncio.create_task(client.jobs.create(queue)) for queue in ("old", "a", "b")]
        await is_connecting.wait()
        old.cancel()
        may_connect.set()
        await asyncio.gather(*others)
    assert sorted(job.queue for job in server.jobs.values()) == ["a", "b"]


async def test_requests_share_one_lookup_of_a_name(server, monkeypatch):
    loop, lookups, may_end = asyncio.get_running_loop(), [], asyncio.Event()

    async def look_up(host, port, **kind):
        lookups.append(host)
        await may_end.wait()
        return socket.getaddrinfo("127.0.0.1", port, **kind)

    monkeypatch.setattr(loop, "getaddrinfo", look_up)
    async with AsyncClient(server.url.replace("127.0.0.1", "localhost"), auto_batch=False) as client:
        first, *others = [asyncio.create_task(client.jobs.create("mail")) for _ in range(4)]
        await until(lambda: lookups)
        first.cancel()
        may_end.set()
        await asyncio.gather(*others)
    assert (lookups, len(server.jobs)) == (["localhost"], 3)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_loop_keeps_one_connection_until_it_shuts_down_even_if_the_app_is_dropped(server, sockets, run):
    async def main():
        await enqueue(function_of(App(server.url)), 3)
        gc.collect()
        assert sockets[0].fileno() >= 0

    run(main())
    assert [each.fileno() for each in sockets] == [-1]


def test_a_generator_can_enqueue_while_its_loop_shuts_down(server, sockets):
    send, kept = function_of(App(server.url)), []

    async def generate():
        try:
            yield
        finally:
            await enqueue(send, 2)

    async def main():
        await send.delay_async()
        kept.append(generator := generate())
        await anext(generator)

    asyncio.run(main())
    assert len(server.jobs) == 3 and {each.fileno() for each in sockets} == {-1}


def test_a_new_loop_does_not_return_to_a_node_that_is_down(server, monkeypatch):
    monkeypatch.setattr(transport, "first_index", lambda _count: 0)
    with FakeServer() as down:
        down.always("/v1/jobs", DOWN)
        send = function_of(App([down.url, server.url]))
        for _ in range(3):
            asyncio.run(enqueue(send))
    assert (len(down.requests), len(server.jobs)) == (1, 3)


def test_loops_that_are_never_shut_down_are_freed_without_noise(server, caplog):
    send, loops = function_of(App([server.url, server.url + "/"])), weakref.WeakSet()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(3):
            loops.add(loop := asyncio.new_event_loop())
            loop.run_until_complete(enqueue(send))
        del loop
        asyncio.run(enqueue(send))
        gc.collect()
    assert (len(loops), len(server.jobs), caplog.text) == (0, 4, "")
    assert {warning.category for warning in caught} == {ResourceWarning}


def test_a_forked_process_does_not_use_its_parents_connection(server, sockets, monkeypatch):
    send = function_of(App(server.url))

    async def main():
        await send.delay_async()
        monkeypatch.setattr(producer, "os", SimpleNamespace(getpid=lambda: os.getpid() + 1))
        await send.delay_async()

    asyncio.run(main())
    assert len(sockets) == 2


async def test_a_cancelled_call_also_ends_on_the_loop_of_a_given_client(server, pauses):
    server.always("/v1/jobs", DOWN)
    send = function_of(app := App())

    async def give_up():
        call = asyncio.create_task(send.delay_async())
        await until(lambda: pauses)
        call.cancel()
        await until(pauses[0].is_set)

    async with AsyncClient(server.url) as client:
        with app.using(client):
            await asyncio.to_thread(asyncio.run, give_up())
    assert len(server.requests) == 1
