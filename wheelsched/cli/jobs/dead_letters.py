"""`wheelsched dead-letters …`: the dead letters of a queue."""

from __future__ import annotations

import sys
import uuid
from collections import Counter
from typing import Any, Final

import click

from wheelsched.cli.jobs.bulk_preview import count_selected, job_count, show_preview
from wheelsched.cli.jobs.command import COLUMNS, job_cells
from wheelsched.cli.shared.errors import NOT_FOUND, OK, CommandFailed, exit_code_of
from wheelsched.cli.shared.options import DURATION, KEY, CommandContext, limit_option, remote_options, require_confirmation
from wheelsched.client.calls import given
from wheelsched.client.insight import BulkResult
from wheelsched.core import exact_json
from wheelsched.core.error_line import whole_error_text
from wheelsched.core.errors import Forbidden, NotFound, OutcomeUnknown, Unavailable

# The node responds only when it has processed all dead letters, and a million of them take a while.
_CHANGE_S: Final = 3_600.0
_COUNTS_SHOWN, _EXAMPLES_SHOWN = 20, 5


@click.group("dead-letters")
def dead_letters() -> None:
    """List, retry and discard jobs that failed permanently.

    \b
    Example:
      wheelsched dead-letters list mail
      wheelsched jobs redrive --queue mail --error timeout --rate 5
    """


@dead_letters.command("list")
@click.argument("queue")
@limit_option(100)
@remote_options
def list_(session: CommandContext, queue: str, limit: int | None) -> None:
    """List DEAD jobs with their last error.

    \b
    Example:
      wheelsched dead-letters list mail
    """
    found = list(session.remote.listed(session.client.dead_letters.list, queue, key="jobs", limit=limit))
    session.output.listing("jobs", found, COLUMNS, map(job_cells, found), limit=limit)


@dead_letters.command()
@click.argument("queue", required=False)
@remote_options
def errors(session: CommandContext, queue: str | None) -> None:
    """Group DEAD jobs by task and error, largest group first.

    In an error, # stands for a number or id.

    \b
    Example:
      wheelsched dead-letters errors
      wheelsched jobs redrive --error-group 5f1c09ab77d2e310 --rate 5
    """
    answer = session.remote.call_json(session.client.dead_letters.errors, queue)
    session.output.result(answer)
    rows = ([*map(group.get, ("error_group", "queue", "task", "jobs", "last_at")), _cause_of(group)] for group in answer["groups"])
    session.output.table(("GROUP", "QUEUE", "TASK", ">JOBS", "LAST", "~ERROR"), rows)
    if not answer["is_exact"]:
        session.output.say(f"only the newest {answer['jobs']:,} dead jobs were counted")


def _cause_of(group: dict[str, Any]) -> object:
    """Return a group's error and source in one cell, so that scripts find the same columns as before."""
    return f"{group['error'] or '-'} ({group['source']})" if "source" in group else group["error"]


def _choice_options(command: Any) -> Any:
    for option in reversed(
        (
            click.argument("queue"),
            click.argument("job_ids", nargs=-1, metavar="[JOB_ID]..."),
            click.option("--all", "everything", is_flag=True, help="Select all matching dead jobs."),
            click.option(
                "--error-contains",
                help="Only jobs whose whole last error, with the source lines of its traceback, contains this case-sensitive text. "
                "To match the line that lists show, use --error with `jobs redrive` or `jobs discard`.",
            ),
            click.option("--limit", type=click.IntRange(min=1), help="The maximum number of jobs to change."),
            click.option("--idempotency-key", "--key", "key", type=KEY, help="An idempotency key, which makes the command safe to repeat."),
        )
    ):
        command = option(command)
    return command


@dead_letters.command()
@_choice_options
@click.option("--spread", "spread_s", type=DURATION, help="Spread the retries over this duration.")
@remote_options
def redrive(session: CommandContext, queue: str, job_ids: tuple[str, ...], everything: bool, **choice: Any) -> int:
    """Retry DEAD jobs.

    \b
    Example:
      wheelsched dead-letters redrive mail job_01j9x2m4r8t6v0c3e5g7k9n1p4
      wheelsched dead-letters redrive mail --all --spread 10m
    """
    return _change(session, "redrive", queue, "redriven", job_ids, everything, choice)


