"""`wheelsched jobs …`: create, inspect and change jobs."""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import IO, Any, Final, get_args

import click

from wheelsched.cli.jobs import flows, job_copy, job_logs
from wheelsched.cli.jobs.bulk import change_many, choice_options, filter_of, filter_options
from wheelsched.cli.jobs.job_results import show_succeeded, with_result
from wheelsched.cli.jobs.job_rows import arguments_of, error_of
from wheelsched.cli.jobs.short_ids import full_id, in_any_tenant
from wheelsched.cli.shared.batch_requests import count_failed, each, lines_of, once, report_lines, send
from wheelsched.cli.shared.callback_options import callback_options
from wheelsched.cli.shared.errors import FAILURE, OK, TIMED_OUT, CommandFailed
from wheelsched.cli.shared.node_client import BatchItemResult
from wheelsched.cli.shared.options import (
    DURATION,
    JSON,
    KEY,
    TIME,
    CommandContext,
    given_options,
    limit_option,
    remote_options,
    work_options,
)
from wheelsched.cli.shared.output import print_notice, short, short_error
from wheelsched.client import JobFailed
from wheelsched.core.error_line import error_line
from wheelsched.core.errors import Forbidden, JobFinished, NotFound
from wheelsched.core.schemas.enums import BulkVerb, OnConflictName, ParentWhenName

COLUMNS: Final = ("JOB", "QUEUE", "STATUS", "FIRE AT", ">ATTEMPT", "PRIORITY", "~LAST ERROR")
_WIDE_COLUMNS: Final = (*COLUMNS[:-1], "TASK", "~ARGUMENTS", "~LAST ERROR")


def job_cells(job: dict[str, Any]) -> tuple[object, ...]:
    error = None if "result_size" in job else short_error(job.get("last_error"))  # A large result has a placeholder error.
    return (job["job_id"], job["queue"], job["status"], job["fire_at"], job["attempt"], job["priority"], error)


def _wide_cells(job: dict[str, Any]) -> tuple[object, ...]:
    return (*job_cells(job)[:-1], job["labels"].get("task"), arguments_of(job), error_of(job))


@click.group()
def jobs() -> None:
    """Create, inspect and change jobs.

    \b
    Example:
      wheelsched jobs create letters --delay 10m
      wheelsched jobs list --queue letters --status SCHEDULED
    """


jobs.add_command(flows.clear)
jobs.add_command(job_copy.copy)
jobs.add_command(job_logs.logs)


def _job_options(command: Any) -> Any:
    """Add the options that `create` and `set` share."""
    command = work_options(command)
    command = click.option("--delay", "delay_s", type=DURATION, help="Run after this delay, such as 90, 10m or 2h30m.")(command)
    return click.option("--at", "run_at", type=TIME, help="Run at this time, such as 2026-11-01T07:00:00Z.")(command)


@jobs.command()
@click.argument("queue", required=False)
@callback_options
@flows.tasks_option
@_job_options
@click.option("--start-deadline", "start_deadline_s", type=DURATION, help="Skip the job if it has not started this long after it is due.")
@click.option("--job-key", help="Names what the job is about, such as invoice-7. Several jobs may share it.")
@click.option("--on-conflict", type=click.Choice(get_args(OnConflictName)), help="What to do if an unfinished job of its task has the key.")
@click.option("--max-delay", "max_delay_s", type=DURATION, help="With --on-conflict replace, the longest wait since the first request.")
@click.option("--parent", metavar="JOB_ID", help="Make it a child of this job. With --from, this applies to every job in the file.")
@click.option("--wait-for-children", is_flag=True, default=None, help="Make it a parent, which runs after `jobs close` and its children.")
@click.option("--close-within", "close_within_s", type=DURATION, help="How soon a parent must be closed. The default is 1h.")
@click.option("--when", type=click.Choice(get_args(ParentWhenName)), help="With ended, a parent runs even if children did not succeed.")
@click.option("--idempotency-key", "--key", "key", type=KEY, help="Identifies this request, so that repeating it creates no second job.")
@click.option(
    "--from",
    "source",
    type=click.File("rb"),
    metavar="FILE",
    help="Create many jobs from JSON Lines, in the API's format. Use - for stdin.",
)
@remote_options
def create(session: CommandContext, queue: str | None, key: str | None, source: IO[bytes] | None, **options: Any) -> int:
    """Enqueue a job, or many jobs from a file.

    \b
    Example:
      wheelsched jobs create letters --delay 10m --payload '{"to": "ada"}' --key welcome-ada
      wheelsched jobs create report --at 2026-11-01T07:00:00Z --window 1h
      wheelsched jobs create hooks --callback https://api.example.com/paid --payload '{"order": 4711}'
      wheelsched jobs create orders --tasks '{charge: {}, ship: {after: [charge]}}'
      wheelsched jobs create reminders --delay 1h --job-key invoice-7 --on-conflict replace
      wheelsched jobs create --from jobs.jsonl
    """
    given = given_options(_with_full_parent(session, options))
    if source is not None:
        if given.keys() - {"parent"} or queue:
            raise click.UsageError("--from cannot be combined with job options other than --key and --parent; put them in the file")
        return _create_many(session, source, key, given.get("parent"))
    if queue is None:
        raise click.UsageError("QUEUE is missing: wheelsched jobs create QUEUE")
    job = once(session, session.client.jobs.create, queue, key=key, **given)
    when = f"and must be closed by {job['close_by']}," if "close_by" in job else f"for {job['fire_at']}"
    session.output.result(job, f"{job['job_id']} {job['status']} {when} in queue {job['queue']}{_conflict_words(job)}")
    return OK


