"""The rule of `--overdue`: work that has waited too long is a problem whatever the cause, and a queue that is only busy is not."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import islice, takewhile
from typing import Final

from wheelsched.cli.check.failures import is_ignored
from wheelsched.cli.check.replacements import ReplacedJobs, has_only_waited, window_end_ms, work_of
from wheelsched.cli.check.tenant_api import Document, TenantApi
from wheelsched.core.errors import NotFound
from wheelsched.core.instants import format_instant, parse_instant
from wheelsched.core.problems import PROBLEMS

_HELD_RUN_CODES: Final = ("overlap", "schedule-cap")  # A buffered run and a flow at its schedule's limit wait as SCHEDULED.
_FAILED_OUTCOMES: Final = ("retryable_failure", "timed_out", "lease_expired")
_DATE_ERROR_MS: Final = 60_000  # The check's time comes from an earlier response, so a queued job may seem not to be due yet.
_PAGES_MAX: Final = 3  # 1,110 jobs
_LOOKUPS_MAX: Final = 20
_RETRIES_KEPT: Final = 100  # in the history of a job with `retry.for_s`


def busy_codes(queue: Document) -> tuple[str, ...]:
    """Return the codes that only say why jobs wait their turn. A worker whose slots are all in use does not poll."""
    cases = ("always", "if jobs are running") if queue["running"] else ("always",)
    return tuple(kind.code for kind in PROBLEMS.values() if kind.means_busy in cases)


def patience_ms(queue: Document, overdue_ms: int) -> int:
    """Return how long the queue's work may wait before it is overdue."""
    return max(overdue_ms, int(queue["settings"]["late_after_s"] * 1000))


def count_jobs(queue: Document, *statuses: str) -> int:
    return sum(sum(queue["depth"][status].values()) for status in statuses)


