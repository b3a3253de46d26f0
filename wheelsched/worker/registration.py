"""Turns the arguments of `@app.task` and a handler into a `Task`, rejecting whatever could not work."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from wheelsched.client import NewSchedule
from wheelsched.client.durations import Seconds
from wheelsched.client.jobs import WorkOptions, work_of
from wheelsched.core.limits import NAME_PATTERN
from wheelsched.worker.producer import Producer
from wheelsched.worker.signature import HandlerTypes, check_callable
from wheelsched.worker.task import NAME_LABEL, Kind, Task, title_of
from wheelsched.worker.task_options import checked_soft_timeout, checked_task_options

_NAME_RULE: Final = "use 1 to 128 of A-Z a-z 0-9 . _ -, starting with a letter or digit"


class Registration:
    """The checked arguments of one `@app.task`."""

    def __init__(
        self,
        queue: str,
        options: Mapping[str, Any],
        *,
        name: str | None,
        reserved_slots: int,
        ignore_result: bool,
        max_concurrency_per_key: int | None = None,
        soft_timeout_s: Seconds | None = None,
    ) -> None:
        if not isinstance(queue, str):
            raise TypeError(f'app.task needs the name of a queue, as in @app.task("{getattr(queue, "__name__", "mail")}")')
        if not re.fullmatch(NAME_PATTERN, queue):
            # The server would reject the claim, and with it those of the other queues.
            raise ValueError(f"queue {queue!r} is not a valid name; {_NAME_RULE}")
        if name is not None and not (isinstance(name, str) and re.fullmatch(NAME_PATTERN, name)):
            raise ValueError(f"task {queue!r}: name {name!r} is not valid; {_NAME_RULE}")
        self.title = title = title_of(queue, name)
        if reserved_slots < 0:
            raise ValueError(f"task {title!r}: reserved_slots must be at least 0, not {reserved_slots}")
        if max_concurrency_per_key is not None and (type(max_concurrency_per_key) is not int or max_concurrency_per_key < 1):
            raise ValueError(f"task {title!r}: max_concurrency_per_key must be an integer of at least 1, not {max_concurrency_per_key!r}")
        options = checked_task_options(title, options)
        if name is not None:
            options["labels"] = {**(options.get("labels") or {}), NAME_LABEL: name}
        job_options = {option: value for option, value in options.items() if option in WorkOptions.__annotations__}
        # The queue's default policy cannot depend on a label, so a named handler's policy applies only to its own jobs.
        retry = work_of({"retry": options.get("retry")}).get("retry") if name is None else None
        queue_settings = {"retry": retry, "max_concurrency_per_key": max_concurrency_per_key}
        self._queue = queue
        self._fields: dict[str, Any] = {
            "name": name,
            "timeout_s": options.get("timeout_s"),
            "soft_timeout_s": checked_soft_timeout(title, soft_timeout_s, options.get("timeout_s")),
            "reserved_slots": reserved_slots,
            "ignore_result": ignore_result,
            "options": job_options,
            "queue_settings": {setting: value for setting, value in queue_settings.items() if value},
            "schedule": NewSchedule(title, queue, **options) if options.keys() - job_options.keys() else None,
        }

    def task_for(self, handler: Any, kind_of: Callable[[Any], Kind], producer: Producer, local_names: Mapping[str, Any]) -> Task[Any]:
        """Return the task. `local_names` are the variables that the handler's annotations may refer to."""
        function = handler.handler if isinstance(handler, Task) else handler
        check_callable(self.title, function)
        types = HandlerTypes(self.title, function, local_names)
        task = Task(self._queue, function, kind_of(function), producer=producer, types=types, **self._fields)
        if types.is_resolved:
            check_task(task)
        return task


def check_task(task: Task[Any]) -> None:
    """Raise TypeError if the payload's type cannot be resolved, or if every scheduled run of the task would fail to match it."""
    schema, schedule = task._types.payload, task.schedule
    if schema is not None and schedule is not None and not (schedule.payload_ref or schedule.tasks or schedule.target):
        try:
            schema.decode(b"null")
        except ValueError:
            raise TypeError(f"task {task._title!r}: scheduled runs have no payload, so declare Job[{schema.name} | None]") from None
