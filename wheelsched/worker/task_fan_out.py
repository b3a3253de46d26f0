"""The fan-out block of a task, which sends its requests through the app's producer."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from wheelsched.client import FanOut, NewJob
from wheelsched.client.jobs import Jobs
from wheelsched.core.errors import WheelschedError
from wheelsched.worker.producer import Producer
from wheelsched.worker.scope import running_job


class TaskFanOut(FanOut):
    """A `FanOut` for a task's parent. If it `is_blocking`, its coroutines never suspend."""

    def __init__(self, parent: NewJob, producer: Producer, *, is_blocking: bool) -> None:
        async def send(call: Callable[[Jobs], Coroutine[Any, Any, Any]]) -> Any:
            if is_blocking:
                return producer.call_blocking("fan_out", lambda client: call(client.jobs))
            return await producer.call(lambda client: call(client.jobs))

        super().__init__(parent, send)

    async def _wait_for_room(self, error: WheelschedError, tries: int) -> None:
        if (job := running_job()) is not None:
            job.raise_if_stopped()  # Nothing else can interrupt a handler in a thread.
        await super()._wait_for_room(error, tries)
