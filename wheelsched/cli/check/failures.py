"""Counts the jobs that died or were skipped in a period, and the occurrences that never had a job."""

from __future__ import annotations

import base64
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Final
from urllib.parse import urlsplit

from wheelsched.cli.check.findings import FailureKey, FailureTally, ReadPosition
from wheelsched.cli.check.news import OVERLAP_MS
from wheelsched.cli.check.tenant_api import Document, TenantApi
from wheelsched.core.errors import Forbidden, NotFound
from wheelsched.core.instants import format_instant, parse_instant

PAGES_MAX: Final = 1_000
SEEN_MAX: Final = 1_000
_RUN_PAGES_MAX: Final = 12
_CURSOR_TIME_BYTES: Final = 8
_REASON_LOOKUPS_MAX: Final = 100
_HOUR_MS: Final = 3_600_000
_FEED_KEEP_MS_MIN: Final = _HOUR_MS
_DUE_BEFORE_MS: Final = 24 * _HOUR_MS
_OVERLAP_REASONS: Final = ("overlap", "buffer_full", "replaced")
_INTENDED_REASONS: Final = ("paused", "shadow")
_SKIP_FIELDS: Final = ("job_id", "finished_at", "scheduled_for", "error_summary")


class FailureScan:
    """Reads the failures of one queue, or of the whole tenant if `queue` is empty, into `tallies`.

    With `--overdue`, `patience_ms` says for each queue how long a run may hold up its schedule, and `long_runs` has those that may have.
    """

    def __init__(
        self,
        api: TenantApi,
        queue: str,
        now_ms: int,
        *,
        ignored: Collection[str],
        paused: Collection[str],
        patience_ms: Mapping[str, int] | None = None,
        long_runs: Collection[Document] = (),
    ) -> None:
        self._api, self._queue, self._now_ms = api, queue, now_ms
        self._ignored, self._paused, self._patience_ms = ignored, paused, patience_ms or {}
        self._long_runs = long_runs
        self._reasons: dict[str, str] = {}  # by error summary
        self.tallies: dict[FailureKey, FailureTally] = {}
        self.is_cut_short = False

    def run(self, position: ReadPosition) -> ReadPosition:
        """Count the failures after `position`, and return the next position."""
        seen: dict[str, int] = {}
        skips = defaultdict[tuple[str, FailureKey], list[Document]](list)
        for job in self._candidates(position.from_ms):
            at_ms = parse_instant(job["finished_at"])
            identity = _identity_of(job)
            if at_ms < position.from_ms or identity in seen:
                continue
            seen[identity] = at_ms
            if identity in position.seen or (key := self._key_of(job)) is None:
                continue
            if key.kind == "skipped" and "schedule" in job and "flow_task" not in job:
                skips[job["schedule"], key].append({name: job.get(name) for name in _SKIP_FIELDS})
            else:
                self._add(key, FailureTally(1, at_ms, at_ms, job["job_id"]))
        for (schedule, key), jobs in skips.items():
            missed, overlapping = self._split_by_reason(jobs)
            if missed:
                self._count_missed(schedule, key, missed)
            if overlapping and key.queue not in self._paused:
                count = self._count_behind_overdue_run if key.queue in self._patience_ms else self._count_overlapping
                count(schedule, key._replace(kind="overlap"), overlapping)
        for run in self._long_runs:
            identity, overdue_at_ms = f"{run['job_id']} overdue", _started_ms(run) + self._patience_ms[run["queue"]]
            if position.from_ms <= overdue_at_ms <= self._now_ms:
                seen[identity] = overdue_at_ms
                if identity not in position.seen:
                    self._count_earlier_skips(run, position)
        from_ms = max(position.from_ms, self._now_ms - OVERLAP_MS)
        if len(seen) > SEEN_MAX:
            from_ms = max(from_ms, sorted(seen.values())[-SEEN_MAX])
        return ReadPosition(from_ms, frozenset(identity for identity, at_ms in seen.items() if at_ms >= from_ms))

    def list_deaths(self, from_ms: int) -> dict[FailureKey, dict[str, int]]:
        """Return when each dead letter died, by its group and id. This covers at least the time since `from_ms`."""
        deaths = defaultdict[FailureKey, dict[str, int]](dict)
        for job in self._candidates(from_ms):
            if job["status"] == "DEAD" and (key := self._key_of(job)):
                deaths[key][job["job_id"]] = parse_instant(job["finished_at"])
        return deaths

    def _key_of(self, job: Document) -> FailureKey | None:
        """Return the job's group, or None if it is ignored."""
        if is_ignored(job, self._ignored):
            return None
        return FailureKey(self._api.tenant, job["queue"], _work_of(job, _names_of(job)), "dead" if job["status"] == "DEAD" else "skipped")

    def _add(self, key: FailureKey, tally: FailureTally) -> None:
        self.tallies[key] = tally.plus(self.tallies.get(key))

    def _candidates(self, from_ms: int) -> Iterator[Document]:
        """Yield the jobs that failed since `from_ms`, and some others. Only the order `activity` finds them without reading old ones."""
        for page in self._job_pages(order="activity"):
            yield from page["jobs"]
            if page["next_cursor"] and activity_reached_ms(page["next_cursor"]) < from_ms:
                return
        if self._now_ms - from_ms > _FEED_KEEP_MS_MIN and not self.is_cut_short:  # The period's first events may have expired.
            for page in self._job_pages(order="desc", **{"from": format_instant(max(from_ms - _DUE_BEFORE_MS, 0))}):
                yield from page["jobs"]

    def _job_pages(self, **query: str) -> Iterator[Document]:
        pages = self._api.pages("/v1/jobs", queue=self._queue, status=("DEAD", "SKIPPED"), view="basic", **query)
        yield from islice(pages, PAGES_MAX)
        self.is_cut_short = next(pages, None) is not None

    def _split_by_reason(self, jobs: list[Document]) -> tuple[list[Document], list[Document]]:
        """Return a schedule's missed runs, and those that were skipped for overlap. A job's events say which, even in a private queue."""
        missed, overlapping = list[Document](), list[Document]()
        reason, lookups = "", 0
        for job in jobs:
            if job["error_summary"] in self._reasons:
                reason = self._reasons[job["error_summary"]]
            elif lookups < _REASON_LOOKUPS_MAX:  # Further jobs are taken to have their neighbour's reason.
                lookups += 1
                with suppress(NotFound):
                    events = self._api.get(f"/v1/jobs/{job['job_id']}/events")["events"]
                    reason = next((event["detail"] for event in events if event["to"] == "SKIPPED"), "")
                    if job["error_summary"]:
                        self._reasons[job["error_summary"]] = reason
            (overlapping if reason in _OVERLAP_REASONS else missed).append(job)
        return missed, overlapping

    def _count_missed(self, schedule: str, key: FailureKey, jobs: list[Document]) -> None:
        """Count missed runs. Only an outage's first occurrence has a job, and the others are recorded when that job is skipped."""
        outages = [(parse_instant(job["scheduled_for"] or job["finished_at"]), parse_instant(job["finished_at"])) for job in jobs]
        for job, (due_ms, _) in zip(jobs, outages, strict=True):
            self._add(key, FailureTally(1, due_ms, due_ms, job["job_id"]))
        earliest_ms = min(outages)[0]
        for page in self._run_pages(schedule):
            for skipped in page["skipped"]:
                first_ms, last_ms = parse_instant(skipped["from"]), parse_instant(skipped["to"])
                if skipped["reason"] not in _INTENDED_REASONS and any(start < first_ms <= end for start, end in outages):
                    self._add(key, FailureTally(skipped["count"], first_ms, last_ms, self.tallies[key].job_id))
            if any(parse_instant(run["fire_at"]) < earliest_ms for run in page["jobs"]):
                return

    def _count_overlapping(self, schedule: str, key: FailureKey, jobs: list[Document]) -> None:
        """Count skips for overlap, unless a run has succeeded in the last hour. The job to look at is the one that is still running."""
        running_id, started_ms = "", 0
        for run in (run for page in self._run_pages(schedule) for run in page["jobs"]):
            if run["status"] == "RUNNING":
                running_id = run["job_id"]
                if run["attempt"] == 1 and "started_at" in run:
                    started_ms = parse_instant(run["started_at"])
            elif run["status"] in ("SUCCEEDED", "DEAD") and parse_instant(run["finished_at"]) < self._now_ms - _HOUR_MS:
                break
            elif run["status"] == "SUCCEEDED":
                return
        self._count_skips_since(started_ms, running_id, key, jobs)

    def _count_behind_overdue_run(self, schedule: str, key: FailureKey, jobs: list[Document]) -> None:
        """Count skips for overlap behind a run that has taken too long. One that waits, retries or has died is reported as such."""
        pages = self._api.pages("/v1/jobs", queue=key.queue, schedule=schedule, status=("RUNNING", "CANCEL_REQUESTED"), view="basic")
        for run in (run for page in islice(pages, _RUN_PAGES_MAX) for run in page["jobs"]):
            if self._now_ms - _started_ms(run) >= self._patience_ms[key.queue]:
                self._count_skips_since(_started_ms(run), run["job_id"], key, jobs)
                return

    def _count_earlier_skips(self, run: Document, position: ReadPosition) -> None:
        """Count the skips that earlier checks passed over, because `run` was not overdue yet. The next one may be days away."""
        if run["queue"] in self._paused or (key := self._key_of(run)) is None:
            return
        query = {"queue": run["queue"], "schedule": run["schedule"], "status": "SKIPPED", "view": "basic", "from": run["fire_at"]}
        jobs = (job for page in islice(self._api.pages("/v1/jobs", **query), _RUN_PAGES_MAX) for job in page["jobs"])
        earlier = [job for job in jobs if parse_instant(job["finished_at"]) < position.from_ms or _identity_of(job) in position.seen]
        _, overlapping = self._split_by_reason([{name: job.get(name) for name in _SKIP_FIELDS} for job in earlier])
        self._count_skips_since(_started_ms(run), run["job_id"], key._replace(kind="overlap"), overlapping)

    def _count_skips_since(self, started_ms: int, running_id: str, key: FailureKey, jobs: list[Document]) -> None:
        for job in jobs:
            # An earlier skip belongs to a wait that is over, such as a pause.
            if (at_ms := parse_instant(job["finished_at"])) > started_ms:
                self._add(key, FailureTally(1, at_ms, at_ms, running_id or job["job_id"]))

    def _run_pages(self, schedule: str) -> Iterator[Document]:
        with suppress(NotFound, Forbidden):  # The schedule has been deleted, or moved to another queue.
            yield from islice(self._api.pages(f"/v1/schedules/{schedule}/runs"), _RUN_PAGES_MAX)


