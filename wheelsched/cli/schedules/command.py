"""`wheelsched schedules …`: create, inspect, change and run schedules."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from typing import IO, Any, Final, get_args

import click

from wheelsched.cli.jobs.command import COLUMNS as JOB_COLUMNS
from wheelsched.cli.jobs.command import job_cells
from wheelsched.cli.jobs.flows import tasks_option
from wheelsched.cli.schedules.schedule_export import print_export
from wheelsched.cli.schedules.schedule_files import put_from_file
from wheelsched.cli.shared.batch_requests import each, once
from wheelsched.cli.shared.callback_options import UNSETTABLE_TARGET_FIELDS, callback_options, merge_target
from wheelsched.cli.shared.errors import OK, USAGE, CommandFailed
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
from wheelsched.cli.shared.output import Output, print_notice
from wheelsched.core.errors import InvalidSchedule
from wheelsched.core.limits import DELAY_S_MAX, EVERY_S_MIN, NEXT_RUNS, PREVIEW_MAX, RECENT_RUNS_MAX, RUN_MS_MAX
from wheelsched.core.schemas.enums import MissedPolicy, OverlapPolicy

POLICIES: Final = get_args(MissedPolicy)
OVERLAPS: Final = get_args(OverlapPolicy)
COLUMNS: Final = ("SCHEDULE", "WHEN", "ZONE", "QUEUE", "NEXT RUN", "LAST RUN", "STATE")
# The fields that `set --unset` can reset to their defaults.
UNSETTABLE: Final = (
    "cron",
    "time_zone",
    "every_s",
    "anchor_at",
    "start_at",
    "end_at",
    "skip_dates",
    "jitter_s",
    "missed_runs",
    "starting_deadline_s",
    "overlap",
    "max_concurrency",
    "shadow",
    "window_s",
    "start_deadline_s",
    "retention_s",
    "dead_retention_s",
    "tasks",
    "labels",
    *UNSETTABLE_TARGET_FIELDS,
)


def when(schedule: Mapping[str, Any]) -> str:
    """Describe a schedule's timing, such as `0 9 * * *`, `every 90 s` or `manual`."""
    if schedule.get("cron"):
        return str(schedule["cron"])
    return f"every {schedule['every_s']:.12g} s" if schedule.get("every_s") else "manual"


def schedule_cells(schedule: dict[str, Any]) -> tuple[object, ...]:
    last = schedule.get("last_run")
    message = None if last is None else f"{last['status']} {last.get('scheduled_for') or last['fire_at']}"
    state = "paused" if schedule.get("paused") else "shadow" if schedule.get("shadow") else None
    following = schedule.get("next_runs") or [None]
    return (schedule["name"], when(schedule), schedule.get("time_zone"), schedule["job_template"]["queue"], following[0], message, state)


@click.group()
def schedules() -> None:
    """Manage recurring jobs.

    \b
    Example:
      wheelsched schedules preview "0 9 * * *" --zone Europe/Berlin
      wheelsched schedules put report --cron "0 9 * * MON-FRI" --zone Europe/Berlin --queue reports
      wheelsched schedules list
    """


# Options that define a schedule


def _dates_of(_ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]) -> list[str] | None:
    if not values:
        return None
    from wheelsched.cron.holidays import parse_day

    dates = [text.strip() for value in values for text in value.split(",")]
    for text in dates:
        try:
            parse_day(text)
        except ValueError as error:
            raise click.BadParameter(f"{text!r} {error}") from None
    return dates


