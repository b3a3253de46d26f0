"""`wheelsched jobs copy` for many jobs: reads them, shows a preview, creates the copies and reports the result."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import cache, lru_cache
from typing import Any, Final

import click

from wheelsched.cli.jobs.bulk_preview import show_table
from wheelsched.cli.jobs.job_copy_plan import CopyPlan, CopyPlanEntry, temporary_plan
from wheelsched.cli.jobs.job_copy_rules import DEFAULT_KEY, CopyRules, OriginalJob, celery_obstacle, copy_id, may_be_finished_celery_task
from wheelsched.cli.jobs.short_ids import full_id
from wheelsched.cli.shared.batch_requests import BatchSendResult, concurrently, describe_existing, is_rejection, send, warn_of_failed
from wheelsched.cli.shared.blob_transfer import download_payload, upload_again
from wheelsched.cli.shared.errors import FAILURE, NOT_FOUND, OK, UNREACHABLE, USAGE, CommandFailed, failure_of
from wheelsched.cli.shared.node_client import NodeConnection
from wheelsched.cli.shared.options import CommandContext, require_confirmation
from wheelsched.cli.shared.output import advancer, print_notice, printable
from wheelsched.client.access import AccessOptions
from wheelsched.core.errors import JobFinished, NotFound, WheelschedError
from wheelsched.core.ids import parse_job_id
from wheelsched.core.instants import format_instant, parse_instant

# DEAD is not among these, because a redrive runs such a job again without leaving an original behind.
_NOT_RUN: Final = ("CANCELLED", "SKIPPED")
_UNFINISHED: Final = ("SCHEDULED", "QUEUED", "RETRYING", "RUNNING")
_GROUPS_SHOWN: Final = 20
_BLOBS_REMEMBERED: Final = 1_024
# The starts of the names of the queue settings that restrain or hide jobs. Copies must not arrive before them.
_GUARDS: Final = ("paused", "private", "ordered_keys", "max_concurrency", "rate_", "callback_rewrites", "retry")


@dataclass(frozen=True, slots=True)
class CopySelection:
    """The jobs to copy: `job_ids`, or those that match `chosen`, which has the parameters of `jobs.list`. The times narrow either."""

    job_ids: tuple[str, ...]
    chosen: dict[str, Any]
    finished_from_ms: int | None
    finished_to_ms: int | None

    @property
    def is_whole_tenant(self) -> bool:
        return not (self.job_ids or self.chosen.keys() - {"upcoming_runs"}) and self.includes(None)

    def includes(self, finished_at: datetime | None) -> bool:
        if finished_at is None:
            return self.finished_from_ms is None and self.finished_to_ms is None
        at_ms = round(finished_at.timestamp() * 1_000)
        return at_ms >= (self.finished_from_ms or 0) and (self.finished_to_ms is None or at_ms < self.finished_to_ms)


class BulkCopy:
    """Copies jobs to the tenant of `session`, from that same tenant or from the one of that name at `source_url`."""

    def __init__(self, session: CommandContext, rules: CopyRules, source_url: str | None, source_access: AccessOptions) -> None:
        self._session, self._rules = session, rules
        self._tenant = _check_access(session.remote, "read", "produce")
        self._source = session.remote
        self._guards = cache(self._read_guards)
        if source_url is not None:
            with self._naming_source():
                self._source = NodeConnection(source_url, {**source_access, "tenant": self._tenant}, is_source=True)
                _check_access(self._source, "read")

    @contextmanager
    def _naming_source(self) -> Iterator[None]:
        """Say in an error that it came from the source, if that is another cluster."""
        try:
            yield
        except (CommandFailed, WheelschedError) as error:
            if not self._rules.has_source or (failure := failure_of(error)) is None:
                raise
            hint = "\n--source-url gets only the token in --source-token-file" if failure.code == "unauthenticated" else ""
            raise CommandFailed(f"at the source: {failure.message}{hint}", exit_code=failure.exit_code, code=failure.code) from error

    def run(self, selection: CopySelection, *, dry_run: bool, yes: bool, discard: bool | None) -> int:
        """Copy the jobs and return the exit code. `discard` says whether to delete dead originals, and None leaves that to a prompt."""
        if discard:
            _check_access(self._session.remote, "operate")
        with temporary_plan() as plan:
            plan.fill(self._read(selection))
            if plan.is_empty() and not selection.is_whole_tenant:
                raise self._no_match_error(selection)
            count = plan.counts("copy").total()
            self._show_preview(plan, count)
            self._check_queues(plan)
            self._check_key_order(plan)
            sent: BatchSendResult[str] = BatchSendResult()
            if count and not dry_run:
                require_confirmation(yes or bool(selection.job_ids), f"copy {count} jobs")
                sent = send(
                    self._session,
                    "/v1/jobs:batch",
                    "jobs",
                    self._requests(plan),
                    doing="copying jobs",
                    done="jobs copied",
                    resume_hint="repeat the command to continue; it creates no duplicates",
                    on_refused=lambda job_id, problem: plan.note_failure(job_id, f"its copy was rejected: {problem.get('detail')}"),
                    on_expired=plan.keep_original,
                    is_done=lambda _, result: result.status == 201,
                    total=count,
                )
            code = self._report(plan, sent, count if dry_run else None)
            if not dry_run:
                self._settle_dead_originals(plan, discard, may_ask=not yes)
            return code

    # Planning.

    @property
    def _statuses(self) -> tuple[str, ...]:
        """The statuses that a filter selects."""
        return self._rules.statuses or (_UNFINISHED if self._rules.has_source else _NOT_RUN)

    def _no_match_error(self, selection: CopySelection) -> CommandFailed:
        *others, last = self._statuses
        statuses = f"{', '.join(others)} or {last}" if others else last
        subject = "none of these jobs" if selection.job_ids else f"no {statuses} job of tenant {self._tenant}"
        place = " at the source" if self._rules.has_source else ""
        message = f"{subject}{place} matches the filter, so nothing was copied; check its names and times with `wheelsched jobs list`"
        return CommandFailed(message, exit_code=NOT_FOUND, code="not-found")

    def _read(self, selection: CopySelection) -> Iterator[tuple[CopyPlanEntry, set[str]]]:
        """Yield the plan for each selected job, and the ids of its copies. Each job is fetched, because a list does not mark flows."""
        with self._session.output.progress() as bar:
            advance = advancer(bar, "reading jobs", len(selection.job_ids) or None)
            for planned in concurrently(lambda job_id: self._examine(job_id, selection), self._selected_ids(selection)):
                advance(1)
                if planned is not None:
                    yield planned

    def _selected_ids(self, selection: CopySelection) -> Iterator[str]:
        source, chosen = CommandContext(self._source, self._session.output), dict(selection.chosen)
        with self._naming_source():
            if selection.job_ids:
                yield from (full_id(source, job_id) for job_id in selection.job_ids)
                return
            chosen["status"] = self._statuses
            if self._rules.has_source:
                chosen.setdefault("upcoming_runs", False)  # a schedule that is stored again creates its own next run
            if chosen.get("parent"):
                chosen["parent"] = full_id(source, chosen["parent"])
            jobs = source.client.jobs.iterate(view="basic", **chosen)
            yield from (job.job_id for job in jobs if selection.includes(job.finished_at))

    def _examine(self, job_id: str, selection: CopySelection) -> tuple[CopyPlanEntry, set[str]] | None:
        """Return the plan for a job and the ids of its copies, or None if it is not selected."""
        with self._naming_source():
            job = _fetch(self._source, job_id) if parse_job_id(job_id) else None
        if job is None:
            return CopyPlanEntry(printable(job_id), "refused", "it was not found"), set()
        is_wanted = not self._rules.statuses or job["status"] in self._rules.statuses
        if not is_wanted or not selection.includes(job["finished_at"] and datetime.fromisoformat(job["finished_at"])):
            return None
        own_copy = copy_id(job, self._tenant, self._rules.key)
        return self._decide(job, own_copy, is_named=bool(selection.job_ids)), {own_copy, copy_id(job, self._tenant, DEFAULT_KEY)}

    def _decide(self, job: OriginalJob, own_copy: str, *, is_named: bool) -> CopyPlanEntry:
        job_id, status = job["job_id"], job["status"]
        is_dead_here = status == "DEAD" and not self._rules.has_source
        if (copy := _fetch(self._session.remote, own_copy)) is not None:
            return CopyPlanEntry(job_id, "existing", copy["status"], is_dead_here=is_dead_here and copy["status"] not in _NOT_RUN)
        original = _fetch(self._session.remote, job_id) if self._rules.has_source else None
        if not is_named and (original or job).was_replaced:  # Its copy would run after the newer job, with an older payload.
            return CopyPlanEntry(job_id, "left_out", "replaced by newer jobs")
        if original is not None:
            # The source is an earlier state of the destination. The job is lost only if it was cancelled, or had already finished then.
            has_same_outcome = "finished_at" in job and original["status"] == status
            if original["status"] != "CANCELLED" and not has_same_outcome:
                return CopyPlanEntry(job_id, "left_out", f"{original['status']} at the destination")
        if reason := self._rules.obstacle(job) or self._celery_obstacle(job):
            remark = f" (schedule {job['schedule']}, due {job.due_at()})" if "schedule" in job else ""
            return CopyPlanEntry(job_id, "refused", f"it is {reason}", remark)
        is_ordered = "job_key" in job and any("ordered_keys" in guards for guards in self._guards(job["queue"]))
        due_at = job.due_at(is_ordered=is_ordered)
        return CopyPlanEntry(
            job_id,
            "copy",
            status,
            queue=job["queue"],
            task=job["labels"].get("task"),
            due_ms=parse_instant(due_at),
            fire_ms=parse_instant(job["fire_at"]),
            created_ms=parse_instant(job["created_at"]),
            payload_ref=job["payload_ref"],
            request=self._rules.request(job, due_at),
            ordered_key=job["job_key"] if is_ordered else None,
            is_dead_here=is_dead_here,
        )

    def _celery_obstacle(self, job: OriginalJob) -> str | None:
        if may_be_finished_celery_task(job):
            with self._naming_source(), suppress(NotFound):  # a lost blob is reported when it is copied
                return celery_obstacle(bytes(job.raw["payload"]) if "payload" in job else download_payload(self._source, job["job_id"]))
        return None

    def _show_preview(self, plan: CopyPlan, count: int) -> None:
        """Describe the plan on stderr, and warn of anything that the user may not expect."""
        if count and not self._session.output.as_json:
            groups = plan.largest_groups(_GROUPS_SHOWN)
            rows: list[tuple[object, ...]] = [(*group[:4], *map(format_instant, group[4:])) for group in groups]
            if others := count - sum(group[0] for group in groups):
                rows.append((others, "(others)", None, None, None, None))
            show_table((">JOBS", "QUEUE", "~TASK", "STATUS", "FIRST DUE", "LAST DUE"), rows)
        later = plan.count_due_after(time.time_ns() // 1_000_000)
        if later and self._rules.keep_time is None:
            remedy = "add --keep-time to keep their times, or --no-keep-time to run their copies now"
            raise CommandFailed(f"{later} of these jobs were due later; {remedy}", exit_code=USAGE, code="usage")
        if later < count and self._rules.keep_time:
            print_notice(f"The time of {count - later} jobs has passed, so their copies are due now.")
        for reason, jobs in plan.counts("refused").items():
            print_notice(f"warning: {jobs} cannot be copied: {reason}")

    def _check_queues(self, plan: CopyPlan) -> None:
        """Raise `Forbidden` if the token may not use one of the queues, and warn of those that would treat the copies differently."""
        for queue in plan.queues():
            here, there = self._guards(queue)
            if lacking := there - here:
                print_notice(f"warning: queue {queue} has these only at the source: {', '.join(sorted(lacking))}")

    def _read_guards(self, queue: str) -> tuple[set[str], set[str]]:
        """Return the names of a queue's restraining settings at the destination, and at the source."""
        here = _guards_of(self._session.remote, queue)
        with self._naming_source():
            return here, _guards_of(self._source, queue) if self._rules.has_source else here

    def _check_key_order(self, plan: CopyPlan) -> None:
        """Warn of ordered keys that already have other jobs, because a copy cannot be placed before a job that is due."""

        def unfinished_jobs(place: tuple[str, str]) -> tuple[str, list[str]]:
            queue, key = place
            return key, [job.job_id for job in self._session.client.jobs.list(queue=queue, job_key=key, view="basic").items]

        taken = (key for key, job_ids in concurrently(unfinished_jobs, plan.ordered_keys()) if not all(map(plan.is_copy, job_ids)))
        if (first := next(taken, None)) is not None:
            count = 1 + sum(1 for _ in taken)
            print_notice(f"warning: {count} ordered job keys, such as {printable(first)}, have other jobs, which may run before the copies")

    # Copying.

    def _settle_dead_originals(self, plan: CopyPlan, discard: bool | None, *, may_ask: bool) -> None:
        """Discard the dead letters that have a copy if the user wants that, as after a single copy."""
        if not (count := sum(1 for _ in plan.dead_originals())):
            return
        if discard is None and may_ask and sys.stdin.isatty() and sys.stdout.isatty():
            discard = click.confirm(f"discard the {count} dead originals?", err=True)
        if discard:
            self._session.output.say(f"{sum(concurrently(self._discard, plan.dead_originals()))} dead originals discarded")
        elif discard is None:
            print_notice(f"{count} dead originals are kept, so a redrive would run them again; repeat the command with --discard")

    def _discard(self, job_id: str) -> bool:
        with suppress(NotFound, JobFinished):  # somebody else has discarded or redriven it
            self._session.client.jobs.discard(job_id)
            return True
        return False

    def _requests(self, plan: CopyPlan) -> Iterator[tuple[str, bytes]]:
        """Yield each job's id and the request for its copy, after uploading its blob if it has one."""
        current = ""

        @lru_cache(maxsize=_BLOBS_REMEMBERED)
        def new_ref(old_ref: str) -> str:
            return upload_again(self._session.remote, download_payload(self._source, current), old_ref)

        for job in plan.to_copy():
            current, request = job.job_id, job.request
            if job.payload_ref:
                try:
                    request = b'{"payload_ref":"%b",%b' % (new_ref(job.payload_ref).encode(), request[1:])
                except WheelschedError as error:
                    if not is_rejection(error):
                        raise
                    plan.note_failure(job.job_id, f"its blob could not be copied: {error.detail}")
                    continue
            yield job.job_id, request

    def _report(self, plan: CopyPlan, sent: BatchSendResult[str], would_copy: int | None) -> int:
        """Print the result and return the exit code. `would_copy` is None unless this is a dry run."""
        output, existing, left_out = self._session.output, plan.counts("existing") + sent.existing, plan.counts("left_out")
        failed = 0
        for job_id, detail in plan.not_copied():
            output.say(f"{job_id}: {detail}")
            failed += 1
        for reason, jobs in left_out.items():
            output.say(f"{jobs} left out: {reason}")
        done = f"{sent.done} jobs copied" if would_copy is None else f"would copy {would_copy} jobs"
        output.say(f"{done}, {failed} not copied{describe_existing(existing)}")
        if output.as_json:
            refused = [{"job_id": job_id, "detail": detail} for job_id, detail in plan.not_copied()]
            counts = {"copied": sent.done} | ({} if would_copy is None else {"would_copy": would_copy})
            output.document({**counts, "existing": dict(existing), "left_out": dict(left_out), "refused": refused})
        warn_of_failed(existing, "to copy their originals again, give a new --key")
        if sent.stopped is not None:
            raise sent.stopped
        return FAILURE if failed else OK


