"""Checks the options of a task and of its jobs, so that a mistake is reported where it is written."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Mapping
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

from wheelsched.client import RetryPolicy
from wheelsched.client.durations import Seconds, in_seconds, seconds
from wheelsched.client.job_options import work_of
from wheelsched.client.schedules import ScheduleOptions
from wheelsched.core.limits import (
    ATTEMPTS_MAX,
    BACKOFF_S_MAX,
    RETENTION_S_MAX,
    RETRY_DELAYS_MAX,
    RETRY_FACTOR_MAX,
    TIMEOUT_S_MAX,
    TIMEOUT_S_MIN,
)
from wheelsched.core.retry_policies import GROWTH_FIELDS

RETENTIONS: Final = ("retention_s", "dead_retention_s")
_CHOICES: Final = {
    name: get_args(member)
    for name, hint in get_type_hints(ScheduleOptions).items()
    for member in get_args(hint)
    if get_origin(member) is Literal
}
_REPLACEMENTS: Final = {
    "args": "the payload",
    "kwargs": "the payload",
    "autoretry_for": "retry_on",
    "bind": "the Job that a handler receives, or current_job() in an @app.function",
    "countdown": "delay_s",
    "eta": "run_at",
    "expires": "start_deadline_s",
    "failure_ttl": "dead_retention_s",
    "max_retries": "retry=RetryPolicy(max_attempts=...)",
    **{name: f"retry=RetryPolicy({name}=...)" for name in RetryPolicy.__struct_fields__},
    "jitter": "jitter_s to delay a schedule's runs, or retry=RetryPolicy(jitter=...)",
    "queue_name": "the decorator's first argument",
    "rate_limit": "the queue's setting rate_per_s",
    "result_ttl": "retention_s",
    "retries": "retry=RetryPolicy(max_attempts=...), which also counts the first attempt",
    "retry_delay": "retry=RetryPolicy(delays_s=[...]), which lists the wait before each retry",
    "retry_backoff": "retry=RetryPolicy(initial_backoff_s=..., factor=...), with jitter=False for exact waits",
    "max_tries": "retry=RetryPolicy(max_attempts=...)",
    "soft_time_limit": "soft_timeout_s",
    "time_limit": "timeout_s",
}


def check_names(task: str, options: Collection[str], known: Collection[str], prefix: str = "") -> None:
    """Raise TypeError for an option that is not among the `known` ones."""
    for name in options:
        if name not in known:
            closest = difflib.get_close_matches(name, known, n=1)
            hint = f"; use {_REPLACEMENTS[name]}" if name in _REPLACEMENTS else f"; did you mean {closest[0]!r}?" if closest else ""
            raise TypeError(f"task {task!r}: unknown option {prefix + name!r}{hint}")


def checked_task_options(task: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the job and schedule options of `@app.task`, with durations in seconds. Raise TypeError or ValueError for an invalid one."""
    own = ("retry_on", "other_queues", "name", "processes", "reserved_slots", "ignore_result", "max_concurrency_per_key", "soft_timeout_s")
    check_names(task, options, (*ScheduleOptions.__annotations__, *own))
    checked = in_seconds(options)
    for name, value in checked.items():
        if value is not None:
            _check_value(task, name, value)
    timeout_s = checked.get("timeout_s")
    if timeout_s is not None and not TIMEOUT_S_MIN <= timeout_s <= TIMEOUT_S_MAX:
        raise ValueError(f"task {task!r}: timeout_s {timeout_s:g} is not between {TIMEOUT_S_MIN} and {TIMEOUT_S_MAX}")
    return checked


def checked_soft_timeout(task: str, soft_timeout_s: Seconds | None, timeout_s: float | None) -> float | None:
    """Return a task's soft time limit in seconds. Raise ValueError unless it comes before the hard one."""
    if (soft_s := seconds(soft_timeout_s)) is None:
        return None
    _check_value(task, "soft_timeout_s", soft_s)
    hard_s = timeout_s or TIMEOUT_S_MAX
    if not 0 < soft_s < hard_s:
        raise ValueError(f"task {task!r}: soft_timeout_s {soft_s:g} must be above 0 and below the timeout_s of {hard_s:g}")
    return soft_s


