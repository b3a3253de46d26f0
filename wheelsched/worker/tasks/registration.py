"""Turns the arguments of `@app.task` and a handler into a `Task`, rejecting whatever could not work."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from wheelsched.client import NewSchedule
from wheelsched.client.durations import Seconds
from wheelsched.client.job_options import WorkOptions, work_of
from wheelsched.client.schedules import ScheduleOptions
from wheelsched.core.limits import NAME_PATTERN
from wheelsched.worker.attempt.retry_rules import RetryRules
from wheelsched.worker.payloads.producer import Producer
from wheelsched.worker.tasks.arguments import FunctionTypes
from wheelsched.worker.tasks.batch_task import BatchTask, checked_limits
from wheelsched.worker.tasks.signature import BatchTypes, HandlerTypes, check_callable
from wheelsched.worker.tasks.task import NAME_LABEL, Kind, Task, title_of
from wheelsched.worker.tasks.task_options import checked_retry_on, checked_soft_timeout, checked_task_options

_NAME_RULE: Final = "use 1 to 128 of A-Z a-z 0-9 . _ -, starting with a letter or digit"

RetryOn = type[BaseException] | tuple[type[BaseException], ...]


class Registration:
    """The checked arguments of one `@app.task`."""

    def __init__(
        self,
        queue: str,
        options: Mapping[str, Any],
        *,
        name: str | None = None,
        reserved_slots: int = 0,
        ignore_result: bool = False,
        retry_on: RetryOn | None = None,
        other_queues: Sequence[str] = (),
        max_concurrency_per_key: int | None = None,
        soft_timeout_s: Seconds | None = None,
    ) -> None:
        if not isinstance(queue, str):
            raise TypeError(f'app.task needs the name of a queue, as in @app.task("{getattr(queue, "__name__", "mail")}")')
        if isinstance(other_queues, str) or len({queue, *other_queues}) <= len(other_queues):
            raise ValueError(f"task {queue!r}: other_queues must be a list of further queues, each named once, not {other_queues!r}")
        for each in (queue, *other_queues):
            if not (isinstance(each, str) and re.fullmatch(NAME_PATTERN, each)):
                # The server would reject the claim, and with it those of the other queues.
                raise ValueError(f"queue {each!r} is not a valid name; {_NAME_RULE}")
        if name is not None and not (isinstance(name, str) and re.fullmatch(NAME_PATTERN, name)):
            raise ValueError(f"task {queue!r}: name {name!r} is not valid; {_NAME_RULE}")
        self.title = title = title_of(queue, name)
        if reserved_slots < 0:
            raise ValueError(f"task {title!r}: reserved_slots must be at least 0, not {reserved_slots}")
        if max_concurrency_per_key is not None and (type(max_concurrency_per_key) is not int or max_concurrency_per_key < 1):
            raise ValueError(f"task {title!r}: max_concurrency_per_key must be an integer of at least 1, not {max_concurrency_per_key!r}")
        options = checked_task_options(title, options)
        _check_limits_have_times(title, queue, options)
        if name is not None:
            options["labels"] = {**(options.get("labels") or {}), NAME_LABEL: name}
        job_options = {option: value for option, value in options.items() if option in WorkOptions.__annotations__}
        policy = work_of({"retry": options.get("retry")}).get("retry", {})
        self._retry_rules = RetryRules(policy, checked_retry_on(title, retry_on))
        self._other_queues = other_queues
        self._queue = queue
        self._new_task: Callable[..., Task[Any]] = Task
        self._fields: dict[str, Any] = {
            "name": name,
            "timeout_s": options.get("timeout_s"),
            "soft_timeout_s": checked_soft_timeout(title, soft_timeout_s, options.get("timeout_s")),
            "reserved_slots": reserved_slots,
            "ignore_result": ignore_result,
            "options": job_options,
            "queue_settings": {"max_concurrency_per_key": max_concurrency_per_key} if max_concurrency_per_key else {},
            "schedule": NewSchedule(title, queue, **options) if options.keys() - job_options.keys() else None,
        }

    def take_batches(self, max_size: int, max_wait_s: Seconds) -> None:
        """Make the handler one that takes a list of jobs."""
        self._new_task = partial(BatchTask, limits=checked_limits(self.title, max_size, max_wait_s, self._fields["timeout_s"]))

    def tasks_for(
        self, handler: Any, kind_of: Callable[[Any], Kind], producer: Producer, read_types: Callable[[str, Any], HandlerTypes]
    ) -> list[Task[Any]]:
        """Return the task, followed by one for each of its other queues. `read_types` takes the task's title and its function."""
        function = handler.handler if isinstance(handler, Task) else handler
        types = read_types(self.title, function)
        fields: dict[str, Any] = {
            **self._fields,
            "kind": kind_of(function),
            "producer": producer,
            "types": types,
            "retry_rules": self._retry_rules,
        }
        task = self._new_task(self._queue, function, other_queues=self._other_queues, **fields)
        if types.is_resolved:
            check_task(task)
        fields.update(schedule=None, reserved_slots=0)
        return [task, *(self._new_task(queue, function, **fields) for queue in self._other_queues)]