def _check_access(remote: NodeConnection, *scopes: str) -> str:
    """Return the name of the tenant that a connection acts in. Raise if the node, the tenant or one of the token's scopes is missing."""
    try:
        identity = remote.get("/v1/session")
    except NotFound as error:
        if error.detail.startswith("tenant "):
            raise
        identity = None
    if not isinstance(identity, Mapping) or "scopes" not in identity:
        raise CommandFailed(f"{remote.url} is not the URL of a wheelsched node", exit_code=UNREACHABLE, code="unreachable")
    if "admin" not in identity["scopes"] and (lacking := [scope for scope in scopes if scope not in identity["scopes"]]):
        raise CommandFailed(f"the token lacks the {lacking[0]} scope, which a copy of many jobs needs", code="forbidden")
    return str(identity["tenant"] or remote.tenant or "default")


def _fetch(remote: NodeConnection, job_id: str) -> OriginalJob | None:
    try:
        return OriginalJob(remote.client.request("GET", f"/v1/jobs/{job_id}"))
    except NotFound:
        return None


def _guards_of(remote: NodeConnection, name: str) -> set[str]:
    try:
        queue = json.loads(remote.client.request("GET", f"/v1/queues/{name}"))
    except NotFound:
        return set()
    return {
        setting for setting, value in (queue["settings"] | {"paused": queue["paused"]}).items() if value and setting.startswith(_GUARDS)
    }
