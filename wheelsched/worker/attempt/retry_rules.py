"""What a task declares about retries and timeouts, and how that reaches a job that was created without them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.structs import replace

from wheelsched.client import ClaimedJob
from wheelsched.core.limits import RETRY_PERIOD_ATTEMPTS

DEFAULT_ATTEMPTS: Final = 6


def attempts_of(policy: Mapping[str, Any]) -> int:
    """Return the `max_attempts` that claims show for a job with this retry policy."""
    return RETRY_PERIOD_ATTEMPTS if "for_s" in policy else int(policy.get("max_attempts", DEFAULT_ATTEMPTS))


@dataclass(slots=True)
class RetryRules:
    """What a task declares about retries.

    Attributes:
        policy: The fields of the task's `retry`.
        retry_on: The exceptions that are retried, or None for all.
    """

    policy: Mapping[str, Any] = field(default_factory=dict)
    retry_on: tuple[type[BaseException], ...] | None = None


def missing_options(claimed: ClaimedJob, policy: Mapping[str, Any], timeout_s: float | None) -> dict[str, Any]:
    """Return those of a task's options that a job lacks, as the arguments of `set_defaults`."""
    declared = {"retry": policy, "timeout_s": timeout_s}
    return {name: declared[name] for name in claimed.defaulted if declared.get(name)}


def with_options(claimed: ClaimedJob, options: Mapping[str, Any]) -> ClaimedJob:
    """Return a job as the node has it after `set_defaults` with these `options`."""
    return replace(
        claimed,
        timeout_s=options.get("timeout_s", claimed.timeout_s),
        max_attempts=attempts_of(options["retry"]) if "retry" in options else claimed.max_attempts,
        defaulted=tuple(name for name in claimed.defaulted if name not in options),
    )
