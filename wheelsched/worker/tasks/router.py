"""`Router`: several named handlers on one queue. To the rest of the worker it is that queue's one task."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, NoReturn

import msgspec

from wheelsched.client import ClaimedJob
from wheelsched.client.encoding import decode
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.retry_rules import attempts_of
from wheelsched.worker.tasks.arguments import FunctionTypes
from wheelsched.worker.tasks.stray_jobs import NAME_SHOWN_MAX, CallDispatcher, Refusals, UnknownTask, called_function
from wheelsched.worker.tasks.task import DJANGO_LABEL, NAME_LABEL, Kind, Task


class _Named(msgspec.Struct):
    task: str


class Router(Task[Any]):
    """Chooses a handler by the job's `task` label.

    A job without that label may name its handler in its payload's `task`, as the runs of an imported Celery schedule do. Otherwise it goes
    to the handler without a name, which also comes before any `@app.task` that only a payload names. On a queue with functions,
    that handler does not get the call of a missing one.
    """

    def __init__(self, tasks: Sequence[Task[Any]]) -> None:
        self._tasks = {task.name: task for task in tasks}
        self._has_functions = any(isinstance(task._types, FunctionTypes) for task in tasks)
        self._refusals = Refusals()
        settings = _merged_settings(tasks)
        for task in tasks:
            task._shares_queue = True
            if None in self._tasks:  # Before format 8, the unnamed task's policy was stored as the queue's default.
                task._retry.default_attempts |= {attempts_of(self._tasks[None]._retry.policy)}
        super().__init__(
            tasks[0].queue,
            self._reject,
            Kind.COROUTINE,
            reserved_slots=sum(task.reserved_slots for task in tasks),
            queue_settings=settings,
            producer=tasks[0]._producer,
        )

    def __repr__(self) -> str:
        return f"<Router {self.queue}: {', '.join(map(repr, self._tasks.values()))}>"

    def _members(self) -> tuple[Task[Any], ...]:
        return tuple(self._tasks.values())

    def _for_job(self, claimed: ClaimedJob) -> Task[Any]:
        name = None if DJANGO_LABEL in claimed.labels else claimed.labels.get(NAME_LABEL)
        task = self._tasks.get(name) if name is not None else self._named_in_payload(claimed) or self._unnamed_for(claimed)
        if task is None:
            return self
        return task if claimed.schedule is None else task._for_job(claimed)

    def _unnamed_for(self, claimed: ClaimedJob) -> Task[Any] | None:
        unnamed = self._tasks.get(None)
        if unnamed is None or not self._has_functions or isinstance(unnamed.handler, CallDispatcher):
            return unnamed
        return unnamed if called_function(claimed) in self._tasks else None  # None, for a job that is no call, is among them.

    def _named_in_payload(self, claimed: ClaimedJob) -> Task[Any] | None:
        if None in self._tasks and not self._has_functions:
            return None
        if (name := name_in_payload(claimed)) is None or (task := self._tasks.get(name)) is None:
            return None
        return task if None not in self._tasks or isinstance(task._types, FunctionTypes) else None

    async def _reject(self, job: Job) -> NoReturn:
        if (name := job.labels.get(NAME_LABEL)) is not None:
            wanted = f"named {name!r}"
        elif (name := name_in_payload(job._claimed)) is None or name in self._tasks:  # A hook may have decoded the payload since.
            wanted = f"for a job without the label {NAME_LABEL!r}"
        elif self._producer.codec is None:
            wanted = f"named {name[:NAME_SHOWN_MAX]!r}, which is the 'task' in the job's payload"
        else:  # The payload may be encrypted, whereas errors are stored as plain text.
            wanted = "with the name that is the 'task' in the job's payload"
        names = ", ".join(sorted(filter(None, self._tasks)))
        self._refusals.refuse(job, UnknownTask(f"queue {self.queue!r} has no handler {wanted}; it has {names}"))


def name_in_payload(claimed: ClaimedJob) -> str | None:
    """Return the `task` in a job's payload, if it has one."""
    with suppress(msgspec.DecodeError, ValueError, RecursionError):
        return decode(bytes(claimed.payload_raw), _Named).task
    return None


def members_of(tasks: Iterable[Task[Any]]) -> list[Task[Any]]:
    """Return the tasks, with each router replaced by the tasks that it chooses among."""
    return [member for task in tasks for member in task._members()]


def check_vacant(registered: Task[Any] | None, name: str | None) -> None:
    """Raise ValueError if the queue for which `registered` stands already has a handler with this name."""
    for other in () if registered is None else registered._members():
        if other.name == name:
            which = "a handler" if name is None else f"a handler named {name!r}"
            raise ValueError(f"queue {other.queue!r} already has {which}: {other.handler!r}; give each handler its own name=")


def joined(registered: Task[Any] | None, task: Task[Any]) -> Task[Any]:
    """Return the task that stands for a queue once `task` is added. Raises ValueError if it conflicts with the queue's other handlers."""
    others = () if registered is None else registered._members()
    check_vacant(registered, task.name)
    return task if not others and task.name is None else Router([*others, task])


def _merged_settings(tasks: Sequence[Task[Any]]) -> dict[str, Any]:
    merged: dict[str, Any] = {}
    for task in tasks:
        for name, value in task.queue_settings.items():
            if merged.setdefault(name, value) != value:
                raise ValueError(f"task {task._title!r}: {name} is {value!r}, but another handler of its queue has {merged[name]!r}")
    return merged
