"""`wheelsched import …`: schedules of other schedulers, looked at, compared and created."""

from __future__ import annotations

import functools
import json
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from wheelsched.cli.errors import FAILURE, OK, USAGE, CommandFailed, failure_of
from wheelsched.cli.many import send
from wheelsched.cli.options import DURATION, Session, remote_options
from wheelsched.cli.output import Output
from wheelsched.cli.remote import Result
from wheelsched.core.errors import InvalidRequest, NotFound, WheelschedError

if TYPE_CHECKING:
    from wheelsched.imports import Comparison, ImportSettings, LogFormat, Plan, PlannedSchedule, Stretch

F = TypeVar("F", bound=Callable[..., Any])

_NAMES_SHOWN: Final = 5
_PREFIX_LENGTH_MAX: Final = 64
_MINUTE_MS: Final = 60_000


@click.group("import")
def imports() -> None:
    """Import schedules from another scheduler.

    Each command prints the planned schedules, what cannot be imported, and when the old scheduler would run differently in the coming year.
    Nothing is created without --apply.

    \b
    Example:
      wheelsched import crontab /etc/crontab
      wheelsched import crontab /etc/crontab --apply --shadow
      wheelsched import crontab /etc/crontab --json > plan.json
      wheelsched import diff --log /var/log/syslog plan.json
    """


@dataclass(frozen=True, slots=True)
class _Wanted:
    """The options that all importers have."""

    queue: str | None
    prefix: str
    zone: str | None
    source: str | None
    apply: bool
    shadow: bool
    prune: bool
    strict: bool