def _with_full_parent(session: CommandContext, options: dict[str, Any]) -> dict[str, Any]:
    """Return `options`, with a shortened id in `--parent` replaced by the full one."""
    return options | {"parent": full_id(session, options["parent"])} if options.get("parent") else options


def _conflict_words(job: dict[str, Any]) -> str:
    if job.get("conflict"):
        return ", which already had the job key"
    return f", replacing {', '.join(job['replaced'])}" if job.get("replaced") else ""


def _create_many(session: CommandContext, source: IO[bytes], key: str | None, parent: str | None) -> int:
    run = key or uuid.uuid4().hex
    shared = {} if parent is None else {"parent": parent}
    lines = lines_of(source, "a queue")
    reusable_lines: set[int] = set()  # the lines in flight that an earlier command may have created

    def items() -> Iterator[tuple[int, bytes]]:
        for line, text, job in lines:
            if key or "idempotency_key" in job:
                reusable_lines.add(line)
            # The key ensures that neither a retry nor a repeated command creates a job twice.
            yield line, _with_defaults(text, job, {"idempotency_key": f"{run}-{line}", **shared})

    def is_created(line: int, result: BatchItemResult) -> bool:
        # Only this command knows its random key, so a job with that key comes from a try whose response was lost.
        is_own = line not in reusable_lines and "conflict" not in result.job
        reusable_lines.discard(line)
        return result.status == 201 or is_own

    resume_hint = f"repeat the command with --key {run} to continue without creating duplicates"
    sent = send(
        session, "/v1/jobs:batch", "jobs", items(), doing="creating jobs", done="jobs created", resume_hint=resume_hint, is_done=is_created
    )
    report_lines(session, sent, "jobs created", key=run)
    return FAILURE if sent.refused or count_failed(sent.existing) else OK


def _with_defaults(text: bytes, job: dict[str, Any], defaults: dict[str, str]) -> bytes:
    """Return a job's JSON `text` with those of the fields in `defaults` that it lacks. `job` is the parsed form of `text`."""
    missing = {name: value for name, value in defaults.items() if name not in job}
    if not missing:
        return text
    return b"%b%b%b" % (json.dumps(missing, separators=(",", ":")).encode()[:-1], b"," if job else b"", text[1:])


@jobs.command()
@click.argument("job_id")
@click.argument("name")
@click.option("--value", type=JSON, metavar="JSON", help="What the wait returns. The default is true. Use @FILE to read a file.")
@remote_options
def signal(session: CommandContext, job_id: str, name: str, value: bytes | None) -> None:
    """End a job's wait or sleep, even before it begins.

    The first value wins. It is sent as it is, without an application's codec.

    \b
    Example:
      wheelsched jobs signal job_01j9x2m4r8t6v0c3e5g7k9n1p4 approval --value '{"approved": true}'
    """
    job_id = full_id(session, job_id)
    response = session.remote.call_json(session.client.jobs.signal, job_id, name, True if value is None else value)
    earlier = "" if response["is_first"] else " already, with another value, which stays"
    session.output.result(response, f"{job_id} has the signal {name}{earlier}")


@jobs.command()
@click.argument("job_id")
@remote_options
def close(session: CommandContext, job_id: str) -> None:
    """Close a parent, so that it runs after its children.

    \b
    Example:
      wheelsched jobs close job_01j9x2m4r8t6v0c3e5g7k9n1p4
    """
    job = session.remote.call_json(session.client.jobs.close, full_id(session, job_id))
    children = job["children"]
    session.output.result(
        job, f"{job['job_id']} {job['status']}, with {children['unfinished']:,} of {children['total']:,} children unfinished"
    )