@dead_letters.command()
@_choice_options
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@remote_options
def discard(session: CommandContext, queue: str, job_ids: tuple[str, ...], everything: bool, yes: bool, **choice: Any) -> int:
    """Delete DEAD jobs permanently.

    \b
    Example:
      wheelsched dead-letters discard mail job_01j9x2m4r8t6v0c3e5g7k9n1p4
      wheelsched dead-letters discard mail --all --yes
    """
    what = f"the dead letters of {queue}"
    if everything and not yes and sys.stdin.isatty():
        most = f"at most {choice['limit']:,} of " if choice["limit"] else ""
        counted = count_selected(session, "discard", (), {"queue": queue})
        choice["start_cursor"] = counted.start_cursor
        what = f"{most}{_show_matches(session, queue, counted, choice['error_contains'])} among {what}"
    require_confirmation(yes or not everything, f"permanently delete {what}")
    return _change(session, "discard", queue, "discarded", job_ids, everything, choice)


def _show_matches(session: CommandContext, queue: str, counted: BulkResult, text: str | None) -> str:
    """Describe those of the `counted` dead letters that `--error-contains` selects, and return their number in words."""
    if text is None:
        if counted.preview is not None:
            show_preview(counted.preview, counted.matched)
        return job_count(counted)
    counts, examples = Counter[tuple[str | None, str | None]](), list[dict[str, Any]]()
    try:
        # The node has no dry run for this filter.
        for job in session.remote.listed(session.client.dead_letters.list, queue, key="jobs", limit=None):
            if "last_error" in job and text in whole_error_text(exact_json.encode(job["last_error"])):
                counts[job["labels"].get("task"), job.get("schedule")] += 1
                examples = [*examples, job][:_EXAMPLES_SHOWN]
    except (Forbidden, NotFound):
        return "all matching jobs"
    largest = [{"task": task, "schedule": schedule, "jobs": jobs} for (task, schedule), jobs in counts.most_common(_COUNTS_SHOWN)]
    show_preview({"counts": largest, "jobs": examples, "linked": 0}, counts.total())
    linked = " with their children and tasks" if counted.preview and counted.preview.get("linked") else ""
    return job_count(BulkResult(matched=counts.total())) + linked


def _change(
    session: CommandContext, verb: str, queue: str, done: str, job_ids: tuple[str, ...], everything: bool, choice: dict[str, Any]
) -> int:
    """Redrive or discard dead letters by calling the SDK method `verb`, print how many were changed, and return the exit code.

    The request has an idempotency key, so a retry, automatic or manual, continues where the request stopped.
    `done` is the word for the result in the output, `everything` is `--all`, and `choice` has `--error-contains`, `--limit` and `--key`.
    """
    if job_ids and (everything or choice["error_contains"] or choice["limit"]):
        raise click.UsageError("give job ids or --all, not both")
    if not job_ids and not everything:
        raise click.UsageError("give job ids, or --all (optionally with --error-contains and --limit)")
    given_key = choice.pop("key")
    key = given_key or uuid.uuid4().hex
    remote = session.remote.with_timeout(timeout_s=_CHANGE_S)
    change = getattr(remote.client.dead_letters, verb)
    named = list(dict.fromkeys(job_ids))
    try:
        count = session.remote.call_sdk(change, queue, "all" if everything else named, idempotency_key=key, **given(**choice))
    except (Unavailable, OutcomeUnknown) as error:
        message = f"{error.detail}\nsome jobs may already be {done}; repeat the command with --key {key} to continue"
        raise CommandFailed(message, exit_code=exit_code_of(error), code=error.code) from error
    others = len(named) - count
    if given_key and remote.was_replayed:
        remark = f"an earlier request with this key had {done} {count}; use another key to {verb} jobs now"
        session.output.result({done: 0, "earlier": count}, f"0 {done}; {remark}")
    else:
        remark = f"; {others} of the given jobs are not dead letters of {queue}" if others > 0 else ""
        session.output.result({done: count}, f"{count} {done}{remark}")
    return NOT_FOUND if others > 0 else OK
