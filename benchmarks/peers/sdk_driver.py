"""The producer and worker of wheelsched, which use the Python SDK with its default settings. `__init__.py` describes the commands.

This imports nothing from `benchmarks`, so that the interpreter of another checkout can run it.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import random
import secrets
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from functools import partial
from statistics import median_high
from typing import Any, Final
from uuid import uuid4

import structlog
import uvloop

from wheelsched.client import AsyncClient, Client, NewJob, Queue
from wheelsched.worker import App, Job

QUEUE: Final = "noop"
IS_UNTUNED: Final = "BENCH_UNTUNED" in os.environ
# Random text brings a payload to about 500 bytes or 10 kB that cannot be compressed away.
PADDING: Final = secrets.token_urlsafe(7_479 if IS_UNTUNED else 354)
POLL_S: Final = 0.005

Result = dict[str, float]


def unfinished_in(queue: Queue) -> int:
    return sum(sum(by_priority.values()) for status, by_priority in queue.depth.items() if status != "SUCCEEDED")


async def count_unfinished(client: AsyncClient) -> int:
    return unfinished_in(await client.queues.get(QUEUE))


def do_nothing(number: int, padding: str) -> None:
    """Stand for the worker's function in a producer."""


def function_of(app: App) -> Any:
    """Return a function that gives `do_nothing` with the given options and a key of the caller's own."""
    function = app.function(name="noop", queue=QUEUE)(do_nothing)
    return lambda **options: function.options(idempotency_key=str(uuid4()), **options)


async def enqueue(url: str, jobs: int, batch: int, callers: int, due_s: int, *, auto_batch: bool = True, is_apart: bool = False) -> Result:
    options: dict[str, Any] = {"run_at": datetime.fromtimestamp(due_s, UTC)} if due_s else {}
    firsts = iter(range(0, jobs, batch))

    async def call(client: AsyncClient, keyed: Any) -> None:
        for first in firsts:
            if batch == 1 and IS_UNTUNED:
                await keyed(**options).delay_async(first, PADDING)
            elif batch == 1:
                await client.jobs.create(QUEUE, {"number": first, "padding": PADDING}, **options)
            elif IS_UNTUNED:
                await client.jobs.create_many([keyed(**options).new(number, PADDING) for number in range(first, min(first + batch, jobs))])
            else:
                numbers = range(first, min(first + batch, jobs))
                await client.jobs.create_many([NewJob(QUEUE, {"number": number, "padding": PADDING}, **options) for number in numbers])

    async with AsyncExitStack() as stack:
        producers = []
        for _ in range(callers if is_apart else 1):
            app, client = App(url), await stack.enter_async_context(AsyncClient(url, auto_batch=auto_batch and not is_apart))
            stack.enter_context(app.using(client))
            producers.append((client, function_of(app)))
        calls = [producers[index % len(producers)] for index in range(callers)]
        await asyncio.gather(*(client.request("GET", "/v1/session") for client, _ in calls))  # The peers connect beforehand too.
        start_s = time.time()
        await asyncio.gather(*(call(*producer) for producer in calls))
        return {"start_s": start_s, "end_s": time.time(), "unfinished": await count_unfinished(client)}


async def delay_async(url: str, jobs: int, _batch: int, callers: int, due_s: int) -> Result:
    function, numbers = App(url).function(name="noop", queue=QUEUE)(do_nothing), iter(range(jobs))
    options: dict[str, Any] = {"run_at": datetime.fromtimestamp(due_s, UTC)} if due_s else {}

    async def call() -> None:
        for number in numbers:
            key = str(uuid4()) if IS_UNTUNED else None
            await function.options(idempotency_key=key, **options).delay_async(number, PADDING)

    await function.task.find(job_key="none")  # The peers connect beforehand too.
    start_s = time.time()
    await asyncio.gather(*(call() for _ in range(callers)))
    end_s = time.time()
    async with AsyncClient(url) as client:
        return {"start_s": start_s, "end_s": end_s, "unfinished": await count_unfinished(client)}


def time_in_turn(send: Callable[[int], object], jobs: int, count_stored: Callable[[], int]) -> Result:
    warm_up = jobs // 10
    for number in range(warm_up):
        send(number)
    start_s = time.time()
    for number in range(jobs):
        send(number)
    return {"start_s": start_s, "end_s": time.time(), "unfinished": count_stored() - warm_up}


