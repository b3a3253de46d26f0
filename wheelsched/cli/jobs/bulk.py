"""The options that select jobs by a filter, and bulk changes, which count the matching jobs before changing them."""

from __future__ import annotations

import sys
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, get_args

import click

from wheelsched.cli.jobs.bulk_preview import count_selected, job_count, linked_count, show_preview
from wheelsched.cli.shared.errors import FAILURE, OK, CommandFailed, exit_code_of
from wheelsched.cli.shared.options import DURATION, TIME, CommandContext, labels_of, require_confirmation
from wheelsched.cli.shared.output import print_notice
from wheelsched.client.insight import BulkResult
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.core.schemas.enums import BulkVerb, StatusName


def _only_value(_context: click.Context, _option: click.Parameter, values: tuple[str, ...]) -> str | None:
    """Reject two values of one filter. click would keep the last, and the command would silently leave out the other's jobs."""
    if len(set(values)) > 1:
        raise click.BadParameter("this filter takes one value; run the command once for each")
    return values[0] if values else None


_single_filter: Final = partial(click.option, multiple=True, callback=_only_value)


def filter_options(command: Any, *, payload_flag: str = "--payload") -> Any:
    """Add the job filter options. `filter_of` turns their values into the SDK's parameters."""
    statuses = click.Choice(get_args(StatusName), case_sensitive=False)
    for option in (
        click.option(
            "--no-upcoming-runs/--upcoming-runs",
            "spares_upcoming",
            default=None,
            help="Leave out or include the next run of each schedule. A list includes it, and a change does so only with --schedule.",
        ),
        _single_filter("--error-group", metavar="GROUP", help="Only jobs in this group from `dead-letters errors`."),
        _single_filter("--error", metavar="TEXT", help="Only jobs whose error line contains this text, ignoring case."),
        _single_filter(
            payload_flag,
            "payload",
            metavar="TEXT",
            help="Only jobs whose payload has this text as whole words, ignoring case. A bare 42 also matches 42.5 and 10:42:00, "
            """so include the key or the quotes, as in '"customer": 42' or '"ann@example.com"'.""",
        ),
        click.option("--since", "since_s", type=DURATION, help="Like --from, but this long ago, such as 2h."),
        click.option("--to", "to_at", type=TIME, help="Only jobs due before this time."),
        click.option("--from", "from_at", type=TIME, help="Only jobs due at or after this time."),
        _single_filter("--parent", metavar="JOB_ID", help="Only the children of this job."),
        _single_filter("--job-key", help="Only unfinished jobs with this key. Needs --queue."),
        _single_filter("--schedule", help="Only runs of this schedule."),
        click.option(
            "--label", "labels", multiple=True, metavar="KEY=VALUE", callback=labels_of, help="Only with this label; may be repeated."
        ),
        _single_filter("--task", help="Only jobs of this task. It is short for --label task=NAME."),
        click.option("--status", multiple=True, type=statuses, help="Only this status; may be repeated."),
        _single_filter("--queue", help="Only this queue."),
    ):
        command = option(command)
    return command


def filter_of(*, task: str | None, since_s: float | None, spares_upcoming: bool | None, **options: Any) -> dict[str, Any]:
    """Return the filter options that were given. An empty string counts, so that an unset variable in a script cannot widen the filter."""
    for name in ("payload", "error"):
        try:
            (options[name] or "").encode()
        except UnicodeEncodeError:
            raise click.UsageError(f"--{name} is not valid UTF-8; check the encoding of your terminal or input file") from None
    if spares_upcoming is not None:
        options["upcoming_runs"] = not spares_upcoming
    if task is not None:
        if options["labels"].get("task", task) != task:
            raise click.UsageError("--task and --label task=… name different tasks; give only one")
        options["labels"] = options["labels"] | {"task": task}
    if since_s is not None:
        if options["from_at"] is not None:
            raise click.UsageError("give --since or --from, not both")
        now = datetime.now(UTC)
        options["from_at"] = now - timedelta(seconds=min(since_s, int(now.timestamp())))
    return {name: value for name, value in options.items() if value not in (None, (), {})}


def choice_options(command: Any) -> Any:
    """Add the options that select jobs by id or by filter, and those that confirm a bulk change."""
    for option in (
        click.option("--yes", is_flag=True, help="Do not ask for confirmation."),
        click.option("--dry-run", is_flag=True, help="Count the matching jobs without changing them."),
        filter_options,
        click.argument("job_ids", nargs=-1, metavar="[JOB_ID]..."),
    ):
        command = option(command)
    return command


def change_many(session: CommandContext, verb: BulkVerb, job_ids: tuple[str, ...], *, dry_run: bool, yes: bool, **options: Any) -> int:
    rate_per_s, finished = options.pop("rate_per_s", None), options.pop("finished", False)
    if options["task"] == "":
        raise click.UsageError("--task is empty; give a task's name, or leave the option out")
    chosen = filter_of(**options)
    if bool(job_ids) == bool(chosen):
        raise click.UsageError("give either job ids or a filter, such as --queue or --label")
    counted = count_selected(session, verb, job_ids, chosen, finished=finished)
    asks = not (yes or dry_run or job_ids) and sys.stdin.isatty()
    if counted.preview is not None and (asks or (dry_run and not session.output.as_json)):
        show_preview(counted.preview, counted.matched)
    if "payload" in chosen:
        print_notice("Blobs and encoded payloads were not searched.")
    result, count = counted, job_count(counted)
    if dry_run:
        session.output.say(f"would {verb} {count}")
    elif counted.matched or not counted.is_exact:
        require_confirmation(yes or bool(job_ids), f"{verb} {count}")
        options = {"finished": finished, "rate_per_s": rate_per_s, "start_cursor": counted.start_cursor, **chosen}
        result = _change_with_progress(session, verb, job_ids, counted, options)
    document = {name: getattr(result, name) for name in ("matched", "is_exact", "changed", "refused", "next_cursor")}
    session.output.result(document | {name: value for name in ("stopping", "linked") if (value := getattr(result, name))})
    if not dry_run:
        session.output.say(_outcome(result))
    for code, refused in result.refused.items():
        session.output.say(f"{refused:,} rejected: {code}")
    return FAILURE if result.refused else OK


def _change_with_progress(
    session: CommandContext, verb: BulkVerb, job_ids: tuple[str, ...], counted: BulkResult, options: dict[str, Any]
) -> BulkResult:
    so_far = BulkResult()
    with session.output.progress() as bar:
        task = None if bar is None else bar.add_task(verb, total=counted.matched if counted.is_exact else None)

        def on_progress(done: BulkResult) -> None:
            nonlocal so_far
            so_far = done
            if bar is not None and task is not None:
                bar.update(task, completed=done.matched)

        try:
            return session.remote.call_sdk(session.client.jobs.change_many, verb, job_ids or None, on_progress=on_progress, **options)
        except (Unavailable, OutcomeUnknown) as error:
            message = f"{error.detail}\nat least {so_far.changed:,} jobs were changed; repeat the command to change those that still match"
            raise CommandFailed(message, exit_code=exit_code_of(error), code=error.code) from error


def _outcome(result: BulkResult) -> str:
    line = f"{'' if result.is_exact else 'at least '}{result.matched:,} matched, {result.changed:,} changed"
    if result.stopping:
        line += f", of which {result.stopping:,} asked to stop"
    return f"{line}, and {linked_count(result.linked)}" if result.linked else line
