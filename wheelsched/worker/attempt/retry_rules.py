"""`RetryRules`: applies a task's retry policy in the worker, for jobs that do not carry it."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.structs import replace

from wheelsched.client import ClaimedJob, Completion
from wheelsched.core.limits import RETRY_PERIOD_ATTEMPTS
from wheelsched.worker.outcomes import Postponement

# Marks a job whose own policy would otherwise be taken for a default.
OWN_POLICY_LABEL: Final = "wheelsched.retry"
SERVER_POLICY: Final = {"max_attempts": 6, "initial_backoff_s": 10, "max_backoff_s": 600}


def attempts_of(policy: Mapping[str, Any]) -> int:
    """Return the `max_attempts` that claims show for a job with this retry policy."""
    return RETRY_PERIOD_ATTEMPTS if "for_s" in policy else int(policy.get("max_attempts", SERVER_POLICY["max_attempts"]))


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

    def apply(self, end: Completion, claimed: ClaimedJob) -> Completion:
        """Return `end` with the task's backoff and limit of attempts, if the job lacks that policy."""
        if end.outcome != "retryable_failure" or isinstance(end, Postponement) or not self._replaces(claimed):
            return end
        if claimed.attempt - claimed.attempt_base >= attempts_of(self.policy):
            return replace(end, outcome="fatal_failure", retry_after_s=None)
        if end.retry_after_s is not None:
            return end
        initial_s = self._setting("initial_backoff_s")
        max_s = float(self.policy.get("max_backoff_s", max(SERVER_POLICY["max_backoff_s"], initial_s)))
        bound_s = min(max_s, initial_s * 2 ** (claimed.attempt - 1))
        return replace(end, retry_after_s=random.uniform(0, bound_s))

    def _replaces(self, claimed: ClaimedJob) -> bool:
        return self.could_replace(claimed.max_attempts) and OWN_POLICY_LABEL not in claimed.labels

    def _setting(self, name: str) -> float:
        return float(self.policy.get(name, SERVER_POLICY[name]))
