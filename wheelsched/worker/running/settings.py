"""The settings of one run of a worker, as `App` and the command line have resolved them."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from dataclasses import asdict, dataclass, field

from wheelsched.client import AsyncClient, Codec
from wheelsched.client.access import AccessOptions
from wheelsched.worker.attempt.links import JobLogs
from wheelsched.worker.tasks.schedules import SchedulePolicy


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """When to replace a pool process or the worker itself. See `App` for their meanings."""

    max_jobs_per_process: int | None = None
    max_memory_mb_per_process: float | None = None
    max_jobs: int | None = None
    max_memory_mb: float | None = None
    max_abandoned: int = 20

    def __post_init__(self) -> None:
        for name, value in asdict(self).items():
            least = 0 if name == "max_abandoned" else 1
            if (value is not None or not least) and (isinstance(value, bool) or not isinstance(value, int | float) or not value >= least):
                raise ValueError(f"{name} must be a number of at least {least}, not {value!r}")


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSettings:
    base_urls: tuple[str, ...]
    worker: str
    slots: int
    lease_s: float
    wait_s: float
    grace_s: float
    timeout_s: float
    access: AccessOptions = field(repr=False)
    schedules: SchedulePolicy = field(default_factory=SchedulePolicy)
    application: str | None = None
    codec: Codec | None = None
    strict_order: bool = False
    job_logs: JobLogs = "failed"
    limits: Limits = field(default_factory=Limits)
    # False for the handlers in `commands/`, which limit the time that they take to stop.
    abandons_handlers: bool = True
    # If this is above `lease_s`, a lease grows with its attempt's age up to this length.
    lease_s_max: float = 0.0
    # Stores schedules that no task declares, such as a crontab's. It is cancelled when the worker stops claiming.
    schedule_keeper: Callable[[AsyncClient], Coroutine[object, object, None]] | None = None
