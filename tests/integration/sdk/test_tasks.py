"""Tasks that create their own jobs, and schedules that stand beside their handler: an application against a real node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.harness.node import DirectNode, open_test_node
from wheelsched.client import AsyncClient, RetryPolicy
from wheelsched.core.errors import InvalidSchedule, Unavailable, WheelschedError
from wheelsched.worker import App, Job, Task

pytestmark = pytest.mark.blocking_allowed


@asynccontextmanager
async def served() -> AsyncIterator[tuple[DirectNode, AsyncClient, App]]:
    async with open_test_node(serve=True) as node, AsyncClient(node.url) as client:
        yield node, client, App(node.url, wait_s=0.1)


@asynccontextmanager
async def working(app: App) -> AsyncIterator[asyncio.Task[None]]:
    run = asyncio.create_task(app.serve())
    try:
        yield run
    finally:
        app.stop()
        await run


@pytest.mark.slow
async def test_a_task_creates_its_jobs_and_is_still_the_function_that_it_was() -> None:
    async with served() as (_, client, app):

        @app.task("mail", timeout_s=30, retry=RetryPolicy(max_attempts=3))
        async def send(job: Job) -> str:
            """Greet somebody."""
            return f"hello {job.payload}"

        assert isinstance(send, Task) and (send.__name__, send.__doc__, send.queue) == ("send", "Greet somebody.", "mail")
        first = await send.create("ada", delay_s=60, labels={"a": "b"})
        second = await asyncio.to_thread(send.create_blocking, "bob", timeout_s=5)
        (third,) = await client.jobs.create_many([send.new("eve")])
        assert not isinstance(third, WheelschedError)
        assert [job.payload for job in (first, second, third)] == ["ada", "bob", "eve"]
        assert {(job.queue, job.retry["max_attempts"]) for job in (first, second, third)} == {("mail", 3)}
        assert (first.timeout_s, second.timeout_s, dict(first.labels)) == (30, 5, {"a": "b"})
        (claimed, _) = await client.claim("mail", jobs_max=5)
        assert await send(Job(claimed, None)) == "hello bob"  # type: ignore[arg-type]


async def test_jobs_are_created_by_the_client_that_the_application_is_using() -> None:
    """A web server's, a test's. Who would wait for the loop that he holds up is told."""
    async with served() as (_, client, _):
        app = App("http://127.0.0.1:1")

        @app.task("mail")
        def send(job: Job) -> None: ...

        with app.using(client):
            assert (await send.create(1)).payload == 1
            assert (await asyncio.to_thread(send.create_blocking, 2)).payload == 2
            with pytest.raises(RuntimeError, match="await `create`"):
                send.create_blocking(3)
        assert [job.payload async for job in client.jobs.iterate(queue="mail")] == [1, 2]


@pytest.mark.slow
async def test_a_schedule_beside_its_handler_is_there_when_the_worker_starts() -> None:
    async with served() as (node, client, app):
        runs: asyncio.Queue[Any] = asyncio.Queue()

        @app.task("digest", cron="30 7 * * MON-FRI", time_zone="Europe/Berlin", window_s=60)
        async def digest(job: Job) -> None:
            runs.put_nowait(job.scheduled_for)

        async with working(app):
            while not len(await client.schedules.list()):  # noqa: ASYNC110
                await asyncio.sleep(0)
        await node.advance(s=3 * 86_400)
        async with working(app):
            assert await asyncio.wait_for(runs.get(), 10) == datetime(2026, 1, 5, 6, 30, tzinfo=UTC)
        schedule = await client.schedules.get("digest")
        assert (schedule.version, schedule.queue, schedule.window_s) == (1, "digest", 60), "the same again changes nothing"


async def test_a_schedule_that_is_refused_ends_the_worker() -> None:
    async with served() as (_, _, app):

        @app.task("digest", cron="0 25 * * *")
        async def digest(job: Job) -> None: ...

        with pytest.raises(InvalidSchedule, match="25"):
            await app.serve()


@pytest.mark.slow
async def test_a_schedule_that_cannot_be_stored_yet_holds_up_no_job(monkeypatch: pytest.MonkeyPatch) -> None:
    async with served() as (node, client, app):
        put, asked = node.node.schedules.put, asyncio.Event()
        worked, is_back = asyncio.Event(), False

        async def away(*args: Any, **options: Any) -> Any:
            asked.set()
            if not is_back:
                raise Unavailable("no leader", retry_after_s=0)
            return await put(*args, **options)

        monkeypatch.setattr(node.node.schedules, "put", away)

        @app.task("digest", every_s=3_600)
        async def digest(job: Job) -> None:
            worked.set()

        await digest.create()
        async with working(app):
            await asyncio.wait_for(asked.wait(), 10)
            await asyncio.wait_for(worked.wait(), 10)
            is_back = True
            while not len(await client.schedules.list()):  # noqa: ASYNC110
                await asyncio.sleep(0)


@pytest.mark.slow
async def test_a_schedule_that_is_never_stored_holds_up_no_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    async with served() as (node, _, app):
        asked = asyncio.Event()

        async def silent(*args: Any, **options: Any) -> Any:
            asked.set()
            await asyncio.Event().wait()

        monkeypatch.setattr(node.node.schedules, "put", silent)

        @app.task("digest", every_s=3_600)
        async def digest(job: Job) -> None: ...

        async with working(app) as run:
            await asyncio.wait_for(asked.wait(), 10)
            app.stop()
            await asyncio.wait_for(asyncio.shield(run), 5)


def test_a_task_without_a_node_says_where_it_looked() -> None:
    app = App("http://127.0.0.1:1", enqueue_timeout_s=0.1)

    @app.task("mail")
    def send(job: Job) -> None: ...

    with pytest.raises(Unavailable, match=r"127\.0\.0\.1:1"):
        send.create_blocking()