def _name(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    from wheelsched.imports.plan import NAME

    if value and not NAME.fullmatch(value):
        raise click.BadParameter(f"{value!r} is not a valid name; use 1 to 128 of A-Z a-z 0-9 . _ -, starting with a letter or digit")
    return value


def _prefix(ctx: click.Context, param: click.Parameter, value: str) -> str:
    if len(value) > _PREFIX_LENGTH_MAX:
        raise click.BadParameter(f"it has {len(value)} characters; the limit is {_PREFIX_LENGTH_MAX}")
    return _name(ctx, param, value) or ""


def _zone(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    from wheelsched.cron import ZoneData

    if value is not None:
        try:
            ZoneData.of_package().zone(value)
        except WheelschedError as error:
            raise click.BadParameter(error.detail) from error
    return value


def _plan_options(command: F) -> F:
    """FILE and the options of an importer, handed over as `text` and `wanted`."""

    @click.argument("file", type=click.Path(path_type=Path, dir_okay=False, allow_dash=True))
    @click.option("--queue", callback=_name, help="Send all jobs to this queue.")
    @click.option(
        "--prefix", default="", callback=_prefix, help="A prefix for every schedule's name. Use one per machine to avoid clashes."
    )
    @click.option("--zone", callback=_zone, help="The time zone to use if the source specifies none.  [default: UTC]")
    @click.option("--source", help="A stable name for the source, used to detect removed entries.  [default: FILE]")
    @click.option("--apply", is_flag=True, help="Create or update the schedules.")
    @click.option("--shadow", is_flag=True, help="Record what would have run, without running it.")
    @click.option("--prune", is_flag=True, help="With --apply, delete imported schedules that are no longer in the source.")
    @click.option("--strict", is_flag=True, help="Create nothing and exit with 1 if any entry cannot be imported.")
    @remote_options
    @functools.wraps(command)
    def wrapped(
        *args: Any,
        file: Path,
        queue: str | None,
        prefix: str,
        zone: str | None,
        source: str | None,
        apply: bool,
        shadow: bool,
        prune: bool,
        strict: bool,
        **options: Any,
    ) -> Any:
        if prune and not apply:
            raise click.UsageError("--prune needs --apply; run --apply alone first to see what it would delete")
        if source is None and str(file) != "-":
            source = str(file.absolute())
        return command(*args, file=file, wanted=_Wanted(queue, prefix, zone, source, apply, shadow, prune, strict), **options)

    return wrapped  # type: ignore[return-value]


@imports.command()
@click.option(
    "--system/--user-format", "system", default=None, help="Whether entries have a user column, as in /etc/crontab. Detected by default."
)
@_plan_options
def crontab(session: Session, file: Path, wanted: _Wanted, system: bool | None) -> int:
    """Import a crontab from FILE, or - for stdin.

    Each command becomes a payload, which your worker must run. Names are derived from the commands, so you can edit the times and import
    again. As with cron, failed commands are not retried and missed runs are not caught up.

    \b
    Example:
      crontab -l | wheelsched import crontab - --zone Europe/Berlin
      wheelsched import crontab /etc/cron.d/backup --prefix web1- --apply --shadow
    """
    from wheelsched.imports import read_crontab

    path = None if str(file) == "-" else str(file.absolute())
    return _import(session, wanted, lambda settings: read_crontab(_read(file), settings, system=system, path=path))


@imports.command("k8s-cronjob")
@_plan_options
def k8s_cronjob(session: Session, file: Path, wanted: _Wanted) -> int:
    """Import Kubernetes CronJobs from YAML or JSON.

    \b
    Example:
      kubectl get cronjobs -A -o yaml | wheelsched import k8s-cronjob - --source prod
      wheelsched import k8s-cronjob cronjobs.yaml --queue k8s --apply --shadow
    """
    from wheelsched.imports import read_kubernetes

    return _import(session, wanted, lambda settings: read_kubernetes(_read(file), settings))


@imports.command("celery-beat")
@_plan_options
def celery_beat(session: Session, file: Path, wanted: _Wanted) -> int:
    """Import a Celery beat schedule.

    FILE is JSON, a django-celery-beat dump, or a Python module. A module is parsed, never run; computed values are reported as problems.

    \b
    Example:
      python manage.py dumpdata django_celery_beat | wheelsched import celery-beat - --source shop
      wheelsched import celery-beat shop/celery.py --apply --shadow
    """
    from wheelsched.imports import read_celery_beat

    return _import(session, wanted, lambda settings: read_celery_beat(_read(file), settings))


@imports.command()
@_plan_options
def eventbridge(session: Session, file: Path, wanted: _Wanted) -> int:
    """Import AWS EventBridge schedules and rules.

    FILE holds one or more JSON documents from the AWS CLI.

    \b
    Example:
      aws scheduler get-schedule --name nightly | wheelsched import eventbridge -
      aws events list-rules > rules.json
      wheelsched import eventbridge rules.json --prefix aws- --apply --shadow
    """
    from wheelsched.imports import read_eventbridge

    return _import(session, wanted, lambda settings: read_eventbridge(_read(file), settings))


@imports.command()
@_plan_options
def airflow(session: Session, file: Path, wanted: _Wanted) -> int:
    """Import the schedules of Airflow DAGs.

    FILE holds one or more JSON documents from Airflow's REST API or command line.

    \b
    Example:
      airflow dags details nightly -o json | wheelsched import airflow - --zone Europe/Berlin
      wheelsched import airflow dags.json --apply --shadow
    """
    from wheelsched.imports import read_airflow

    return _import(session, wanted, lambda settings: read_airflow(_read(file), settings))


def _read(file: Path) -> str:
    try:
        data = sys.stdin.buffer.read() if str(file) == "-" else file.read_bytes()
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise CommandFailed(
            f"{file}: byte {error.start} is not UTF-8; convert the file with iconv first", exit_code=USAGE, code="usage"
        ) from error
    except OSError as error:
        raise CommandFailed(f"cannot read {file}: {error.strerror}", exit_code=USAGE, code="usage") from error


def _now_ms() -> int:
    return int(time.time() * 1000)


def _import(session: Session, wanted: _Wanted, read: Callable[[ImportSettings], Plan]) -> int:
    from wheelsched.cron import ZoneData
    from wheelsched.imports import ImportSettings

    plan = read(ImportSettings(ZoneData.of_package(), _now_ms(), wanted.queue, wanted.prefix, wanted.zone, wanted.source))
    stopped: CommandFailed | None = None
    _tell_plan(session.output, plan)
    document = plan.document(shadow=wanted.shadow)
    failed = wanted.strict and bool(plan.problems)
    if failed:
        session.output.say("nothing was created because of --strict" if wanted.apply else "--strict: there are problems")
    elif wanted.apply:
        outcome = _apply(session, plan, shadow=wanted.shadow, prune=wanted.prune)
        document |= outcome.document()
        failed, stopped = bool(outcome.refused), outcome.stopped
        _tell_outcome(session, plan, outcome, shadow=wanted.shadow)
    elif plan.schedules:
        session.output.say("nothing was created; use --apply to create the schedules, or --apply --shadow for a trial")
    if session.output.as_json:
        session.output.document(document)
    if stopped is not None:
        raise stopped
    return FAILURE if failed else OK


# What is printed


def _tell_plan(output: Output, plan: Plan) -> None:
    if plan.schedules:
        output.table(
            ("NAME", "WHEN", "ZONE", "~NEXT RUNS (UTC)", ">WARNINGS"),
            (
                (
                    schedule.name,
                    schedule.when + (" (paused)" if schedule.paused else ""),
                    schedule.time_zone if schedule.cron is not None else None,
                    next_runs_text(schedule.next_runs_ms),
                    len(schedule.warnings) or None,
                )
                for schedule in plan.schedules
            ),
        )
    for text, names in _warnings_of(plan.schedules):
        more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
        output.say(f"warning: {', '.join(names[:_NAMES_SHOWN])}{more}: {text}")
    for note in plan.notes:
        output.say(f"note: {note}")
    for problem in plan.problems:
        output.say(f"problem: {problem}")
    output.say(f"{_counted(len(plan.schedules), 'schedule')}, {_counted(len(plan.problems), 'problem')}")


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def _warnings_of(schedules: Sequence[PlannedSchedule]) -> list[tuple[str, list[str]]]:
    """Equal warnings together, with the names of the schedules that have them."""
    names: dict[str, list[str]] = defaultdict(list)
    for schedule in schedules:
        for text in schedule.warnings:
            names[text].append(schedule.name)
    return list(names.items())


def next_runs_text(runs_ms: Sequence[int]) -> str:
    """`2026-11-05 03:30, 11-06 03:30, 11-07 03:30`: each without what it shares with the one before; seconds where they count."""
    from wheelsched.core.instants import format_instant

    texts = [format_instant(at_ms).rstrip("Z").replace("T", " ") for at_ms in runs_ms]
    if all(at_ms % _MINUTE_MS == 0 for at_ms in runs_ms):
        texts = [text[:16] for text in texts]
    parts = texts[:1]
    for before, text in pairwise(texts):
        parts.append(text[11:] if text[:10] == before[:10] else text[5:] if text[:4] == before[:4] else text)
    return ", ".join(parts)


# --apply


@dataclass
class _Outcome:
    """`taken` came from elsewhere before, made by hand for example; `live` were left alone by a shadow import; `gone` are not in the
    source any more, and `deleted` were not."""

    applied: list[dict[str, Any]] = field(default_factory=list)
    refused: list[tuple[str, Mapping[str, Any]]] = field(default_factory=list)
    taken: list[str] = field(default_factory=list)
    live: list[str] = field(default_factory=list)
    gone: list[str] = field(default_factory=list)
    deleted: list[str] = field(default_factory=list)
    stopped: CommandFailed | None = None

    def document(self) -> dict[str, Any]:
        refused = [{"name": name, "problem": problem} for name, problem in self.refused]
        lists = {"taken": self.taken, "live": self.live, "gone": self.gone, "deleted": self.deleted}
        return {"applied": self.applied, "refused": refused, **lists}


def _apply(session: Session, plan: Plan, *, shadow: bool, prune: bool) -> _Outcome:
    there, outcome = _there(session, plan), _Outcome()
    wanted = []
    for schedule in plan.schedules:
        before = there.get(schedule.name)
        if shadow and before is not None and not before["shadow"]:
            # It runs, and whoever only wants to watch would not expect it to stop.
            outcome.live.append(schedule.name)
            continue
        if before is not None and _mark(before) != plan.mark:
            outcome.taken.append(schedule.name)
        wanted.append(schedule)

    def on_done(name: str, result: Result) -> None:
        outcome.applied.append({"name": name, "version": result.schedule["version"]})

    sent = send(
        session,
        "/v1/schedules:batch",
        "schedules",
        ((schedule.name, json.dumps({"name": schedule.name, **schedule.spec(shadow=shadow)}).encode()) for schedule in wanted),
        doing="creating schedules",
        done="schedules stored",
        on_done=on_done,
        way_on="repeat the command; schedules that were already stored will not change",
    )
    outcome.refused, outcome.stopped = sent.refused, sent.stopped
    if sent.stopped is None:
        _take_away(session, plan, there, outcome, shadow=shadow, prune=prune)
    return outcome


def _there(session: Session, plan: Plan) -> dict[str, dict[str, Any]]:
    """What the node has of the plan's schedules, of further entries of their commands, and of the same source."""
    planned = {schedule.name for schedule in plan.schedules}
    found: dict[str, dict[str, Any]] = {}
    with session.output.progress() as bar:
        task = bar.add_task("reading existing schedules", total=None) if bar else None
        for schedule in session.remote.listed(session.client.schedules.list, key="schedules", limit=None):
            if not planned.isdisjoint((schedule["name"], _first(plan, schedule["name"]))) or _is_of(plan, schedule):
                found[schedule["name"]] = schedule
            if bar is not None and task is not None:
                bar.advance(task)
    return found


def _first(plan: Plan, name: str) -> str | None:
    from wheelsched.imports import first_of

    return first_of(name) if plan.source == "crontab" else None


def _mark(schedule: Mapping[str, Any]) -> str | None:
    from wheelsched.imports import MARK

    mark: str | None = schedule["job_template"].get("labels", {}).get(MARK)
    return mark


def _is_of(plan: Plan, schedule: Mapping[str, Any]) -> bool:
    return plan.mark is not None and _mark(schedule) == plan.mark


def _take_away(session: Session, plan: Plan, there: Mapping[str, Any], outcome: _Outcome, *, shadow: bool, prune: bool) -> None:
    """Delete what would run an entry of the source twice, and with `prune` all that the source no longer has."""
    planned = {schedule.name for schedule in plan.schedules}
    put = {schedule["name"] for schedule in outcome.applied}
    for name, schedule in there.items():
        if name in planned or (shadow and not schedule["shadow"]):
            continue
        first = _first(plan, name)
        # Unless it is another crontab's, which has the same command.
        is_double = first is not None and first in put and _mark(schedule) in (plan.mark, _mark(there.get(first, schedule)))
        # An empty source is more often a command that failed than the end of all schedules.
        if not is_double and not (prune and planned and _is_of(plan, schedule)):
            outcome.gone += [name] if _is_of(plan, schedule) else []
            continue
        try:
            with suppress(NotFound):
                session.client.schedules.delete(name)
        except (CommandFailed, WheelschedError) as error:
            outcome.stopped = failure_of(error)
            return
        outcome.deleted.append(name)


def _tell_outcome(session: Session, plan: Plan, outcome: _Outcome, *, shadow: bool) -> None:
    output = session.output
    for name, problem in outcome.refused:
        output.say(f"rejected: {name}: {problem.get('detail')}")
    mode = " in shadow mode: they record what would have run, and run nothing" if shadow else ""
    output.say(f"{_counted(len(outcome.applied), 'schedule')} stored at {session.remote.url}{mode}")
    empty = "the source is now empty, so delete them manually if that is intended"
    for names, told in (
        (outcome.taken, "already existed from another source; if you need both, import with --prefix"),
        (outcome.live, "already live, so left unchanged; `wheelsched schedules set NAME --shadow` stops one"),
        (outcome.deleted, "no longer in the source, so deleted"),
        (outcome.gone, f"no longer in the source, but kept; {'--prune deletes them' if plan.schedules else empty}"),
    ):
        if names:
            output.say(f"{', '.join(names)}: {told}")
    if outcome.applied and not shadow:
        output.say("the schedules are live; stop the old scheduler, or jobs will run twice")


# diff


@imports.command()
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
@click.option("--zone", callback=_zone, default="UTC", show_default=True, help="The time zone of log times that have no offset.")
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
    session: Session,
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
    from wheelsched.imports import LoggedRun, compare, planned_runs, read_log, read_plan, recorded_runs

    zones = ZoneData.of_package()
    from_ms, to_ms = _instant("--from", from_text), _instant("--to", to_text)
    schedules = [schedule for plan in plans for schedule in read_plan(_read(plan), str(plan))]
    try:
        entries = read_log(_read(log), zone=zones.zone(zone), until_ms=_now_ms() if to_ms is None else to_ms, form=form)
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
        stretches = _stretches(session, schedules, from_ms - tolerance_ms)
        # An interval counts from where the node began to count it.
        phases = [LoggedRun(name, stretch.from_ms) for name, found in stretches.items() for stretch in found]
        planned = [
            recorded_runs(runs, stretches[runs.name], from_ms=from_ms, to_ms=to_ms)
            for runs in planned_runs(schedules, phases, zones, **bounds)
        ]
    else:
        planned = planned_runs(schedules, entries, zones, **bounds)
    found = compare(planned, entries, **bounds)
    _tell_comparison(session.output, found)
    return OK if found.agrees else FAILURE


def _stretches(session: Session, schedules: Sequence[PlannedSchedule], from_ms: int) -> dict[str, list[Stretch]]:
    """What the node recorded of each schedule since `from_ms`: shadow runs, and runs that have a job."""
    from wheelsched.imports import Stretch
    from wheelsched.imports.times import parse_instant

    found: dict[str, list[Stretch]] = {}
    for schedule in schedules:
        stretches = found[schedule.name] = []
        for page in session.remote.pages(session.client.schedules.runs, schedule.name, key="jobs", limit=None):
            skipped = [row for row in page["skipped"] if row["reason"] == "shadow"]
            here = [Stretch(parse_instant(row["from"]), parse_instant(row["to"]), row["count"]) for row in skipped]
            # The next run is in the list too, and has not come yet.
            fired = [
                parse_instant(job["scheduled_for"]) for job in page["jobs"] if job.get("scheduled_for") and job["status"] != "SCHEDULED"
            ]
            here += [Stretch(at_ms, at_ms, 1) for at_ms in fired]
            stretches += here
            if any(stretch.from_ms < from_ms for stretch in here):
                break
    return found


def _instant(option: str, text: str | None) -> int | None:
    from wheelsched.imports.times import parse_instant

    if text is None:
        return None
    try:
        return parse_instant(text)
    except (ValueError, OverflowError) as error:
        raise click.UsageError(f"{option} {text!r} is not a timestamp with an offset, such as 2026-11-01T00:00:00Z") from error


def _tell_comparison(output: Output, found: Comparison) -> None:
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
        output.say(f"not in the plan: {name} ({_counted(count, 'run')})")
    missing = sum(len(difference.missing_ms) for difference in found.differences)
    extra = sum(len(difference.extra_ms) for difference in found.differences)
    if found.agrees:
        output.say("the plan matches the log")
    else:
        output.say(f"{missing} planned runs are missing from the log, and {extra} logged runs were not planned")
