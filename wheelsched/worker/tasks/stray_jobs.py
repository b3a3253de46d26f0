"""Recognises the jobs that this version of the code must not run, and hands them back for a worker that has another version."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any, Final, NoReturn

import msgspec
import structlog

from wheelsched.client import ClaimedJob
from wheelsched.client.encoding import decode
from wheelsched.core.schemas.enums import ReleaseReason
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.links import LocalLink
from wheelsched.worker.outcomes import Fatal, NotHandled, Snooze
from wheelsched.worker.payloads.enqueue_hooks import NAME_LABEL

log = structlog.get_logger("wheelsched.worker")

# Marks the jobs of Django's Tasks API. They share one handler without a name, although each has a `task` label.
DJANGO_LABEL: Final = "django.task"
# Marks a schedule that an app declares beside its handler, and the runs of that schedule.
DEFINITION_LABEL: Final = "wheelsched.definition"
NAME_SHOWN_MAX: Final = 128
# How long a job is handed back, which is longer than a rolling deployment usually takes.
HAND_BACK_S: Final = 300.0
# Handing a job back is normal during a deployment. If no other worker has taken it after this long, something may be wrong.
WARN_AFTER_S: Final = 120.0
_REFUSALS_MAX: Final = 100_000


class UnknownTask(NotHandled):
    """No handler has the name in a job's label. Another version of the app may have one."""

    __module__ = "wheelsched.worker.tasks.router"  # Stored errors have this in their type.


class UndeclaredSchedule(NotHandled):
    """A run's schedule came from code, and this version of the code does not declare it."""


class CallDispatcher(ABC):
    """A handler without a name that finds the function of each call by itself."""

    @abstractmethod
    def check_call(self, queue: str, payload: Any) -> None:
        """Raise ImportError if the function that `payload` names is gone, and TypeError if it cannot be called that way."""


class _Call(msgspec.Struct):
    task: str
    args: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    kwargs: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET


def title_of(queue: str, name: str | None) -> str:
    """Return how messages and schedules refer to a task."""
    return queue if name is None else f"{queue}.{name}"


def is_from_code(schedule: str | None, queue: str, labels: Mapping[str, str]) -> bool:
    """Return whether a schedule, or a run of it, was declared beside a handler of its queue. A crontab's schedules have other names."""
    return DEFINITION_LABEL in labels and schedule in (queue, title_of(queue, labels.get(NAME_LABEL)))


def needs_declaration(claimed: ClaimedJob) -> bool:
    """Return whether a job may start only in code that declares its schedule.

    That is not so if a person has asked for it, by a manual run, a backfill or a redrive, or if such code has already begun it.
    """
    if claimed.trigger not in ("on_time", "catch_up") or claimed.flow_run is not None:
        return False
    has_begun = claimed.attempt > 1 or bytes(claimed.checkpoint_raw) != b"null"
    return not has_begun and is_from_code(claimed.schedule, claimed.queue, claimed.labels)


def called_function(claimed: ClaimedJob) -> str | None:
    """Return the name of the function that a job's payload calls, unless it is no call or its labels say something else."""
    if DJANGO_LABEL in claimed.labels:
        return None
    try:
        call = decode(bytes(claimed.payload_raw), _Call)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None
    has_arguments = call.args is not msgspec.UNSET or call.kwargs is not msgspec.UNSET
    return call.task if has_arguments and claimed.labels.get(NAME_LABEL, call.task) == call.task else None


class Refusals:
    """Remembers when this worker first refused each job. The due time would not do, because a job can be late or redriven."""

    def __init__(self) -> None:
        self._first_at_s: OrderedDict[tuple[str, int], float] = OrderedDict()
        self._warned_at_s: float | None = None

    def note(self, claimed: ClaimedJob, wait_s: float, reason: ReleaseReason = "unknown-task") -> tuple[Snooze | None, bool]:
        """Return what hands a job back, or None once it has waited for `wait_s`, and whether this is its first refusal."""
        # Only differences count, so the lease's end serves as the node's clock.
        key, now_s, times = (claimed.job_id, claimed.attempt_base), claimed.lease_expires_at.timestamp(), self._first_at_s
        if is_first := key not in times:
            # Forgetting a recent job would keep every job of a larger backlog waiting for ever.
            if len(times) >= _REFUSALS_MAX and now_s - next(iter(times.values())) > 2 * wait_s:
                times.popitem(last=False)
            if len(times) < _REFUSALS_MAX:
                times[key] = now_s
        waited_s = now_s - times.get(key, now_s)
        snooze = Snooze(max(1.0, waited_s / 10), count=False)
        snooze._reason = reason
        return snooze if waited_s < wait_s else None, is_first

    def _take_warning(self, claimed: ClaimedJob) -> bool:
        """Return whether a job has been handed back for suspiciously long. A backlog of those gets only one warning in each period."""
        now_s = claimed.lease_expires_at.timestamp()
        if now_s - self._first_at_s[claimed.job_id, claimed.attempt_base] < WARN_AFTER_S:
            return False
        if self._warned_at_s is not None and now_s - self._warned_at_s < HAND_BACK_S:
            return False
        self._warned_at_s = now_s
        return True

    def refuse(self, job: Job, error: Exception) -> NoReturn:
        """Hand back a job that this code cannot run. After that period raise `error`, or end an undeclared run for good."""
        if needs_declaration(job._claimed):
            remedy = f"deploy with --schedules prune, or run: wheelsched schedules delete {job.schedule}"
            error = UndeclaredSchedule(f"the code no longer declares the schedule {job.schedule}; {remedy}")
        if type(job._signs.link) is LocalLink:  # Without a node, there is no other worker.
            raise error
        snooze, is_first = self.note(
            job._claimed, HAND_BACK_S, "unknown-schedule" if isinstance(error, UndeclaredSchedule) else "unknown-task"
        )
        if is_first:
            log.info("job_handed_back", job_id=job.job_id, queue=job.queue, why=str(error))
        elif self._take_warning(job._claimed):
            log.warning("job_not_taken", job_id=job.job_id, queue=job.queue, why=str(error))
        if snooze is not None:
            raise snooze from error
        if isinstance(error, UndeclaredSchedule):
            raise Fatal from error
        raise error
