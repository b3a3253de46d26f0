"""`wheelsched import …`: preview, compare and create schedules from other schedulers."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from wheelsched.cli.importing import common
from wheelsched.cli.importing.apply import ApplyMode, apply_plan, preview_plan, report_outcome, report_preview
from wheelsched.cli.importing.common import check_zone, counted, read_file
from wheelsched.cli.importing.diff import diff
from wheelsched.cli.shared.errors import FAILURE, OK, CommandFailed
from wheelsched.cli.shared.options import CommandContext, remote_options
from wheelsched.cli.shared.output import Output, print_notice
from wheelsched.core.errors import WheelschedError

if TYPE_CHECKING:
    from wheelsched.cron.importers import ImportPlan, ImportSettings, ScheduleToImport

F = TypeVar("F", bound=Callable[..., Any])

_NAMES_SHOWN: Final = 5
_PREFIX_LENGTH_MAX: Final = 64
_PIPE: Final = "-"
_MINUTE_MS: Final = 60_000
_NOT_COMPARED: Final = "this preview does not show taken names or conflicts"


@click.group("import")
def imports() -> None:
    """Import schedules from another scheduler.

    Each command prints the planned schedules, what cannot be imported, and when the old scheduler would run differently in the coming year.
    Nothing is created without --apply. The exit code is 1 if an entry has a problem, if a name is taken, or if the source conflicts
    with a change that you made to an imported schedule.

    \b
    Example:
      wheelsched import crontab /etc/crontab --zone UTC
      wheelsched import crontab /etc/crontab --zone UTC --apply --shadow
      wheelsched import crontab /etc/crontab --zone UTC --json > plan.json
      wheelsched import diff --log /var/log/syslog plan.json
    """


imports.add_command(diff)


@dataclass(frozen=True, slots=True)
class _ImportOptions:
    """The options that all importers have."""

    queue: str | None
    prefix: str
    zone: str | None
    source: str | None
    apply: bool
    shadow: bool
    prune: bool
    strict: bool
    overwrite: bool


def check_name(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    from wheelsched.core.names import NAME

    if value and not NAME.fullmatch(value):
        raise click.BadParameter(f"{value!r} is not a valid name; use 1 to 128 of A-Z a-z 0-9 . _ -, starting with a letter or digit")
    return value


def check_prefix(ctx: click.Context, param: click.Parameter, value: str) -> str:
    if len(value) > _PREFIX_LENGTH_MAX:
        raise click.BadParameter(f"it has {len(value)} characters; the limit is {_PREFIX_LENGTH_MAX}")
    return check_name(ctx, param, value) or ""


def _plan_options(command: F, *, needs_file: bool = True) -> F:
    """Add the FILE argument and the common import options. The command receives them as `file` and `wanted` (`_ImportOptions`)."""

    @click.argument("file", type=click.Path(path_type=Path, dir_okay=False, allow_dash=True), required=needs_file)
    @click.option("--queue", callback=check_name, help="Send all jobs to this queue.")
    @click.option(
        "--prefix", default="", callback=check_prefix, help="A prefix for every schedule's name. Use one per machine to avoid clashes."
    )
    @click.option("--zone", callback=check_zone, help="The time zone to use if the source specifies none.")
    @click.option("--source", help="A stable name for the source, used to detect removed entries.  [default: FILE]")
    @click.option("--apply", is_flag=True, help="Create or update the schedules.")
    @click.option("--shadow", is_flag=True, help="Record what would have run, without running it.")
    @click.option("--prune", is_flag=True, help="With --apply, delete imported schedules that are no longer in the source.")
    @click.option("--strict", is_flag=True, help="Create nothing if any entry cannot be imported.")
    @click.option("--overwrite", is_flag=True, help="Where the source conflicts with a change to an imported schedule, use the source.")
    @remote_options
    @functools.wraps(command)
    def wrapped(
        *args: Any,
        file: Path | None,
        queue: str | None,
        prefix: str,
        zone: str | None,
        source: str | None,
        apply: bool,
        shadow: bool,
        prune: bool,
        strict: bool,
        overwrite: bool,
        **options: Any,
    ) -> Any:
        if prune and not apply:
            raise click.UsageError("--prune needs --apply; without both, the preview names the schedules that it would delete")
        if source is None and file is not None:
            source = _PIPE if str(file) == _PIPE else str(file.absolute())
        if prune and source == _PIPE:
            raise click.UsageError("--prune needs --source with a pipe, to tell this source's schedules from those of other pipes")
        wanted = _ImportOptions(queue, prefix, zone, source, apply, shadow, prune, strict, overwrite)
        return command(*args, file=file, wanted=wanted, **options)

    return wrapped  # type: ignore[return-value]


@imports.command()
@click.option(
    "--system/--user-format", "system", default=None, help="Whether entries have a user column, as in /etc/crontab. Detected by default."
)
@_plan_options
def crontab(session: CommandContext, file: Path, wanted: _ImportOptions, system: bool | None) -> int:
    """Import a crontab from FILE, or - for stdin.

    Each command becomes a payload, which your worker must run. Names are derived from the commands, so you can edit the times and import
    again. As with cron, failed commands are not retried and missed runs are not caught up.

    To run the commands without a worker of your own, use `wheelsched crontab` instead.

    \b
    Example:
      crontab -l | wheelsched import crontab - --zone Europe/Berlin
      wheelsched import crontab /etc/cron.d/backup --zone UTC --prefix web1- --apply --shadow
    """
    from wheelsched.cron.importers.crontab import DEFAULT_QUEUE, read_crontab

    path = None if str(file) == "-" else str(file.absolute())
    code = _import(session, wanted, lambda settings: read_crontab(read_file(file), settings, system=system, path=path))
    if not session.output.as_json:
        click.echo(
            f"to run these commands, use `wheelsched crontab {wanted.queue or DEFAULT_QUEUE} FILE`; see docs/switch/crontab.md", err=True
        )
    return code


@imports.command("k8s-cronjob")
@_plan_options
def k8s_cronjob(session: CommandContext, file: Path, wanted: _ImportOptions) -> int:
    """Import Kubernetes CronJobs from YAML or JSON.

    \b
    Example:
      kubectl get cronjobs -A -o yaml | wheelsched import k8s-cronjob - --source prod --zone UTC
      wheelsched import k8s-cronjob cronjobs.yaml --queue k8s --apply --shadow
    """
    from wheelsched.cron.importers import read_kubernetes

    return _import(session, wanted, lambda settings: read_kubernetes(read_file(file), settings))


@imports.command("celery-beat")
@click.option("--app", "-A", metavar="MODULE", help="Load this Celery application, as `celery -A` does. This runs the application's code.")
@functools.partial(_plan_options, needs_file=False)
def celery_beat(session: CommandContext, file: Path | None, wanted: _ImportOptions, app: str | None) -> int:
    """Import a Celery beat schedule from an app or FILE.

    --app runs the application's code, with your permissions, and reads the schedule that beat would use. That includes computed entries,
    add_periodic_task and routers. Use it only with code that you trust, in the application's directory and environment.

    FILE is a django-celery-beat dump, or the schedule as JSON.

    \b
    Example:
      wheelsched import celery-beat --app shop
      python manage.py dumpdata django_celery_beat | wheelsched import celery-beat - --source shop
      wheelsched import celery-beat beat.json --apply --shadow
    """
    from wheelsched.cli.importing.celery_app import read_celery_app
    from wheelsched.cron.importers import read_celery_beat

    if app is not None and file is None:
        return _import(session, replace(wanted, source=wanted.source or app), functools.partial(read_celery_app, app))
    if app is not None or file is None:
        raise click.UsageError("give either FILE or --app")
    return _import(session, wanted, lambda settings: read_celery_beat(read_file(file), settings))


@imports.command()
@_plan_options
def eventbridge(session: CommandContext, file: Path, wanted: _ImportOptions) -> int:
    """Import AWS EventBridge schedules and rules.

    FILE is output of the AWS CLI, a CloudFormation or SAM template, or a serverless.yml, as JSON or YAML. A value that is only known at
    deploy time, such as a parameter, is reported as a problem, with the command that exports it.

    \b
    Example:
      aws scheduler get-schedule --name nightly | wheelsched import eventbridge -
      wheelsched import eventbridge template.yaml
      serverless print --stage prod | wheelsched import eventbridge - --source shop
      aws events list-rules > rules.json
      wheelsched import eventbridge rules.json --prefix aws- --apply --shadow
    """
    from wheelsched.cron.importers import read_eventbridge

    return _import(session, wanted, lambda settings: read_eventbridge(read_file(file), settings))


@imports.command()
@click.option("--catchup/--no-catchup", default=None, help="Whether missed runs are caught up, for a DAG whose export does not say.")
@_plan_options
def airflow(session: CommandContext, file: Path, wanted: _ImportOptions, catchup: bool | None) -> int:
    """Import the schedules of Airflow DAGs.

    FILE is JSON from Airflow's REST API, or from its command line, which omits catchup, the dates and the timeout. An export lacks the
    DAG's own time zone, so give --zone with it.

    \b
    Example:
      wheelsched import airflow details.json --zone UTC --apply --shadow
      airflow dags details nightly -o json | wheelsched import airflow - --zone Europe/Berlin --no-catchup
    """
    from wheelsched.cron.importers import read_airflow

    return _import(session, wanted, lambda settings: read_airflow(read_file(file), settings, catchup=catchup))


def _import(session: CommandContext, wanted: _ImportOptions, read: Callable[[ImportSettings], ImportPlan]) -> int:
    from wheelsched.cron import ZoneData
    from wheelsched.cron.importers import ImportSettings

    plan = read(ImportSettings(ZoneData.of_package(), common.now_ms(), wanted.queue, wanted.prefix, wanted.zone, wanted.source))
    stopped: CommandFailed | None = None
    print_plan(session.output, plan)
    document = plan.document(shadow=wanted.shadow)
    failed = bool(plan.problems)
    mode = ApplyMode(
        shadow=wanted.shadow, prune=wanted.prune, strict=wanted.strict, overwrite=wanted.overwrite, is_whole_source=wanted.source != _PIPE
    )
    if plan.has_bad_lines:
        session.output.say("nothing was created, because the other lines may depend on a bad one; correct or remove it")
    elif failed and wanted.strict and wanted.apply:
        session.output.say("nothing was created because of --strict")
    elif wanted.apply:
        outcome = apply_plan(session, plan, mode)
        document |= outcome.document()
        failed, stopped = not outcome.is_complete(plan), outcome.stopped
        report_outcome(session, plan, outcome, shadow=wanted.shadow)
    elif plan.schedules:
        try:
            outcome = preview_plan(session, plan, mode)
        except (CommandFailed, WheelschedError) as error:
            print_notice(f"note: the schedules at {session.remote.url} could not be read ({error.code}), so {_NOT_COMPARED}")
        else:
            document |= outcome.preview_document()
            failed = not outcome.is_complete(plan)
            report_preview(session.output, plan, outcome)
        session.output.say("nothing was created; use --apply to create the schedules, or --apply --shadow for a trial")
    session.output.result(document)
    if stopped is not None:
        raise stopped
    return FAILURE if failed else OK


# Output


def print_plan(output: Output, plan: ImportPlan) -> None:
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
    skipped = f", {plan.skipped} skipped" if plan.skipped else ""
    output.say(f"{counted(len(plan.schedules), 'schedule')}, {counted(len(plan.problems), 'problem')}{skipped}")


def _warnings_of(schedules: Sequence[ScheduleToImport]) -> list[tuple[str, list[str]]]:
    """Group identical warnings, each with the names of the schedules that have it."""
    names: dict[str, list[str]] = defaultdict(list)
    for schedule in schedules:
        for text in schedule.warnings:
            names[text].append(schedule.name)
    return list(names.items())


def next_runs_text(runs_ms: Sequence[int]) -> str:
    """Format runs like `2026-11-05 03:30, 11-06 03:30`, omitting what each shares with the previous one. Seconds appear only if needed."""
    from wheelsched.core.instants import format_instant

    texts = [format_instant(at_ms).rstrip("Z").replace("T", " ") for at_ms in runs_ms]
    if all(at_ms % _MINUTE_MS == 0 for at_ms in runs_ms):
        texts = [text[:16] for text in texts]
    parts = texts[:1]
    for before, text in pairwise(texts):
        parts.append(text[11:] if text[:10] == before[:10] else text[5:] if text[:4] == before[:4] else text)
    return ", ".join(parts)