def _check_limits_have_times(title: str, queue: str, options: Mapping[str, Any]) -> None:
    """Raise ValueError for an option that seems to limit all of a task's jobs, although it applies only to the runs of a schedule."""
    if options.get("cron") is not None or options.get("every_s") is not None:
        return
    for name in ("max_concurrency", "overlap"):
        if options.get(name) not in (None, "allow"):
            remedy = f"to limit all jobs, run: wheelsched queues set {queue} --max-concurrency N"
            raise ValueError(f"task {title!r}: {name} limits only the runs of a schedule, so it needs cron or every_s; {remedy}")


def read_handler_types(title: str, handler: Any, local_names: Mapping[str, Any]) -> HandlerTypes:
    """Check that `handler` takes a `Job`, and return its types. `local_names` are the variables that its annotations may refer to."""
    check_callable(title, handler)
    return HandlerTypes(title, handler, local_names)


def read_batch_types(title: str, handler: Any, local_names: Mapping[str, Any]) -> HandlerTypes:
    """Check that `handler` takes a list of jobs, and return the types of one, like `read_handler_types`."""
    check_callable(title, handler)
    return BatchTypes(title, handler, local_names)


def check_task(task: Task[Any]) -> None:
    """Raise TypeError if the payload's type cannot be resolved, or if every scheduled run of the task would fail to match it."""
    schema, schedule = task._types.payload, task.schedule
    if schema is not None and schedule is not None and not (schedule.payload_ref or schedule.tasks or schedule.target):
        try:
            schema.decode(b"null")
        except ValueError:
            is_function = isinstance(task._types, FunctionTypes)
            remedy = "give every parameter a default" if is_function else f"declare Job[{schema.name} | None]"
            raise TypeError(f"task {task._title!r}: scheduled runs have no payload, so {remedy}") from None


class FunctionOptions(ScheduleOptions, total=False):
    """The options of `@app.function`, in addition to `ScheduleOptions`. They have the same meaning as for `@app.task`.

    Attributes:
        processes: Run the function in a separate process.
        reserved_slots: How many of the app's slots only this queue may use.
        ignore_result: Discard what the function returns.
        max_concurrency_per_key: How many jobs with the same `job_key` may run at once.
        soft_timeout_s: Raise `SoftTimeout` in the function after this long.
        retry_on: The exceptions that are retried.
        other_queues: Further queues on which the function is served.
    """

    processes: bool | None
    reserved_slots: int
    ignore_result: bool
    max_concurrency_per_key: int | None
    soft_timeout_s: Seconds | None
    retry_on: RetryOn | None
    other_queues: Sequence[str]