@jobs.command()
@click.argument("job_id")
@remote_options
@in_any_tenant
def get(session: CommandContext, job_id: str) -> None:
    """Show a job's details, and the tasks of a flow.

    \b
    Example:
      wheelsched jobs get job_01j9x2m4r8t6v0c3e5g7k9n1p4
    """
    job = session.remote.call_json(session.client.jobs.get, full_id(session, job_id), fetch_blob=False)
    job = with_result(session, job)
    tasks = None if session.output.as_json else job.pop("tasks", None)
    session.output.document(job)
    if tasks:
        session.output.table(flows.COLUMNS, flows.task_rows(tasks))


@jobs.command()
@click.argument("job_id")
@click.option("--timeout", "timeout_s", type=DURATION, help="Give up after this long, with exit code 124. The default is no limit.")
@remote_options
@in_any_tenant
def wait(session: CommandContext, job_id: str, timeout_s: float | None) -> None:
    """Wait for a job to finish, and show it.

    The exit code is 0 if the job succeeded, and 1 if it finished in another way or its result could not be stored.

    \b
    Example:
      wheelsched jobs wait job_01j9x2m4r8t6v0c3e5g7k9n1p4 --timeout 5m
    """
    try:
        done = session.remote.call_sdk(session.client.jobs.wait, full_id(session, job_id), timeout_s=timeout_s)
    except JobFailed as error:
        raise CommandFailed(error.detail, code=error.code) from None
    except TimeoutError as error:
        raise CommandFailed(f"{error}; the job was not cancelled", exit_code=TIMED_OUT, code="still-unfinished") from None
    show_succeeded(session, done)


@jobs.command()
@click.argument("job_id")
@remote_options
@in_any_tenant
def why(session: CommandContext, job_id: str) -> None:
    """Explain why a job is not running, or why it has failed.

    \b
    Example:
      wheelsched jobs why job_01j9x2m4r8t6v0c3e5g7k9n1p4
    """
    job_id = full_id(session, job_id)
    answer = session.remote.call_json(session.client.jobs.waiting, job_id)
    if answer["status"] in ("DEAD", "CANCELLED", "SKIPPED"):
        with suppress(NotFound):  # it may have been deleted since
            answer["last_error"] = session.remote.call_json(session.client.jobs.get, job_id, fetch_blob=False).get("last_error")
    session.output.result(answer)
    ahead = answer["ahead"] and f", behind {answer['ahead']:,}{' or more' * (answer['ahead'] >= 1_000)}"
    session.output.say(f"{answer['status']} since {answer['since']}{ahead or ''}")
    if answer["reasons"]:
        session.output.table(("REASON", "DETAIL"), [(reason["code"], reason["detail"]) for reason in answer["reasons"]])
    if error := answer.get("last_error"):
        if isinstance(error, dict):
            error = {"type": error.get("code")} | error  # the node's own errors have only a code
        session.output.say(f"cause: {error_line(json.dumps(error).encode())}")


@jobs.command("list")
@filter_options
@click.option("--newest-first", is_flag=True, help="List the newest jobs first.")
@click.option("--recent", is_flag=True, help="List the jobs that changed most recently first.")
@limit_option(100)
@click.option("--all", "everything", is_flag=True, help="Show all, ignoring --limit.")
@click.option("--wide", is_flag=True, help="Also show each job's task and arguments.")
@remote_options
def list_(
    session: CommandContext, newest_first: bool, recent: bool, limit: int | None, everything: bool, wide: bool, **chosen: Any
) -> None:
    """List jobs by due time, oldest first.

    \b
    Example:
      wheelsched jobs list --queue mail --status DEAD
      wheelsched jobs list --label order=4711 --all --json
      wheelsched jobs list --task send_invoice --since 2d --payload '"customer": 42' --wide
    """
    if recent and newest_first:
        raise click.UsageError("--recent and --newest-first are different orders; give only one")
    chosen = filter_of(**_with_full_parent(session, chosen))
    order = "activity" if recent else "desc" if newest_first else None
    pages = list(session.remote.pages(session.client.jobs.list, key="jobs", limit=None if everything else limit, order=order, **chosen))
    found = [job for page in pages for job in page["jobs"]]
    session.output.listing("jobs", found, _WIDE_COLUMNS if wide else COLUMNS, map(_wide_cells if wide else job_cells, found))
    if "search" in pages[-1]:
        print_notice(pages[-1]["search"]["detail"])
    if len(found) == limit and not everything:
        session.output.say(f"showing the first {limit}; use --all for the rest")


