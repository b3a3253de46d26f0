"""`wheelsched import diff`: compare plans with the old scheduler's log."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from wheelsched.cli.importing import common
from wheelsched.cli.importing.common import check_zone, counted, read_file
from wheelsched.cli.shared.errors import FAILURE, OK
from wheelsched.cli.shared.options import DURATION, CommandContext, remote_options
from wheelsched.cli.shared.output import Output
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.instants import parse_instant, parse_timestamp
from wheelsched.core.text_files import MIB

if TYPE_CHECKING:
    from wheelsched.cron.importers import LogFormat, RecordedScheduleRunRange, RunLogComparison, ScheduleToImport

_MINUTE_MS: Final = 60_000
_LOG_BYTES_MAX: Final = 2_048 * MIB


@click.command()
@click.argument("plans", nargs=-1, required=True, type=click.Path(path_type=Path, dir_okay=False, allow_dash=True), metavar="PLANFILE...")
@click.option(
    "--log",
    "log",
    required=True,
    type=click.Path(path_type=Path, dir_okay=False, allow_dash=True),
    help="The old scheduler's log: cron's syslog lines, or CSV or JSON Lines with name and time. Use - for stdin.",
)
@click.option("--format", "form", type=click.Choice(("csv", "jsonl", "syslog")), help="The log's format. Detected by default.")
@click.option("--from", "from_text", metavar="TIME", help="The start of the comparison, in RFC 3339.  [default: the log's first run]")
@click.option("--to", "to_text", metavar="TIME", help="The end of the comparison, exclusive.  [default: the log's last run]")
@click.option("--zone", callback=check_zone, default="UTC", show_default=True, help="The time zone of log times that have no offset.")
@click.option(
    "--tolerance",
    "tolerance_s",
    type=DURATION,
    default="60",
    show_default=True,
    help="How late a logged run may start and still match a planned one.",
)
@click.option("--recorded", is_flag=True, help="Compare with what shadow schedules recorded on the node.")
@remote_options
def diff(
    session: CommandContext,
    plans: tuple[Path, ...],
    log: Path,
    form: LogFormat | None,
    from_text: str | None,
    to_text: str | None,
    zone: str,
    tolerance_s: float,
    recorded: bool,
) -> int:
    """Compare import plans with the old scheduler's log.

    PLANFILE is an importer's --json output. Exits with 1 if they differ. Only --recorded needs a node.

    \b
    Example:
      wheelsched import crontab /etc/crontab --json > plan.json
      wheelsched import diff --log /var/log/syslog --zone Europe/Berlin plan.json
      wheelsched import diff --log runs.csv --from 2026-11-01T00:00:00Z --to 2026-11-08T00:00:00Z plan.json
      wheelsched import diff --log runs.csv --recorded plan.json
    """
    from wheelsched.cron import ZoneData
    from wheelsched.cron.importers import OldSchedulerLoggedRun, compare, planned_runs, read_log, read_plan, recorded_runs

    zones = ZoneData.of_package()
    from_ms, to_ms = _instant("--from", from_text), _instant("--to", to_text)
    schedules = [schedule for plan in plans for schedule in read_plan(read_file(plan), str(plan))]
    try:
        entries = read_log(
            read_file(log, bytes_max=_LOG_BYTES_MAX), zone=zones.zone(zone), until_ms=common.now_ms() if to_ms is None else to_ms, form=form
        )
    except InvalidRequest as error:
        raise InvalidRequest(f"{log}: {error.detail}") from error
    if not entries and (from_ms is None or to_ms is None):
        raise click.UsageError(f"{log} contains no runs; give --from and --to to compare anyway")
    if from_ms is None:
        from_ms = entries[0].at_ms // _MINUTE_MS * _MINUTE_MS
    if to_ms is None:
        to_ms = entries[-1].at_ms + 1
    if from_ms >= to_ms:
        raise click.UsageError("--from must be before --to")
    tolerance_ms = round(tolerance_s * 1000)
    bounds = {"from_ms": from_ms, "to_ms": to_ms, "tolerance_ms": tolerance_ms}
    if recorded:
        stretches = _fetch_runs(session, schedules, from_ms - tolerance_ms)
        # Take an interval's phase from the runs that the node recorded.
        phases = [OldSchedulerLoggedRun(name, stretch.from_ms) for name, found in stretches.items() for stretch in found]
        planned = [
            recorded_runs(runs, stretches[runs.name], from_ms=from_ms, to_ms=to_ms)
            for runs in planned_runs(schedules, phases, zones, **bounds)
        ]
    else:
        planned = planned_runs(schedules, entries, zones, **bounds)
    found = compare(planned, entries, **bounds)
    _tell_comparison(session.output, found)
    return OK if found.agrees else FAILURE


def _fetch_runs(session: CommandContext, schedules: Sequence[ScheduleToImport], from_ms: int) -> dict[str, list[RecordedScheduleRunRange]]:
    """Fetch the runs since `from_ms`, and return them by schedule name. Consecutive runs may be combined into one range.

    This includes both the runs that fired a job and those that shadow mode only recorded.
    """
    from wheelsched.cron.importers import RecordedScheduleRunRange

    found: dict[str, list[RecordedScheduleRunRange]] = {}
    for schedule in schedules:
        stretches = found[schedule.name] = []
        for page in session.remote.pages(session.client.schedules.runs, schedule.name, key="jobs", limit=None):
            skipped = [row for row in page["skipped"] if row["reason"] == "shadow"]
            here = [RecordedScheduleRunRange(parse_instant(row["from"]), parse_instant(row["to"]), row["count"]) for row in skipped]
            # The list also includes the upcoming run, which has not fired yet.
            fired = [
                parse_instant(job["scheduled_for"]) for job in page["jobs"] if job.get("scheduled_for") and job["status"] != "SCHEDULED"
            ]
            here += [RecordedScheduleRunRange(at_ms, at_ms, 1) for at_ms in fired]
            stretches += here
            if any(stretch.from_ms < from_ms for stretch in here):
                break
    return found


def _instant(option: str, text: str | None) -> int | None:

    if text is None:
        return None
    try:
        return parse_timestamp(text)
    except ValueError as error:
        raise click.UsageError(f"{option} {text!r} {error}") from error


def _tell_comparison(output: Output, found: RunLogComparison) -> None:
    if output.as_json:
        output.document(found.document())
        return
    document = found.document()
    output.table(
        ("SCHEDULE", ">MATCHED", ">MISSING", ">EXTRA", ">LATEST", "FIRST MISSING", "FIRST EXTRA"),
        (
            (
                one["name"],
                one["matched"],
                len(one["missing"]),
                len(one["extra"]),
                f"{one['offset_s_max']:g} s",
                next(iter(one["missing"]), None),
                next(iter(one["extra"]), None),
            )
            for one in document["schedules"]
        ),
        title=f"{document['from']} to {document['to']}",
    )
    for name, count in found.unplanned.items():
        output.say(f"not in the plan: {name} ({counted(count, 'run')})")
    missing = sum(len(difference.missing_ms) for difference in found.differences)
    extra = sum(len(difference.extra_ms) for difference in found.differences)
    if found.agrees:
        output.say("the plan matches the log")
    else:
        output.say(f"{missing} planned runs are missing from the log, and {extra} logged runs were not planned")