class OverdueSearch:
    """Looks for overdue work among a queue's oldest jobs.

    The queue's `oldest_ready_age_s` would not do. It omits the jobs behind a job key or a schedule's limit, and includes those whose
    flexible window is still open.
    """

    def __init__(self, api: TenantApi, queue: Document, now_ms: int, overdue_ms: int, ignored: Collection[str]) -> None:
        self._api, self._queue, self._now_ms, self._ignored = api, queue, now_ms, ignored
        self._patience_ms = patience_ms(queue, overdue_ms)
        self._before_ms = max(now_ms - self._patience_ms, 0)
        self._queued: list[Document] = []
        self.is_retry_running = False  # whether an attempt is under way that decides if its job is still failing

    def describe_waiting(self) -> str:
        """Describe a job that has waited for too long, or return an empty string."""
        for job in islice(filter(self._may_be_overdue, self._waiting()), _LOOKUPS_MAX):
            with suppress(NotFound):
                wait = self._api.get(f"/v1/jobs/{job['job_id']}/waiting")  # Only this says when a retry or a snooze became due.
                since_ms = parse_instant(wait["since"])
                is_held = any(reason["code"] in _HELD_RUN_CODES for reason in wait["reasons"])
                if self._waits_since_fire_at(job):
                    since_ms = parse_instant(job["fire_at"])
                elif wait["status"] == "SCHEDULED":
                    since_ms = max(since_ms, parse_instant(job["fire_at"]))
                if (wait["status"] == "QUEUED" or is_held) and since_ms <= self._before_ms:
                    return self._describe(f"{job['job_id']} has", self._now_ms - since_ms, wait)
        for job, wait_ms in islice(self._overdue_replacements(), _LOOKUPS_MAX):
            with suppress(NotFound):
                wait = self._api.get(f"/v1/jobs/{job['job_id']}/waiting")
                if wait["status"] in ("QUEUED", "SCHEDULED", "CANCELLED"):  # It may have been replaced again since it was listed.
                    return self._describe(f"{job['job_id']} and the jobs that it replaced have", wait_ms, wait)
        return ""

    def describe_failing(self) -> str:
        """Describe a job that has kept failing for too long, or return an empty string. Call `describe_waiting` first."""
        retried = (job for jobs in (self._started, self._queued) for job in jobs if job["attempt"] > 1)
        for job in islice(retried, _LOOKUPS_MAX):
            failures_ms = self._failure_times_ms(job)
            if len(failures_ms) < 2 or failures_ms[0] > self._before_ms:
                continue
            if job["status"] == "RUNNING" and failures_ms[-1] - failures_ms[0] < self._patience_ms:
                self.is_retry_running = True
                continue
            return f"{job['job_id']} has been failing for {format_age(self._now_ms - failures_ms[0])}, in {job['attempt']:,} attempts"
        return ""

    def list_long_runs(self) -> list[Document]:
        """Return each schedule's oldest run that is going, if it was due long enough ago to be overdue."""
        runs = (job for job in reversed(self._started) if job["status"] == "RUNNING" and "schedule" in job and "flow_task" not in job)
        return list({run["schedule"]: run for run in runs}.values())

    @cached_property
    def _started(self) -> list[Document]:
        return list(self._oldest("RETRYING", "RUNNING"))

    def _waiting(self) -> Iterator[Document]:
        yield from self._oldest("QUEUED")
        if self.list_long_runs():
            yield from (job for job in self._oldest("SCHEDULED") if "schedule" in job)

    def _describe(self, subject: str, wait_ms: int, wait: Document) -> str:
        counts = f"{count_jobs(self._queue, 'QUEUED'):,} queued, {self._queue['running']:,} running"
        causes = ", ".join(dict.fromkeys(reason["code"] for reason in wait["reasons"]))
        return f"{subject} waited for {format_age(wait_ms)}{causes and f' ({causes})'}; {counts}"

    def _overdue_replacements(self) -> Iterator[tuple[Document, int]]:
        """Yield the waiting jobs that are overdue together with the jobs that they replaced, each with that whole wait."""
        if not count_jobs(self._queue, "CANCELLED"):
            return
        pages = self._pages(("QUEUED", "SCHEDULED"), self._now_ms + max(self._patience_ms, _DATE_ERROR_MS))
        if waiting := [job for jobs in pages for job in jobs if self._may_have_replaced(job)]:
            # A job that was replaced during its delay can have a due time that is still to come.
            due_by_ms = max(self._now_ms, *(parse_instant(job["fire_at"]) for job in waiting))
            replaced = ReplacedJobs(job for jobs in self._pages(("CANCELLED",), due_by_ms, order="desc") for job in jobs)
            waits = ((job, replaced.total_wait_ms(job, self._now_ms, self._patience_ms)) for job in waiting)
            yield from ((job, wait_ms) for job, wait_ms in waits if wait_ms >= self._patience_ms)

    def _may_have_replaced(self, job: Document) -> bool:
        is_future_run = job["status"] == "SCHEDULED" and "schedule" in job  # A run replaces another only when it fires.
        return work_of(job) is not None and not is_future_run

    def _oldest(self, *statuses: str) -> Iterator[Document]:
        for jobs in self._pages(statuses, self._before_ms):
            self._queued += [job for job in jobs if job["status"] == "QUEUED"]
            yield from jobs

    def _pages(self, statuses: tuple[str, ...], due_by_ms: int, order: str = "") -> Iterator[list[Document]]:
        if count_jobs(self._queue, *statuses):
            query = {"queue": self._queue["name"], "status": statuses, "to": format_instant(due_by_ms + 1), "view": "basic"}
            for page in islice(self._api.pages("/v1/jobs", **query, order=order), _PAGES_MAX):
                yield [job for job in page["jobs"] if not is_ignored(job, self._ignored)]

    def _may_be_overdue(self, job: Document) -> bool:
        is_in_window = parse_instant(job["run_at"]) <= self._now_ms < window_end_ms(job)
        return not is_in_window and (self._waits_since_fire_at(job) or parse_instant(job["updated_at"]) <= self._before_ms)

    def _waits_since_fire_at(self, job: Document) -> bool:
        """Return whether a job's wait counts from its due time, even if it was created later. It may have inherited that by its key."""
        return job["status"] == "QUEUED" and "job_key" in job and has_only_waited(job)

    def _failure_times_ms(self, job: Document) -> list[int]:
        """Return when the job's attempts have failed since its last snooze or redrive, oldest first."""
        try:
            attempts = self._api.get(f"/v1/jobs/{job['job_id']}/attempts")["attempts"]
        except NotFound:
            return []
        due_ms = parse_instant(job["fire_at"])  # A redrive sets this anew.
        ended = [each for each in attempts if each["outcome"] != "running" and parse_instant(each["started_at"]) >= due_ms]
        failed = takewhile(lambda each: each["outcome"] in _FAILED_OUTCOMES, reversed(ended))
        times_ms = [parse_instant(each["ended_at"]) for each in failed]
        if len(times_ms) == len(ended) >= _RETRIES_KEPT:
            times_ms.append(max(parse_instant(job["started_at"]), due_ms))  # This stands for the failures that the history has dropped.
        return sorted(times_ms)


def format_age(ms: int) -> str:
    if ms < 60_000:
        return f"{ms // 1000} s"
    hours, minutes = divmod(ms // 60_000, 60)
    return f"{hours:,} h {minutes} min" if hours else f"{minutes} min"
