"""The work that a worker skips for a plain attempt is still done when the application would notice."""

import asyncio
import logging

import pytest
import structlog
from structlog.testing import LogCapture

from tests.support.fake_server import FakeServer
from wheelsched.worker import App


async def run_one_job():
    with FakeServer() as server:
        app, job = App(server.url), server.add("mail")

        @app.task("mail")
        async def handle(_job):
            app.stop()

        await app.serve()
    assert app.statistics().succeeded == 1
    return job


@pytest.mark.parametrize(
    ("wrapper", "count"),
    [
        (structlog.make_filtering_bound_logger(logging.DEBUG), 1),
        (structlog.make_filtering_bound_logger(logging.INFO), 0),
        (structlog.BoundLogger, 1),
    ],
)
async def test_a_success_is_logged_if_debug_messages_are_wanted(wrapper, count):
    before, captured = structlog.get_config(), LogCapture()
    structlog.configure(wrapper_class=wrapper, processors=[captured], cache_logger_on_first_use=False)
    try:
        await run_one_job()
    finally:
        structlog.configure(**before)
    assert [entry["event"] for entry in captured.entries].count("attempt_ended") == count


async def test_an_applications_task_factory_creates_the_handlers_task():
    def create(loop, coroutine, **options):
        tasks.append(asyncio.Task(coroutine, loop=loop, **options))
        return tasks[-1]

    tasks, loop = [], asyncio.get_running_loop()
    loop.set_task_factory(create)
    try:
        job = await run_one_job()
    finally:
        loop.set_task_factory(None)
    assert f"handler {job.job_id}" in [task.get_name() for task in tasks]
