"""A call or an option that would have no effect is rejected."""

import asyncio
import inspect
from unittest.mock import AsyncMock, patch

import pytest

from wheelsched.worker import App


def test_an_async_form_raises_outside_an_event_loop():
    function = App().function(name="send")(lambda: None)
    forms = {function.delay_async: "delay", function.task.create: "create_blocking", function.task.cancel: "cancel_blocking"}
    for form, remedy in forms.items():
        with pytest.raises(RuntimeError, match=f"no event loop is running in this thread; call {remedy} instead"):
            form()


def test_frameworks_still_see_that_the_forms_are_async():
    app, ran = App(eager=True), []
    task = app.task("mail")(lambda job: ran.append(job.payload))
    assert inspect.iscoroutinefunction(task.create) and "payload" in inspect.signature(task.create).parameters
    with patch.object(task, "create") as mock:
        assert isinstance(mock, AsyncMock)

    async def main():
        await task.create(7)

    asyncio.run(main())
    assert ran == [7]


@pytest.mark.parametrize("option", [{"max_concurrency": 1}, {"overlap": "forbid"}])
def test_a_limit_on_runs_needs_a_schedule(option):
    with pytest.raises(ValueError, match="needs cron or every_s; to limit all jobs, run: wheelsched queues set mail"):
        App().function("mail", name="send", **option)(lambda: None)
    App().function("mail", name="send", every_s=60, **option)(lambda: None)
