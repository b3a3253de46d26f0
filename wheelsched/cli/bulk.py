"""The options that select jobs by a filter, and bulk changes, which count the matching jobs before changing them."""

from __future__ import annotations

from functools import partial
from typing import Any, get_args

import click
import msgspec

from wheelsched.cli.errors import FAILURE, OK
from wheelsched.cli.options import TIME, CommandContext, labels_of, require_confirmation
from wheelsched.client.insight import BulkResult
from wheelsched.core.schemas.enums import BulkVerb, StatusName


def filter_options(command: Any) -> Any:
    """Add the job filter options. Their names match the SDK's parameters."""
    statuses = click.Choice(get_args(StatusName), case_sensitive=False)
    for option in (
        click.option("--to", "to_at", type=TIME, help="Only jobs due before this time."),
        click.option("--from", "from_at", type=TIME, help="Only jobs due at or after this time."),
        click.option("--parent", metavar="JOB_ID", help="Only the children of this job."),
        click.option("--job-key", help="Only unfinished jobs with this key. Needs --queue."),
        click.option("--schedule", help="Only runs of this schedule."),
        click.option(
            "--label", "labels", multiple=True, metavar="KEY=VALUE", callback=labels_of, help="Only with this label; may be repeated."
        ),
        click.option("--status", multiple=True, type=statuses, help="Only this status; may be repeated."),
        click.option("--queue", help="Only this queue."),
    ):
        command = option(command)
    return command


def choice_options(command: Any) -> Any:
    """Add the options that select jobs by id or by filter, and those that confirm a bulk change."""
    for option in (
        click.option("--yes", is_flag=True, help="Do not ask for confirmation."),
        click.option("--dry-run", is_flag=True, help="Count the matching jobs without changing them."),
        click.option("--error-group", metavar="GROUP", help="Only jobs in this group from `dead-letters errors`."),
        filter_options,
        click.argument("job_ids", nargs=-1, metavar="[JOB_ID]..."),
    ):
        command = option(command)
    return command


def change_many(session: CommandContext, verb: BulkVerb, job_ids: tuple[str, ...], *, dry_run: bool, yes: bool, **options: Any) -> int:
    rate_per_s, finished = options.pop("rate_per_s", None), options.pop("finished", False)
    # An empty string counts as a given value, so that an unset variable in a script cannot widen the filter.
    chosen = {name: value for name, value in options.items() if value not in (None, (), {})}
    if bool(job_ids) == bool(chosen):
        raise click.UsageError("give either job ids or a filter, such as --queue or --label")
    change = partial(session.client.jobs.change_many, finished=finished)
    result = counted = session.remote.call_sdk(change, verb, job_ids or None, dry_run=True, **chosen)
    count = f"{'' if counted.is_exact else 'at least '}{counted.matched:,} job{'s' * (counted.matched != 1)}"
    if dry_run:
        session.output.say(f"would {verb} {count}")
    elif counted.matched or not counted.is_exact:
        require_confirmation(yes or bool(job_ids), f"{verb} {count}")
        with session.output.progress() as bar:
            task = None if bar is None else bar.add_task(verb, total=counted.matched if counted.is_exact else None)

            def on_progress(done: BulkResult) -> None:
                if bar is not None and task is not None:
                    bar.update(task, completed=done.matched)

            result = session.remote.call_sdk(change, verb, job_ids or None, rate_per_s=rate_per_s, on_progress=on_progress, **chosen)
    session.output.result(msgspec.to_builtins(result))
    if not dry_run:
        session.output.say(f"{result.matched:,} matched, {result.changed:,} changed")
    for code, refused in result.refused.items():
        session.output.say(f"{refused:,} rejected: {code}")
    return FAILURE if result.refused else OK