def in_turn(url: str, jobs: int) -> Result:
    client, keyed = Client(url), function_of(App(url))

    def send(number: int) -> object:
        return keyed().delay(number, PADDING) if IS_UNTUNED else client.jobs.create(QUEUE, {"number": number, "padding": PADDING})

    return time_in_turn(send, jobs, lambda: unfinished_in(client.queues.get(QUEUE)))


def delay(url: str, jobs: int) -> Result:
    if IS_UNTUNED:
        return in_turn(url, jobs)
    client, function = Client(url), App(url).function(name="noop", queue=QUEUE)(do_nothing)
    return time_in_turn(lambda number: function.delay(number, PADDING), jobs, lambda: unfinished_in(client.queues.get(QUEUE)))


def celery(address: str, jobs: int) -> Result:
    from celery import Celery

    if not address.isdigit():
        import wheelsched.celery  # noqa: F401

        broker = address.replace("http", "wheelsched", 1)
    elif IS_UNTUNED:
        tls = f"ssl_cert_reqs=required&ssl_ca_certs={os.environ['WHEELSCHED_CA_FILE']}"
        broker = f"rediss://:{os.environ['WHEELSCHED_TOKEN']}@127.0.0.1:{address}?{tls}"
    else:
        broker = f"redis://127.0.0.1:{address}"
    app = Celery(broker=broker)
    task = app.task(name="noop", ignore_result=True)(do_nothing)

    def count_stored() -> int:
        with app.connection_for_read() as connection:
            return int(connection.default_channel.queue_declare("celery", passive=True).message_count)

    return time_in_turn(lambda number: task.delay(number, PADDING), jobs, count_stored)


async def work(url: str, jobs: int, concurrency: int) -> Result:
    app, started = App(url, slots=concurrency), set()
    first_start_s = last_start_s = 0.0

    def note_start(number: int) -> None:
        nonlocal first_start_s, last_start_s
        first_start_s = first_start_s or time.time()
        started.add(number)
        if len(started) == jobs and not last_start_s:
            last_start_s = time.time()

    async def function(number: int, padding: str) -> None:
        note_start(number)

    async def task(job: Job) -> None:
        note_start(job.payload["number"])

    if IS_UNTUNED:
        app.function(name="noop", queue=QUEUE)(function)
    else:
        app.task(QUEUE)(task)

    async with AsyncClient(url) as client, asyncio.TaskGroup() as tasks:
        tasks.create_task(app.serve())
        print("ready", flush=True)
        while not last_start_s or await count_unfinished(client):  # noqa: ASYNC110  # only the server knows
            await asyncio.sleep(POLL_S)
        end_s = time.time()
        app.stop()
    return {"first_start_s": first_start_s, "last_start_s": last_start_s, "end_s": end_s}


async def lone(url: str, jobs: int) -> Result:
    app, starts, took_ms = App(url), asyncio.Queue[float](), []

    @app.task(QUEUE)
    async def noop(_job: Job) -> None:
        starts.put_nowait(time.perf_counter())

    async with AsyncClient(url) as client, asyncio.TaskGroup() as tasks:
        tasks.create_task(app.serve())
        for number in range(jobs):
            await asyncio.sleep(random.uniform(0.1, 0.2))
            began_s = time.perf_counter()
            await client.jobs.create(QUEUE, {"number": number, "padding": PADDING})
            took_ms.append((await starts.get() - began_s) * 1000)
        app.stop()
    return {"median_ms": median_high(took_ms)}


if __name__ == "__main__":
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING), logger_factory=structlog.PrintLoggerFactory(sys.stderr)
    )
    address, command, *numbers = sys.argv[1:]
    commands: dict[str, Callable[..., Any]] = {
        "enqueue": enqueue,
        "enqueue_unbatched": partial(enqueue, auto_batch=False),
        "enqueue_apart": partial(enqueue, is_apart=True),
        "delay_async": delay_async,
        "in_turn": in_turn,
        "delay": delay,
        "celery": celery,
        "fill": enqueue,
        "work": work,
        "lone": lone,
    }
    result = commands[command](address, *map(int, numbers))
    print(json.dumps(uvloop.run(result) if asyncio.iscoroutine(result) else result))
