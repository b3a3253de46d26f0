"""Counts and describes the jobs of a bulk change before it is made. The description goes to stderr, because scripts read stdout."""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import click

from wheelsched.cli.job_rows import arguments_of, error_of
from wheelsched.cli.options import CommandContext
from wheelsched.cli.output import table_lines
from wheelsched.client.insight import BulkResult
from wheelsched.core.schemas.enums import BulkVerb


def count_selected(
    session: CommandContext, verb: BulkVerb, job_ids: Sequence[str], chosen: dict[str, Any], *, finished: bool = False
) -> BulkResult:
    """Make a dry run, with a preview of a filter's jobs."""
    change_many = session.client.jobs.change_many
    return session.remote.call_sdk(change_many, verb, job_ids or None, dry_run=True, finished=finished, preview=not job_ids, **chosen)


def job_count(counted: BulkResult) -> str:
    return f"{'' if counted.is_exact else 'at least '}{counted.matched:,} job{'s' * (counted.matched != 1)}"


def upcoming_text(preview: Mapping[str, Any]) -> str:
    count, names = preview["upcoming_runs"], preview["upcoming_schedules"]
    return f"{count:,} upcoming run{'s' * (count != 1)} of {', '.join(names)}{', …' * (count > len(names))}"


def show_preview(preview: Mapping[str, Any], matched: int) -> None:
    """Print the counts by task or schedule, and a few of the jobs."""
    if not matched:
        return
    counts = [(f"{each['jobs']:,}", each["task"], each["schedule"]) for each in preview["counts"]]
    if (others := matched - sum(each["jobs"] for each in preview["counts"])) > 0:
        counts.append((f"{others:,}", "(others)", "(others)"))
    show_table((">JOBS", "~TASK", "~SCHEDULE"), counts)
    examples = [(job["job_id"], job["status"], arguments_of(job), error_of(job)) for job in preview["jobs"]]
    show_table(("FOR EXAMPLE", "STATUS", "~ARGUMENTS", "~LAST ERROR"), examples)


def show_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    click.echo("\n".join(table_lines(columns, rows, width=shutil.get_terminal_size((240, 0)).columns)) + "\n", err=True)
