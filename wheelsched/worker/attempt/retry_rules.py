"""What a task declares about retries and timeouts, and how that reaches a job that was created without them."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.structs import replace

from wheelsched.client import ClaimedJob, Completion
from wheelsched.core.limits import BACKOFF_S_MAX, INITIAL_BACKOFF_S_DEFAULT, MAX_BACKOFF_S_DEFAULT, RETRY_PERIOD_ATTEMPTS
from wheelsched.core.retry_policies import CURVE_FIELDS
from wheelsched.worker.outcomes import Postponement

DEFAULT_ATTEMPTS: Final = 6
DEFAULT_TIMEOUT_S: Final = 3_600
_GROWTH_STEPS_MAX: Final = 150  # The largest factor to this power is still a finite float.
# Marks a job of format 7 whose own policy a worker would otherwise take for a default. Only earlier releases add it.
OWN_POLICY_LABEL: Final = "wheelsched.retry"


def attempts_of(policy: Mapping[str, Any]) -> int:
    """Return the `max_attempts` that claims show for a job with this retry policy."""
    usual = len(policy["delays_s"]) + 1 if policy.get("delays_s") else DEFAULT_ATTEMPTS
    return RETRY_PERIOD_ATTEMPTS if "for_s" in policy else int(policy.get("max_attempts", usual))


def _delay_s(policy: Mapping[str, Any], failure_count: int) -> float:
    """Return the delay that a node would choose under this policy."""
    delays_s = policy.get("delays_s")
    has_jitter = policy.get("jitter", not delays_s)
    if delays_s:
        delay_s = delays_s[min(failure_count, len(delays_s)) - 1]
    else:
        initial_s = policy.get("initial_backoff_s", INITIAL_BACKOFF_S_DEFAULT)
        max_s = policy.get("max_backoff_s", max(MAX_BACKOFF_S_DEFAULT, initial_s) if has_jitter else BACKOFF_S_MAX)
        delay_s = min(max_s, initial_s * policy.get("factor", 2) ** min(failure_count - 1, _GROWTH_STEPS_MAX))
    return random.uniform(0, delay_s) if has_jitter else float(delay_s)


@dataclass(slots=True)
class RetryRules:
    """What a task declares about retries.

    A job or schedule that was stored before format 8 does not record whether it was given a policy. If its number of attempts is a
    default one, the worker applies the task's backoff and a lower limit itself. Otherwise a task with one attempt would be repeated.

    Attributes:
        policy: The fields of the task's `retry`.
        retry_on: The exceptions that are retried, or None for all.
        default_attempts: The numbers of attempts that such a job may have by default.
    """

    policy: Mapping[str, Any] = field(default_factory=dict)
    retry_on: tuple[type[BaseException], ...] | None = None
    default_attempts: frozenset[int] = frozenset({DEFAULT_ATTEMPTS})

    def max_attempts_of(self, claimed: ClaimedJob) -> int | None:
        """Return how many attempts the job gets. A worker can end a job early, but cannot add attempts."""
        if claimed.max_attempts is None or not self._replaces(claimed):
            return claimed.max_attempts
        return min(claimed.max_attempts, attempts_of(self.policy))

    def apply(self, end: Completion, claimed: ClaimedJob) -> Completion:
        """Return `end` with the task's backoff and limit of attempts, if the job was stored before format 8 and lacks that policy."""
        if end.outcome != "retryable_failure" or isinstance(end, Postponement) or not self._replaces(claimed):
            return end
        if claimed.attempt - claimed.attempt_base >= attempts_of(self.policy):
            return replace(end, outcome="fatal_failure", retry_after_s=None)
        if end.retry_after_s is not None:
            return end
        return replace(end, retry_after_s=_delay_s(self.policy, claimed.attempt - claimed.attempt_base))

    def _could_replace(self, max_attempts: int | None) -> bool:
        """Return whether a job of format 7 with this many attempts appears to lack the task's policy."""
        if not self.policy or max_attempts not in self.default_attempts:
            return False
        may_have_policy = max_attempts == attempts_of(self.policy) and self.policy.keys().isdisjoint(CURVE_FIELDS)
        return not may_have_policy

    def _replaces(self, claimed: ClaimedJob) -> bool:
        return claimed.defaulted is None and OWN_POLICY_LABEL not in claimed.labels and self._could_replace(claimed.max_attempts)


def missing_options(
    claimed: ClaimedJob, policy: Mapping[str, Any], timeout_s: float | None, retentions: Mapping[str, float]
) -> dict[str, Any]:
    """Return those of a task's options that a job lacks, as the arguments of `set_defaults`."""
    declared = {"retry": policy, "timeout_s": timeout_s}
    if claimed.defaulted is None:
        return {}  # the job is older than format 8
    missing = {name: declared[name] for name in claimed.defaulted if declared.get(name)}
    return missing | {name: value for name, value in retentions.items() if getattr(claimed, name) is None}


def with_options(claimed: ClaimedJob, options: Mapping[str, Any]) -> ClaimedJob:
    """Return a job as the node has it after `set_defaults` with these `options`."""
    return replace(
        claimed,
        timeout_s=options.get("timeout_s", claimed.timeout_s),
        max_attempts=attempts_of(options["retry"]) if "retry" in options else claimed.max_attempts,
        retention_s=options.get("retention_s", claimed.retention_s),
        dead_retention_s=options.get("dead_retention_s", claimed.dead_retention_s),
        defaulted=tuple(name for name in claimed.defaulted or () if name not in options),
    )