def _timing_options(command: Any) -> Any:
    for option in reversed(
        (
            click.option("--cron", metavar="EXPR", help='A cron expression, such as "0 9 * * *", "H 6 * * *" or @daily.'),
            click.option("--zone", "time_zone", metavar="ZONE", help="The time zone for --cron, such as Europe/Berlin.  [default: UTC]"),
            click.option("--every", "every_s", type=DURATION, help="Run at a fixed interval instead of --cron, such as 90, 15m or 1h."),
            click.option("--anchor", "anchor_at", type=TIME, help="The time that --every counts from.  [default: now]"),
            click.option("--start", "start_at", type=TIME, help="Do not run before this time."),
            click.option("--end", "end_at", type=TIME, help="Do not run at or after this time."),
            click.option(
                "--skip-date",
                "skip_dates",
                multiple=True,
                metavar="DATE",
                callback=_dates_of,
                help="Do not run on this date, such as 2027-12-25. May be repeated, or list several with commas.",
            ),
        )
    ):
        command = option(command)
    return command


def _spec_options(command: Any, *, needs_url: bool = True) -> Any:
    """Add the options that `create`, `put` and `set` share."""
    for option in reversed(
        (
            click.option("--queue", help="The queue for the schedule's jobs."),
            click.option("--jitter", "jitter_s", type=DURATION, help="Delay every run by a fixed offset of up to this duration."),
            click.option("--missed", "missed_runs", type=click.Choice(POLICIES), help="What to do about runs missed during an outage."),
            click.option(
                "--starting-deadline",
                "starting_deadline_s",
                type=DURATION,
                help="Skip a run if it is overdue by more than this, such as after an outage.",
            ),
            click.option("--overlap", type=click.Choice(OVERLAPS), help="What to do if an earlier run is still active."),
            click.option("--max-concurrency", type=click.IntRange(min=1), help="How many runs may execute at once; others wait."),
            click.option("--paused/--not-paused", default=None, help="Create no runs until the schedule is resumed."),
            click.option("--shadow/--no-shadow", default=None, help="Record what would have run, without running it."),
            click.option(
                "--start-deadline", "start_deadline_s", type=DURATION, help="Skip a run that waits longer than this for a worker."
            ),
        )
    ):
        command = option(command)
    return _timing_options(callback_options(tasks_option(work_options(command)), needs_url=needs_url))


def _whole(options: Mapping[str, Any]) -> dict[str, Any]:
    given = given_options(options)
    if "queue" not in given:
        raise click.UsageError("--queue is missing; it sets the queue for the schedule's jobs")
    return given


# Creating and changing


@schedules.command()
@click.argument("name")
@_spec_options
@click.option("--idempotency-key", "--key", "key", type=KEY, help="An idempotency key, which makes the command safe to repeat.")
@remote_options
def create(session: CommandContext, name: str, key: str | None, **options: Any) -> None:
    """Create a schedule, failing if the name exists.

    \b
    Example:
      wheelsched schedules create report --cron "0 9 * * MON-FRI" --zone Europe/Berlin --queue reports
      wheelsched schedules create poll --every 15m --queue feeds --overlap forbid
    """
    _report(session, lambda: once(session, session.client.schedules.create, name, key=key, **_whole(options)))


@schedules.command()
@click.argument("name", required=False)
@_spec_options
@click.option(
    "--from",
    "source",
    type=click.File("rb"),
    metavar="FILE",
    help="Store many schedules from JSON Lines, or from what `schedules list` exported. Use - for stdin.",
)
@click.option("--only-missing", is_flag=True, help="With --from, leave existing schedules as they are.")
@click.option("--dry-run", is_flag=True, help="With --from, show what would be created or replaced, without storing anything.")
@remote_options
def put(session: CommandContext, name: str | None, source: IO[bytes] | None, only_missing: bool, dry_run: bool, **options: Any) -> int:
    """Create or replace a schedule.

    Repeating the same command changes nothing.

    \b
    Example:
      wheelsched schedules put report --cron "0 9 * * MON-FRI" --zone Europe/Berlin --queue reports
      wheelsched schedules put --from schedules.jsonl
    """
    if source is not None:
        if name or given_options(options):
            raise click.UsageError("--from cannot be combined with schedule options; put them in the file")
        return put_from_file(session, source, dry_run=dry_run, only_missing=only_missing)
    if dry_run or only_missing:
        raise click.UsageError("--dry-run and --only-missing need --from")
    if name is None:
        raise click.UsageError("NAME is missing: wheelsched schedules put NAME")
    _report(session, lambda: session.remote.call_json(session.client.schedules.put, name, **_whole(options)))
    return OK