@jobs.command()
@click.argument("text")
@click.option("--queue", help="Only jobs in this queue.")
@remote_options
def search(session: CommandContext, text: str, queue: str | None) -> None:
    """Find jobs by the end of their id or by job key.

    TEXT is the last 8 or more digits of a job id, or a whole job key.

    \b
    Example:
      wheelsched jobs search 1bf000f2
      wheelsched jobs search invoice-7 --queue reminders
    """
    page = first = session.remote.call_json(session.client.jobs.search, text, queue=queue)
    found = list(first["jobs"])
    while page["next_cursor"] is not None:
        page = session.remote.call_json(session.client.jobs.search, text, queue=queue, cursor=page["next_cursor"])
        found += page["jobs"]
    session.output.result({"jobs": found, "is_exact": first["is_exact"]})
    rows = [(*job_cells(job)[:-1], short(job.get("error_summary")), short(job.get("payload_preview"))) for job in found]
    session.output.table((*COLUMNS, "~PAYLOAD"), rows)
    if not first["is_exact"]:
        session.output.say("older jobs may have this key too" + ("" if queue else "; use --queue to search further back"))


def _is_bulk(job_ids: tuple[str, ...], options: dict[str, Any]) -> bool:
    has_options = any(value not in (None, (), {}) for name, value in options.items() if name not in ("yes", "finished", "dry_run"))
    return not job_ids or has_options or bool(options["dry_run"])


def _change(session: CommandContext, verb: BulkVerb, job_ids: tuple[str, ...], options: dict[str, Any], **conditions: bool | str) -> int:
    """Apply a change. Jobs given only by id are changed one by one, so that each gets a line of output; anything else is a bulk request."""
    job_ids = tuple(full_id(session, job_id) for job_id in job_ids)
    if _is_bulk(job_ids, options):
        return change_many(session, verb, job_ids, **_with_full_parent(session, options))
    if len(job_ids) > 1:
        job_ids = tuple(session.remote.in_key_order(verb, job_ids))
    act: Callable[[str], object] = partial(getattr(session.client.jobs, verb), **conditions)
    if verb == "discard":
        act = partial(_discard_one, session, finished=options["finished"])
    return each(session, job_ids, act, describe=lambda job: str((job or {}).get("status", "gone")), key="jobs", member="job_id")


def _discard_one(session: CommandContext, job_id: str, *, finished: bool) -> None:
    """Discard a job. If the node asks for the request's field `finished`, name this command's option instead."""
    try:
        session.client.jobs.discard(job_id, finished=finished)
    except JobFinished as error:
        raise JobFinished(error.detail.replace('"finished": true', "--finished")) from error


@jobs.command()
@choice_options
@click.option("--if-not-started", is_flag=True, help="Fail for a job that has started, and leave it alone. This needs job ids.")
@remote_options
def cancel(session: CommandContext, job_ids: tuple[str, ...], if_not_started: bool, **options: Any) -> int:
    """Cancel jobs, asking running ones to stop.

    \b
    Example:
      wheelsched jobs cancel job_01j9x2m4r8t6v0c3e5g7k9n1p4
      wheelsched jobs cancel job_01j9x2m4r8t6v0c3e5g7k9n1p4 --if-not-started
      wheelsched jobs cancel --queue mail --label campaign=autumn --dry-run
      wheelsched jobs cancel --queue reminders --job-key invoice-7 --yes
    """
    if not if_not_started:
        return _change(session, "cancel", job_ids, options)
    if _is_bulk(job_ids, options):
        raise click.UsageError("--if-not-started takes job ids, without filters or --dry-run; for waiting jobs in bulk, use --status")
    return _change(session, "cancel", job_ids, options, if_not_started=True)


@jobs.command()
@choice_options
@remote_options
def run(session: CommandContext, job_ids: tuple[str, ...], **options: Any) -> int:
    """Run SCHEDULED or RETRYING jobs now.

    For a running job, this ends the snooze or backoff that follows its attempt. To end a wait, use `jobs signal`.

    \b
    Example:
      wheelsched jobs run job_01j9x2m4r8t6v0c3e5g7k9n1p4
      wheelsched jobs run --queue mail --status RETRYING
    """
    return _change(session, "run", job_ids, options)