def activity_reached_ms(cursor: str) -> int:
    """Return how far back a listing by activity has read, which is the start of its position (`services/diagnostics/recent_jobs.py`).

    A page without a match has no other sign of that, and a healthy tenant's check would otherwise scan a whole day of events.
    """
    return int.from_bytes(base64.urlsafe_b64decode(cursor + "==")[:_CURSOR_TIME_BYTES])


def is_ignored(job: Document, ignored: Collection[str]) -> bool:
    """Return whether `--ignore` names the job's schedule, task or callback host."""
    return any(name in ignored for name in _names_of(job).values())


def _identity_of(job: Document) -> str:
    return f"{job['job_id']} {job['version']}"  # A job can die again after a redrive.


def _started_ms(run: Document) -> int:
    """Return since when a run has been going. A redriven one keeps its first start, but is due anew."""
    return max(parse_instant(run[name]) for name in ("fire_at", "started_at") if name in run)


def _names_of(job: Document) -> dict[str, str]:
    """Return the job's schedule, task and callback host, as far as it has them."""
    host = urlsplit(job["target"].get("url", "")).netloc.rpartition("@")[2]
    names = {"schedule": job.get("schedule"), "task": job["labels"].get("task"), "callback host": host}
    return {kind: name for kind, name in names.items() if name}


def _work_of(job: Document, names: dict[str, str]) -> str:
    parts = [f"{kind} {name}" for kind, name in islice(names.items(), 1)]
    if "flow_task" in job:
        parts.append(f"flow task {job['flow_task']}")
    return ", ".join(parts)