@schedules.command("set")
@click.argument("name")
@partial(_spec_options, needs_url=False)
@click.option("--unset", multiple=True, type=click.Choice(UNSETTABLE), help="Reset this option to its default; may be repeated.")
@click.option("--if-version", type=click.IntRange(min=1), help="Only if the schedule still has this version.")
@remote_options
def set_(session: CommandContext, name: str, unset: tuple[str, ...], if_version: int | None, **options: Any) -> None:
    """Change the given fields of a schedule.

    \b
    Example:
      wheelsched schedules set report --cron "30 9 * * MON-FRI"
      wheelsched schedules set poll --timeout 10m --unset end_at
      wheelsched schedules set sync --callback https://api.example.com/v2/sync --retry-on 404
    """
    given = given_options(options)
    changes: dict[str, Any] = given | {name: None for name in unset if name not in UNSETTABLE_TARGET_FIELDS}
    of_target = [name for name in unset if name in UNSETTABLE_TARGET_FIELDS]
    current: dict[str, Any] = {}
    if of_target or given.keys() & {"target", "labels", "every_s"}:
        current = session.remote.call_json(session.client.schedules.get, name)
        if_version = if_version or current["version"]
    if "labels" in given:
        changes["labels"] = ({} if "labels" in unset else current["job_template"].get("labels", {})) | given["labels"]
    if changes.get("every_s") and current.get("anchor_at"):
        changes.setdefault("anchor_at", current["anchor_at"])
    if of_target or "target" in changes:
        if changes.keys() & {"payload", "payload_ref"}:
            of_target.append("body")  # a payload takes its place
        changes["target"] = merge_target(current["job_template"].get("target", {}), changes.get("target", {}), of_target)
    if not changes:
        raise click.UsageError('nothing to change; give at least one option, such as --cron "30 9 * * *"')
    _report(session, lambda: session.remote.call_json(session.client.schedules.set, name, if_version=if_version, **changes))


def _report(session: CommandContext, store: Callable[[], dict[str, Any]]) -> None:
    """Call `store`, and print the schedule that it returns, with its next run and its warnings.

    Scripts read the warnings as `note:` lines on stdout.
    """
    output = session.output
    with _remedies_as_options():
        schedule = store()
    if output.as_json:
        output.document(schedule)
        return
    zone = f" {schedule['time_zone']}" if schedule.get("time_zone") else ""
    paused = ", paused" if schedule.get("paused") else ", in shadow mode" if schedule.get("shadow") else ""
    timing = schedule["words"].lower() if schedule.get("every_s") and schedule.get("words") else when(schedule)
    output.say(f"{schedule['name']} version {schedule['version']}: {timing}{zone}{paused}")
    if schedule.get("next_runs"):
        output.say(f"  next {_both(schedule, 0)}")
    for warning in schedule.get("warnings") or ():
        output.say(f"  note: {_as_options(warning)}")


def _as_options(message: str) -> str:
    """Return a message about a cron expression, with the API's fields in its remedy replaced by this command's options."""
    return message.replace("every_s", "--every").replace("anchor_at", "--anchor")


@contextmanager
def _remedies_as_options() -> Iterator[None]:
    try:
        yield
    except InvalidSchedule as error:
        faults = [{**fault, "detail": _as_options(fault.get("detail", ""))} for fault in error.errors]
        raise InvalidSchedule(_as_options(error.detail), errors=faults) from None


def _both(found: Mapping[str, Any], index: int) -> str:
    """Format the time `found["next_runs"][index]` in UTC, followed by the local time in parentheses if that differs."""
    local = found.get("next_runs_local") or []
    at = str(found["next_runs"][index])
    return f"{at} ({local[index]})" if index < len(local) and not local[index].endswith("+00:00") else at


# Inspecting


