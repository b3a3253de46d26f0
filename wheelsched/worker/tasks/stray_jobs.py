"""Recognises jobs that were meant for a named handler, so that a queue's handler without a name does not run them unnoticed.

Programs may use the label `task` for their own purposes, so the label alone proves nothing.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

import msgspec
import structlog

from wheelsched.client import ClaimedJob
from wheelsched.client.encoding import decode
from wheelsched.worker.outcomes import NotHandled
from wheelsched.worker.payloads.enqueue_hooks import NAME_LABEL

log = structlog.get_logger("wheelsched.worker")

# Marks the jobs of Django's Tasks API. They share one handler without a name, although each has a `task` label.
DJANGO_LABEL: Final = "django.task"
# Marks a schedule that an app declares beside its handler, and the runs of that schedule.
DEFINITION_LABEL: Final = "wheelsched.definition"
NAME_SHOWN_MAX: Final = 128


class UnknownTask(NotHandled):
    """No handler has the name in a job's label. The job is retried, because a newer version of the app may have one."""

    __module__ = "wheelsched.worker.tasks.router"  # Stored errors have this in their type.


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


def is_schedule_of_named_handler(schedule: str | None, queue: str, labels: Mapping[str, str]) -> bool:
    """Return whether a schedule, or a run of it, was declared beside the handler that its label names."""
    return DEFINITION_LABEL in labels and NAME_LABEL in labels and schedule == title_of(queue, labels[NAME_LABEL])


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


def warn_of_stray_call(queue: str, name: str) -> None:
    """Warn that a call of the function `name` goes to the queue's handler without a name, which may be meant to dispatch it."""
    _warn_once(queue, name[:NAME_SHOWN_MAX])


@lru_cache(maxsize=1_000)
def _warn_once(queue: str, name: str) -> None:
    remedy = "unless that handler is meant to take such calls, register the function, or give the handler a name"
    log.warning("call_sent_to_unnamed_handler", queue=queue, task=name, remedy=remedy)
