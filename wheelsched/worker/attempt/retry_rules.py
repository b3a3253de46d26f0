"""`RetryRules`: applies a task's retry policy in the worker, for jobs that do not carry it and for what the server cannot know."""

from __future__ import annotations

import random
from asyncio import CancelledError
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.structs import replace

from wheelsched.client import ClaimedJob, Completion
from wheelsched.core.limits import RETRY_PERIOD_ATTEMPTS
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.outcomes import (
    ArgumentsMismatch,
    Postponement,
    Retry,
    Snooze,
    SoftTimeout,
    Stopped,
    WorkerProcessDied,
    is_failure,
    not_saved,
    worker_lost,
)

# Marks a job whose own policy would otherwise be taken for a default.
OWN_POLICY_LABEL: Final = "wheelsched.retry"
SERVER_POLICY: Final = {"max_attempts": 6, "initial_backoff_s": 10, "max_backoff_s": 600}
# These say that the worker has ended the attempt.
_CUT_SHORT: Final = (Stopped, WorkerProcessDied, CancelledError)
_ALWAYS_RETRIED: Final = (Retry, Snooze, ArgumentsMismatch, *_CUT_SHORT)


def attempts_of(policy: Mapping[str, Any]) -> int:
    """Return the `max_attempts` that claims show for a job with this retry policy."""
    return RETRY_PERIOD_ATTEMPTS if "for_s" in policy else int(policy.get("max_attempts", SERVER_POLICY["max_attempts"]))


def without_repeating(end: Completion, job: Job[Any], error: BaseException | None) -> Completion:
    """Return `end`, or a fatal failure if its retry would repeat work that must run once. `error` is what the handler raised."""
    if end.outcome != "retryable_failure":
        return end
    is_acknowledged = job._signs.is_acknowledged and not isinstance(end, Postponement)
    if is_acknowledged and (error is None or job.timed_out or isinstance(error, _CUT_SHORT) or _follows_interruption(error, job)):
        return worker_lost(end)
    if (fatal := for_unsaved_step(end, job)) is not None:
        return fatal
    if is_acknowledged and None in job._signs.unsaved and is_failure(end):
        return not_saved(end, "the checkpoint")
    return end


def for_unsaved_step(end: Completion, job: Job[Any]) -> Completion | None:
    """Return the fatal failure that replaces `end` if a step has run whose result could not be saved. Otherwise return None."""
    if not (steps := [step for step in tuple(job._signs.unsaved) if step is not None]):
        return None
    return not_saved(end, f"the result of step {min(steps)[:100]!r}")


def _follows_interruption(error: BaseException, job: Job[Any]) -> bool:
    """Return whether `error` is, wraps or results from the worker's interruption. `Retry` and `Snooze` are the handler's own choice."""
    if isinstance(error, Retry | Snooze):
        return False
    pending, seen = [error], set()
    while pending:
        if isinstance(each := pending.pop(), SoftTimeout | Stopped):
            return True
        seen.add(id(each))
        inner = (each.__cause__, each.__context__, *(each.exceptions if isinstance(each, BaseExceptionGroup) else ()))
        pending += [other for other in inner if other is not None and id(other) not in seen]
    return job._signs.shutting_down or job._signs.is_past_soft_deadline()


@dataclass(slots=True)
class RetryRules:
    """What a task declares about retries.

    A job that was not created through the task, such as a flow's step, has the default policy of its queue or of the server. A worker sees
    only the number of attempts, and recognises a default by that.

    Attributes:
        policy: The fields of the task's `retry`.
        retry_on: The exceptions that are retried, or None for all.
        default_attempts: The numbers of attempts that a job may have by default.
    """

    policy: Mapping[str, Any] = field(default_factory=dict)
    retry_on: tuple[type[BaseException], ...] | None = None
    default_attempts: frozenset[int] = frozenset({SERVER_POLICY["max_attempts"]})

    def could_replace(self, max_attempts: int | None) -> bool:
        """Return whether a job with this many attempts appears to lack the task's policy."""
        return bool(self.policy) and max_attempts in self.default_attempts and max_attempts != attempts_of(self.policy)

    def max_attempts_of(self, claimed: ClaimedJob) -> int | None:
        """Return how many attempts the job gets. A worker can end a job early, but cannot add attempts."""
        if claimed.max_attempts is None or not self._replaces(claimed):
            return claimed.max_attempts
        return min(claimed.max_attempts, attempts_of(self.policy))

    def retries(self, error: BaseException, job: Job[Any]) -> bool:
        """Return whether `retry_on` allows another attempt after `error`. It does if this process has not called the job's handler."""
        if self.retry_on is None or job._producer is None or isinstance(error, (*self.retry_on, *_ALWAYS_RETRIED)):
            return True
        return isinstance(error, BaseExceptionGroup) and all(self.retries(member, job) for member in error.exceptions)

    def apply(self, end: Completion, claimed: ClaimedJob, job: Job[Any], error: BaseException | None) -> Completion:
        """Return the outcome to report in place of `end`. `error` is what the handler raised."""
        end = without_repeating(end, job, error)
        if end.outcome != "retryable_failure" or isinstance(end, Postponement):
            return end
        if error is not None and not self.retries(error, job):
            return replace(end, outcome="fatal_failure")
        if not self._replaces(claimed):
            return end
        if claimed.attempt >= attempts_of(self.policy):
            return replace(end, outcome="fatal_failure", retry_after_s=None)
        if end.retry_after_s is not None:
            return end
        bound_s = min(self._setting("max_backoff_s"), self._setting("initial_backoff_s") * 2 ** (claimed.attempt - 1))
        return replace(end, retry_after_s=random.uniform(0, bound_s))

    def _replaces(self, claimed: ClaimedJob) -> bool:
        return self.could_replace(claimed.max_attempts) and OWN_POLICY_LABEL not in claimed.labels

    def _setting(self, name: str) -> float:
        return float(self.policy.get(name, SERVER_POLICY[name]))