@schedules.command("list")
@click.option("--queue", help="Only schedules that use this queue.")
@click.option("--prefix", help="Only schedules whose names start with this.")
@limit_option(100)
@click.option("--all", "everything", is_flag=True, help="Show all, ignoring --limit.")
@click.option("--recent", type=click.IntRange(0, RECENT_RUNS_MAX), default=0, help="Also show this many recent runs of each schedule.")
@click.option(
    "--export", is_flag=True, help="Like --all --json, but include blobs, and fail unless `put --from` can reproduce each schedule."
)
@remote_options
def list_(
    session: CommandContext, queue: str | None, prefix: str | None, recent: int, limit: int | None, everything: bool, export: bool
) -> None:
    """List schedules by name.

    \b
    Example:
      wheelsched schedules list --queue reports
      wheelsched schedules list --export > schedules.json
    """
    most = None if everything or export else limit
    found = list(
        session.remote.listed(session.client.schedules.list, key="schedules", limit=most, queue=queue, prefix=prefix, recent=recent)
    )
    if export:
        print_export(CommandContext(session.remote, Output(as_json=True)), found)
        return
    if session.output.as_json:
        session.output.document({"schedules": found})
        return
    session.output.table(COLUMNS, map(schedule_cells, found))
    if recent:
        rows = ((one["name"], run["scheduled_for"], run["status"], run.get("reason")) for one in found for run in one["recent_runs"])
        session.output.table(("SCHEDULE", "SCHEDULED FOR", "STATUS", "REASON"), rows, title="recent runs")
    if len(found) == limit and not everything:
        session.output.say(f"showing the first {limit}; use --all for the rest")


@schedules.command()
@click.argument("name")
@remote_options
def get(session: CommandContext, name: str) -> None:
    """Show a schedule's details.

    \b
    Example:
      wheelsched schedules get report
    """
    session.output.document(session.remote.call_json(session.client.schedules.get, name))


@schedules.command()
@click.argument("expression", required=False, metavar="[EXPR]")
@_timing_options
@click.option("--name", help="The schedule's name, which determines the value of H.")
@click.option("--after", type=TIME, help="Show runs after this time.  [default: now]")
@click.option("--count", type=click.IntRange(1, PREVIEW_MAX), default=NEXT_RUNS, show_default=True, help="How many runs to show.")
@click.option("--local", is_flag=True, help="Compute the runs locally, without a node.")
@remote_options
def preview(
    session: CommandContext, expression: str | None, local: bool, count: int, name: str | None, after: str | None, **options: Any
) -> None:
    """Preview run times and warnings without saving.

    \b
    Example:
      wheelsched schedules preview "0 9 * * *" --zone Europe/Berlin
      wheelsched schedules preview "30 2 * * *" --zone America/New_York --after 2026-03-01T00:00:00Z --local
      wheelsched schedules preview --every 15m --count 10
    """
    if expression is not None and options["cron"] is not None:
        raise click.UsageError("give EXPR or --cron, not both")
    spec: dict[str, Any] = given_options(options) | ({"cron": expression} if expression is not None else {})
    if "cron" not in spec and "every_s" not in spec:
        raise click.UsageError('EXPR is missing: wheelsched schedules preview "0 9 * * *"')
    with _remedies_as_options():
        if local:
            found = preview_here(spec, name=name, after=after, count=count)
        else:
            found = session.remote.call_json(session.client.schedules.preview, name=name, after=after, count=count, **spec)
    if session.output.as_json:
        session.output.document(found)
        return
    for index in range(len(found["next_runs"])):
        session.output.say(_both(found, index))
    if not found["next_runs"]:
        session.output.say("no upcoming runs")
    for warning in found["warnings"]:
        session.output.say(f"note: {_as_options(warning)}")


