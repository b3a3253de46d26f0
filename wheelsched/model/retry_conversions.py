"""Converts retry policies between requests, their stored form and responses."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from wheelsched.core.instants import to_ms, to_seconds
from wheelsched.core.limits import RETRY_PERIOD_ATTEMPTS
from wheelsched.core.retry_policies import merge_into_job_retry
from wheelsched.core.schemas.base import given, ms_of
from wheelsched.core.schemas.jobs import Retry, RetryInfo, check_retry
from wheelsched.core.schemas.problem import Fault, refuse
from wheelsched.core.schemas.queues import DefaultRetryInfo
from wheelsched.model.retry_curves import RetryCurve
from wheelsched.model.rows import JobSpec, RetryDefault, curve_of


def store_retry(model: Retry) -> RetryDefault | None:
    """Return the stored form of a valid policy, or None if it sets nothing."""
    max_attempts = given(model.max_attempts, -1) if model.for_s is UNSET else RETRY_PERIOD_ATTEMPTS
    values = max_attempts, ms_of(model.initial_backoff_s, -1), ms_of(model.max_backoff_s, -1), ms_of(model.for_s, -1)
    if model.has_curve:
        factor = -1 if isinstance(model.factor, UnsetType) else round(model.factor * 1000)
        return *values, factor, int(given(model.jitter, -1)), *map(to_ms, model.delays_s or ())
    if model.for_s is not UNSET:
        return values
    return values[:3] if max(values) >= 0 else None


def patched_retry(spec: JobSpec, changes: Retry) -> RetryDefault | None:
    """Return the stored form of a job's policy with `changes` applied. Raise `InvalidRequest` if the result is not a valid policy."""
    current = msgspec.to_builtins(job_retry(spec))
    if changes.max_backoff_s is UNSET and given(changes.initial_backoff_s, 0) > current.get("max_backoff_s", 0):
        current.pop("max_backoff_s", None)
    merged = Retry(**merge_into_job_retry(current, msgspec.to_builtins(changes)))
    faults: list[Fault] = []
    check_retry(merged, faults)
    if faults:
        raise refuse(faults)
    return store_retry(merged)


def queue_retry(retry: RetryDefault | None) -> DefaultRetryInfo | UnsetType:
    """Render a queue's policy with only the fields that were given."""
    if retry is None:
        return UNSET
    max_attempts, initial_ms, max_ms, for_ms, *_ = *retry, -1
    return DefaultRetryInfo(
        max_attempts=UNSET if max_attempts < 0 or for_ms >= 0 else max_attempts,
        initial_backoff_s=_seconds(initial_ms),
        max_backoff_s=_seconds(max_ms),
        for_s=_seconds(for_ms),
        **_curve_fields(curve_of(retry) or RetryCurve()),
    )


def job_retry(spec: JobSpec) -> RetryInfo:
    """Render a job's policy, with its number of attempts and any backoffs that apply by default."""
    return _job_retry(spec.max_attempts, spec.initial_backoff_ms, spec.max_backoff_ms, spec.retry_for_ms, spec.retry_curve)


@lru_cache(maxsize=1_024)
def _job_retry(max_attempts: int, initial_ms: int, max_ms: int, for_ms: int, curve: RetryCurve | None) -> RetryInfo:
    if curve is not None and curve.delays_ms:
        initial_ms = max_ms = -1
    elif curve is not None:
        initial_ms, max_ms = curve.first_ms, curve.max_ms if curve.is_exact else curve.longest_ms
    return RetryInfo(
        max_attempts=max_attempts,
        initial_backoff_s=_seconds(initial_ms),
        max_backoff_s=_seconds(max_ms),
        for_s=_seconds(for_ms),
        **_curve_fields(curve or RetryCurve()),
    )


def _curve_fields(curve: RetryCurve) -> dict[str, Any]:
    whole_factor, thousandths = divmod(curve.factor_thousandths, 1000)
    factor = curve.factor_thousandths / 1000 if thousandths else whole_factor
    return {
        "delays_s": [to_seconds(delay_ms) for delay_ms in curve.delays_ms] or UNSET,
        "factor": UNSET if curve.factor_thousandths < 0 else factor,
        "jitter": UNSET if curve.jitter < 0 else bool(curve.jitter),
    }


def _seconds(ms: int) -> float | UnsetType:
    return UNSET if ms < 0 else to_seconds(ms)
