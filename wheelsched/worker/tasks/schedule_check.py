"""Finds the stored schedules whose runs an app's code could not handle, because a function is gone or has other parameters."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final, Literal

from msgspec import Raw

from wheelsched.client import ClaimedJob, Schedule
from wheelsched.client.codec import fields_of
from wheelsched.client.encoding import decode_json
from wheelsched.client.types import is_payload_absent
from wheelsched.core.envelopes import is_envelope
from wheelsched.worker.payloads.enqueue_hooks import NAME_LABEL
from wheelsched.worker.tasks.arguments import FunctionTypes
from wheelsched.worker.tasks.router import members_of, name_in_payload
from wheelsched.worker.tasks.stray_jobs import NAME_SHOWN_MAX, CallDispatcher, called_function
from wheelsched.worker.tasks.task import Task

Problem = Literal["missing", "arguments"]
_EXAMPLES_MAX: Final = 3
_DETAIL_LENGTH_MAX: Final = 300
_ANY_TIME: Final = datetime.fromtimestamp(0, UTC)


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokenSchedules:
    """The stored schedules that have one problem with one function.

    Attributes:
        queue: The queue of their runs.
        task: The name of the function or handler, or None for a queue's handler without a name.
        problem: `missing` if the queue has no such handler, or `arguments` if that does not accept their payloads.
        detail: What is wrong with the first of them.
        count: How many there are.
        examples: The names of the first three.
    """

    queue: str
    task: str | None
    problem: Problem
    detail: str
    count: int
    examples: tuple[str, ...]

    def describe(self) -> str:
        """Return one line for a person."""
        more = f" and {self.count - len(self.examples):,} more" if self.count > len(self.examples) else ""
        subject = f"the schedule{'s' * (self.count > 1)} {', '.join(self.examples)}{more}"
        handler = "the handler without a name" if self.task is None else repr(self.task)
        return f"{subject} cannot run {handler} on the queue {self.queue}: {self.detail}"


class ScheduleCheck:
    """Judges schedules one at a time, by the rules with which a worker chooses a handler and converts a payload.

    `tasks` has the task or router of each served queue. The schedules of `other_queues` are left to the workers that serve those.
    """

    def __init__(self, tasks: Mapping[str, Task[Any]], other_queues: Collection[str]) -> None:
        self._tasks, self._other_queues = tasks, other_queues
        members = members_of(tasks.values())
        self._queue_by_function = {task.name: task.queue for task in reversed(members) if isinstance(task._types, FunctionTypes)}
        self._found: dict[tuple[str, str | None, Problem], BrokenSchedules] = {}

    def results(self) -> tuple[BrokenSchedules, ...]:
        """Return what has been found so far, in the order in which it was first seen."""
        return tuple(self._found.values())

    def add(self, schedule: Schedule) -> None:
        """Take note of what is wrong with `schedule`, unless it has had its last run."""
        if schedule.end_at is not None and not schedule.next_runs and not schedule.paused:
            return
        problems = {(job.queue, *found[:2]): found[2] for job, is_known in _jobs_of(schedule) if (found := self._problem(job, is_known))}
        for key, detail in problems.items():
            if (before := self._found.get(key)) is None:
                queue, name, problem = key
                shown = name and name[:NAME_SHOWN_MAX]
                before = BrokenSchedules(queue=queue, task=shown, problem=problem, detail=_one_line(detail), count=0, examples=())
            self._found[key] = replace(before, count=before.count + 1, examples=(*before.examples, schedule.name)[:_EXAMPLES_MAX])

    def _problem(self, job: ClaimedJob, is_payload_known: bool) -> tuple[str | None, Problem, str] | None:
        """Return the handler's name, the problem and its description if `job` could not run."""
        if job.queue in self._other_queues:
            return None
        if (served := self._tasks.get(job.queue)) is None:
            # The queue may belong to another application, so only the name of one of this app's functions is evidence.
            name = job.labels.get(NAME_LABEL) or called_function(job)
            return self._missing(name) if name in self._queue_by_function else None
        if not is_payload_known and NAME_LABEL not in job.labels:
            return None  # The payload may name the handler.
        task = served._for_job(job)
        if task not in served._members():
            return self._missing(job.labels.get(NAME_LABEL) or name_in_payload(job))
        reader = task._producer.reader
        return _payload_problem(task, job) if is_payload_known and not (reader and reader.replaces_payloads()) else None

    def _missing(self, name: str | None) -> tuple[str | None, Problem, str]:
        queue = self._queue_by_function.get(name)
        return name, "missing", "the application has no such handler" if queue is None else f"it is on the queue {queue}"


def _payload_problem(task: Task[Any], job: ClaimedJob) -> tuple[str | None, Problem, str] | None:
    handler: object = task.handler
    # Any other exception may only mean that a validator needs what a hook or the handler's thread provides.
    with suppress(Exception):
        if isinstance(handler, CallDispatcher):
            try:
                handler.check_call(job.queue, job.payload)
            except (ImportError, TypeError) as error:
                return name_in_payload(job), "missing" if isinstance(error, ImportError) else "arguments", str(error)
        elif (schema := task._types.payload) is not None:
            try:
                schema.decode_payload(bytes(job.payload_raw), job.labels)
            except ValueError as error:
                return task.name, "arguments", f"the payload is not a valid {schema.name}: {error}"
    return None


def _one_line(text: str) -> str:
    """Shorten an error's message, and escape its control characters. It may quote a payload's keys."""
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text[:_DETAIL_LENGTH_MAX])


def _jobs_of(schedule: Schedule) -> Iterator[tuple[ClaimedJob, bool]]:
    """Yield each job that workers get from a run, and whether its payload is known. It is not if it is hidden, encoded or a blob."""
    payload = None if is_payload_absent(schedule) else schedule.payload_raw
    if not (steps := fields_of(schedule.tasks_raw)) and "url" not in schedule.target:
        yield _as_claimed(schedule.name, schedule.queue, schedule.labels, payload)
    for step in map(fields_of, steps.values()):
        if "url" not in fields_of(step.get("target")):
            own = None if "payload_ref" in step else step.get("payload", payload)
            yield _as_claimed(schedule.name, decode_json(step["queue"]), decode_json(step.get("labels", b"{}")), own)


def _as_claimed(schedule: str, queue: str, labels: Mapping[str, str], payload: Raw | None) -> tuple[ClaimedJob, bool]:
    unused: dict[str, Any] = {"job_id": "", "lease_token": "", "lease_expires_at": _ANY_TIME, "idempotency_key": "", "fencing_token": 0}
    raw = Raw(b"null") if payload is None else payload
    job = ClaimedJob(queue=queue, attempt=1, labels=labels, schedule=schedule, payload_raw=raw, **unused)
    return job, payload is not None and not is_envelope(payload)