def preview_here(spec: Mapping[str, Any], *, name: str | None, after: str | None, count: int) -> dict[str, Any]:
    """Compute the response of `POST /v1/schedules:preview` locally, with this machine's zone data. Raise the errors that a node would."""
    from wheelsched.core.instants import format_instant
    from wheelsched.cron import ScheduleTiming, ZoneData, parse, warnings
    from wheelsched.cron.holidays import parse_day
    from wheelsched.cron.timing import default_anchor_ms

    if spec.get("cron") is not None and spec.get("every_s") is not None:
        raise click.UsageError("give --every or a cron expression, not both")
    instants = {}
    for field in ("anchor_at", "start_at", "end_at"):
        instants[field] = _instant(spec[field], field) if spec.get(field) is not None else -1
    now_ms = time.time_ns() // 1_000_000
    after_ms = now_ms if after is None else _instant(after, "after")
    bounds = instants["start_at"], instants["end_at"]
    skip_days = [parse_day(text) for text in spec.get("skip_dates", ())]
    if spec.get("cron") is None:
        if not EVERY_S_MIN <= spec["every_s"] <= DELAY_S_MAX:
            raise click.UsageError(f"--every {spec['every_s']:.12g} s is out of range; use {EVERY_S_MIN} to {DELAY_S_MAX:,} s")
        anchor_ms = instants["anchor_at"] if instants["anchor_at"] >= 0 else default_anchor_ms(instants["start_at"], now_ms)
        timing = ScheduleTiming.of_interval(round(spec["every_s"] * 1000), anchor_ms, *bounds)
        runs = timing.skipping(skip_days).upcoming(after_ms, count)
        return {"next_runs": [format_instant(at_ms) for at_ms in runs], "next_runs_local": [], "warnings": []}
    expression = parse(spec["cron"], name=name)
    zone = ZoneData.of_package().zone(spec.get("time_zone") or "UTC")
    runs = ScheduleTiming.of_cron(expression, zone, *bounds).skipping(skip_days).upcoming(after_ms, count)
    return {
        "next_runs": [format_instant(at_ms) for at_ms in runs],
        "next_runs_local": [zone.local_text(at_ms) for at_ms in runs],
        "warnings": list(warnings(expression, zone, now_ms)),
    }


def _instant(text: str, field: str) -> int:
    from wheelsched.core.instants import format_instant, parse_instant

    try:
        at_ms = parse_instant(text)
        if at_ms > RUN_MS_MAX and field != "end_at":
            raise ValueError(f"is after {format_instant(RUN_MS_MAX)}, the latest possible run time")
        return at_ms
    except ValueError as error:
        raise CommandFailed(f"{field} {text} {error}", exit_code=USAGE, code="usage") from None


@schedules.command()
@click.argument("name")
@limit_option(50)
@remote_options
def runs(session: CommandContext, name: str, limit: int | None) -> None:
    """List a schedule's runs and skips, newest first.

    \b
    Example:
      wheelsched schedules runs report --limit 10
    """
    found, skipped = [], []
    for page in session.remote.pages(session.client.schedules.runs, name, key="jobs", limit=limit):
        found += page["jobs"]
        skipped += page["skipped"]
    if session.output.as_json:
        session.output.document({"jobs": found, "skipped": skipped})
        return
    columns = ("SCHEDULED FOR", "TRIGGER", *JOB_COLUMNS)
    session.output.table(columns, ((job.get("scheduled_for"), job.get("trigger"), *job_cells(job)) for job in found))
    if skipped:
        rows = ((row["from"], row["to"], row["count"], row["reason"]) for row in skipped)
        session.output.table(("FROM", "TO", ">COUNT", "REASON"), rows, title="skipped")
    if len(found) == limit:
        session.output.say(f"showing the newest {limit}; raise --limit for more")


# Deleting, pausing and running


@schedules.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@remote_options
def delete(session: CommandContext, names: tuple[str, ...]) -> int:
    """Delete schedules.

    Upcoming runs are removed. Runs that are due or running continue, within the schedule's max_concurrency. The history is kept.

    \b
    Example:
      wheelsched schedules delete report
    """
    return each(session, names, session.client.schedules.delete, describe=_state, key="schedules", member="name", done_key="deleted")