@jobs.command()
@choice_options
@click.option(
    "--rate", "rate_per_s", type=click.FloatRange(min=0.001), help="Redrive this many jobs per second. Ctrl-C leaves the rest DEAD."
)
@click.option("--when", type=click.Choice(["ended"]), help="Run a parent although some children did not succeed. This needs job ids.")
@remote_options
def redrive(session: CommandContext, job_ids: tuple[str, ...], when: str | None, **options: Any) -> int:
    """Retry DEAD jobs, keeping their idempotency keys.

    \b
    Example:
      wheelsched jobs redrive job_01j9x2m4r8t6v0c3e5g7k9n1p4
      wheelsched jobs redrive --queue mail --error timeout --rate 5
    """
    if when is None:
        return _change(session, "redrive", job_ids, options)
    if _is_bulk(job_ids, options):
        raise click.UsageError("--when takes the ids of parents, without filters, --rate or --dry-run")
    return _change(session, "redrive", job_ids, options, when=when)


@jobs.command()
@choice_options
@click.option("--finished", is_flag=True, help="Also delete SUCCEEDED, CANCELLED and SKIPPED jobs.")
@remote_options
def discard(session: CommandContext, job_ids: tuple[str, ...], **options: Any) -> int:
    """Delete DEAD or other finished jobs permanently.

    \b
    Example:
      wheelsched jobs discard job_01j9x2m4r8t6v0c3e5g7k9n1p4
      wheelsched jobs discard --error-group 5f1c09ab77d2e310 --yes
      wheelsched jobs discard --finished --queue mail --label customer=acme
    """
    return _change(session, "discard", job_ids, options)


@jobs.command("set")
@click.argument("job_id")
@_job_options
@click.option("--if-version", type=click.IntRange(min=1), help="Only if the job still has this version.")
@click.option("--unset", type=click.Choice(["labels"]), help="Remove the job's labels, except its task and any --label.")
@remote_options
def set_(session: CommandContext, job_id: str, if_version: int | None, unset: str | None, **options: Any) -> None:
    """Change the given fields of a job that has not started.

    \b
    Example:
      wheelsched jobs set job_01j9x2m4r8t6v0c3e5g7k9n1p4 --delay 1h --priority critical
    """
    changes = given_options(options)
    if unset:
        changes.setdefault("labels", {})
    if not changes:
        raise click.UsageError("nothing to change; give at least one option, such as --delay 1h")
    job_id = full_id(session, job_id)
    if "labels" in changes and not unset:
        try:
            current = session.remote.call_json(session.client.jobs.get, job_id, fetch_blob=False)
        except Forbidden as error:
            remedy = "--label must read the job to keep its other labels; to replace them all, add --unset labels"
            raise Forbidden(f"{error.detail}; {remedy}") from error
        changes["labels"], if_version = current["labels"] | changes["labels"], if_version or current["version"]
    job = session.remote.call_json(session.client.jobs.set, job_id, if_version=if_version, **changes)
    session.output.result(job, f"{job['job_id']} {job['status']} for {job['fire_at']}, version {job['version']}")


@jobs.command()
@click.argument("job_id")
@remote_options
@in_any_tenant
def events(session: CommandContext, job_id: str) -> None:
    """Show a job's status history.

    \b
    Example:
      wheelsched jobs events job_01j9x2m4r8t6v0c3e5g7k9n1p4
    """
    answer = session.remote.call_json(session.client.jobs.events, full_id(session, job_id))
    session.output.result(answer)
    rows = [
        (e["at"], e.get("from"), e["to"], e.get("attempt"), e.get("version"), e.get("actor"), short(e.get("detail"), 200))
        for e in answer["events"]
    ]
    session.output.table(("AT", "FROM", "TO", ">ATTEMPT", ">VERSION", "ACTOR", "~DETAIL"), rows)


@jobs.command()
@click.argument("job_id")
@remote_options
@in_any_tenant
def attempts(session: CommandContext, job_id: str) -> None:
    """Show every attempt of a job.

    \b
    Example:
      wheelsched jobs attempts job_01j9x2m4r8t6v0c3e5g7k9n1p4
    """
    answer = session.remote.call_json(session.client.jobs.attempts, full_id(session, job_id))
    session.output.result(answer)
    rows = [
        (a["attempt"], a.get("worker"), a.get("started_at"), a.get("ended_at"), a["outcome"], short_error(a.get("error"), 200))
        for a in answer["attempts"]
    ]
    session.output.table((">ATTEMPT", "WORKER", "STARTED", "ENDED", "OUTCOME", "~ERROR"), rows)