def _check_value(task: str, name: str, value: Any) -> None:
    if name.endswith("_s") and (isinstance(value, bool) or not isinstance(value, int | float)):
        raise TypeError(f"task {task!r}: {name} must be a number of seconds or a timedelta, not {type(value).__name__}")
    if name in RETENTIONS and not 0 <= value <= RETENTION_S_MAX:
        raise ValueError(f"task {task!r}: {name} must be from 0 to {RETENTION_S_MAX} seconds, not {value!r}")
    if name in _CHOICES and value not in _CHOICES[name]:
        raise ValueError(f"task {task!r}: unknown {name} {value!r}; expected one of {', '.join(_CHOICES[name])}")
    if name == "labels" and not (isinstance(value, Mapping) and all(isinstance(text, str) for pair in value.items() for text in pair)):
        raise TypeError(f"task {task!r}: labels must map strings to strings")
    if name == "retry" and not isinstance(value, RetryPolicy):
        if not isinstance(value, Mapping):
            raise TypeError(f"task {task!r}: retry must be a RetryPolicy or a mapping, not {type(value).__name__}")
        check_names(task, value, RetryPolicy.__struct_fields__, prefix="retry.")
    if name == "retry":
        _check_policy(task, work_of({"retry": value})["retry"])


def _check_policy(task: str, policy: Mapping[str, Any]) -> None:
    if policy.keys() >= {"max_attempts", "for_s"}:
        raise ValueError(f"task {task!r}: retry.for_s and retry.max_attempts cannot be combined; give only one of them")
    if "delays_s" in policy and (other := next((name for name in GROWTH_FIELDS if name in policy), None)):
        raise ValueError(f"task {task!r}: retry.delays_s lists every delay, so it cannot be combined with retry.{other}; remove one")
    for name, value in policy.items():
        if (rule := _broken_rule(name, value)) is not None:
            raise ValueError(f"task {task!r}: retry.{name} must be {rule}, not {value!r}")


def _broken_rule(name: str, value: Any) -> str | None:
    """Return what a field of a retry policy must be, if `value` is not that."""
    match name:
        case "max_attempts":
            is_valid, rule = type(value) is int and 1 <= value <= ATTEMPTS_MAX, f"an integer from 1 to {ATTEMPTS_MAX}"
        case "delays_s":
            is_valid = isinstance(value, list) and 1 <= len(value) <= RETRY_DELAYS_MAX and all(map(_is_backoff, value))
            rule = f"a list of 1 to {RETRY_DELAYS_MAX} delays, each from 0 to {BACKOFF_S_MAX} seconds"
        case "factor":
            is_valid = _is_backoff(value) and 1 <= value <= RETRY_FACTOR_MAX and round(value, 3) == value
            rule = f"a number from 1 to {RETRY_FACTOR_MAX} with at most three decimal places"
        case "jitter":
            is_valid, rule = isinstance(value, bool), "True or False"
        case _:
            is_valid, rule = _is_backoff(value), f"from 0 to {BACKOFF_S_MAX} seconds"
    return None if is_valid else rule


def _is_backoff(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value <= BACKOFF_S_MAX


def checked_retry_on(task: str, retry_on: Any) -> tuple[type[BaseException], ...] | None:
    """Return the exception classes of `retry_on` as a tuple. Raise TypeError if it is anything else."""
    if retry_on is None:
        return None
    classes = tuple(retry_on) if isinstance(retry_on, tuple | list | set | frozenset) else (retry_on,)
    if not all(isinstance(each, type) and issubclass(each, BaseException) for each in classes):
        raise TypeError(f"task {task!r}: retry_on must be an exception class or a tuple of them, not {retry_on!r}")
    return classes