@schedules.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.option("--note", help="The reason for the pause, shown with the schedule.")
@remote_options
def pause(session: CommandContext, names: tuple[str, ...], note: str | None) -> int:
    """Pause schedules.

    \b
    Example:
      wheelsched schedules pause report --note "the target is moving"
    """
    return _each(session, names, lambda name: session.client.schedules.pause(name, note=note))


@schedules.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@remote_options
def resume(session: CommandContext, names: tuple[str, ...]) -> int:
    """Resume schedules, without catching up on skipped runs.

    \b
    Example:
      wheelsched schedules resume report
    """
    return _each(session, names, session.client.schedules.resume)


def _each(session: CommandContext, names: tuple[str, ...], act: Callable[[str], object]) -> int:
    return each(session, names, act, describe=_state, key="schedules", member="name")


def _state(schedule: dict[str, Any] | None) -> str:
    if schedule is None:
        return "deleted"
    following = f", next {_both(schedule, 0)}" if schedule["next_runs"] else ""
    return f"{'paused' if schedule['paused'] else 'active'}{following}"


@schedules.command()
@click.argument("name")
@click.option("--at", "run_at", type=TIME, help="Run at this time, in RFC 3339 with an offset.  [default: now]")
@click.option("--delay", "delay_s", type=DURATION, help="Run after this delay, such as 90, 10m or 2h30m.")
@click.option("--payload", type=JSON, metavar="JSON", help="Override the schedule's payload (JSON, @FILE, or @- for stdin).")
@click.option("--payload-ref", metavar="BLOB", help="Override the schedule's payload with a blob.")
@click.option("--covers", "data_interval", nargs=2, metavar="FROM TO", help="The run's data interval, as two timestamps.")
@click.option("--idempotency-key", "--key", "key", type=KEY, help="An idempotency key, which makes the command safe to repeat.")
@remote_options
def run(session: CommandContext, name: str, key: str | None, **options: Any) -> None:
    """Start a manual run without shifting the schedule.

    \b
    Example:
      wheelsched schedules run report
      wheelsched schedules run report --payload '{"month": "2026-01"}'
    """
    job = once(session, session.client.schedules.run, name, key=key, **given_options(options))
    session.output.result(job, f"{job['job_id']} {job['status']} for {job['fire_at']} in queue {job['queue']}")


@schedules.command()
@click.argument("name")
@click.option("--from", "from_", type=TIME, required=True, help="The start of the range, inclusive.")
@click.option("--to", type=TIME, default=None, help="The end of the range, exclusive.  [default: now]")
@click.option("--again", is_flag=True, help="Also repeat the runs that have been deleted.")
@click.option("--dry-run", is_flag=True, help="Count the runs without creating them.")
@remote_options
def backfill(session: CommandContext, name: str, from_: str, to: str | None, again: bool, dry_run: bool) -> int:
    """Create the missing runs for a time range.

    \b
    Example:
      wheelsched schedules backfill report --from 2026-01-01T00:00:00Z --to 2026-02-01T00:00:00Z
    """
    until = to or datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    counts = session.remote.call_json(session.client.schedules.backfill, name, from_, until, again=again, dry_run=dry_run)
    if session.output.as_json:
        session.output.document(counts)
    else:
        made = "would be created" if dry_run else "created"
        session.output.say(f"{counts['created']} runs {made}, {counts['existing']} already exist, {counts['skipped']} skipped (overlap)")
    if unknown := counts.get("unknown"):
        print_notice(f"{unknown} occurrences were left out because it is not known whether they have run; --again runs them regardless")
    return 1 if unknown else 0


@schedules.command("reload-zones")
@remote_options
def reload_zones(session: CommandContext) -> None:
    """Reload time zone data after a tzdata update.

    \b
    Example:
      wheelsched schedules reload-zones
    """
    found = session.remote.call_json(session.client.reload_zones)
    if session.output.as_json:
        session.output.document(found)
    else:
        changed = ", ".join(found["zones"]) or "none"
        session.output.say(f"time zone data {found['version']}; zones that changed: {changed}; runs that moved: {found['moved']}")
