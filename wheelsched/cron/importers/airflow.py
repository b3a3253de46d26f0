"""Import the timetables of Airflow DAGs from a DAG file, or from Airflow 2 or 3 JSON (REST API or `airflow dags details -o json`).

A DAG's tasks are code, so each DAG becomes a schedule with a single job; `docs/flows.md` shows how to turn that into a flow. Airflow's
behaviour is preserved: a run is not retried and has no time limit, `catchup` runs missed occurrences, and `max_active_runs=1` makes a run
wait for the previous one.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Final

from wheelsched.core.instants import format_instant
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.core.text_files import normalise
from wheelsched.cron import dialect_translation
from wheelsched.cron.importers.airflow_python import EXPORT, SCHEDULE_ARGUMENTS, DagCall, read_dag_file
from wheelsched.cron.importers.cron_fields import DAY, REWRITE, WEEKDAY
from wheelsched.cron.importers.local_time_conversion import parse_instant
from wheelsched.cron.importers.plan import (
    ImportEntryRejected,
    ImportPlan,
    ImportPlanBuilder,
    ImportSettings,
    ScheduleToImport,
    timing_of,
    whole,
)
from wheelsched.cron.importers.python_values import (
    ParsedLibraryCall,
    ParsedTimeZone,
    PythonSourceDatetime,
    UnknownPythonValue,
    first_unknown,
)
from wheelsched.cron.importers.typed_fields import JsonFieldReader, json_documents, quoted

DEFAULT_QUEUE: Final = "airflow"
_PRESETS: Final = {"@quarterly": "0 0 1 */3 *"}  # Airflow's other presets are also our macros
_NO_TIME: Final = ("None", "@once", "@continuous", "Asset", "Dataset", "Partitioned Asset")
_TIMEDELTA: Final = re.compile(r"(?:(\d{1,9}) days?, )?(\d\d?):(\d\d):(\d\d(?:\.\d{1,6})?)")
_ASSET_AND_TIME: Final = re.compile(r"(?:Asset|Dataset) (or|and) (.*)")
_ASSETS: Final = re.compile(r"(Asset|Dataset)(Alias|All|Any)?")
_JSON_START: Final = re.compile(r"\s*(\{|\[\s*(\{|\]|$))")
_LOG_LINE: Final = re.compile(r"(\x1b\[[0-9;]*m|\[)*\d{4}-\d\d-\d\d[T ]\d\d:|(\x1b\[[0-9;]*m)*\S+\.py:\d+:? .*Warning")
_MANUALLY: Final = "create the schedule manually"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Dag:
    """A DAG's scheduling settings, read from a DAG file or from a JSON export.

    `timetable` is text in the form of Airflow 3's timetable summary, such as `0 3 * * *` or `1 day, 0:00:00`.
    """

    name: str
    place: str
    timetable: str
    zone: str
    start_ms: int | None
    end_ms: int | None
    catches_up: bool
    runs_alone: bool
    paused: bool
    next_run_ms: int | None = None
    warnings: tuple[str, ...] = ()


def read_airflow(text: str, settings: ImportSettings) -> ImportPlan:
    """Convert the Airflow DAGs in `text` into a plan of schedules to import.

    The text is a Python DAG file or a JSON export. Raise `InvalidRequest` if it is neither.
    """
    collector = ImportPlanBuilder("airflow", settings)
    export = _without_log_lines(normalise(text))
    if export is None:
        _read_file(collector, text)
    else:
        _read_export(collector, export)
    return collector.plan()


# Exports


def _without_log_lines(text: str) -> str | None:
    """Blank out the log lines and warnings that Airflow's command line prints among its JSON output, and return the rest.

    Return None if the text starts with neither JSON nor a log line, as a DAG file does.
    """
    lines = text.split("\n")
    first = next((line for line in lines if line.strip()), "")
    if not (_LOG_LINE.match(first) or first.lstrip()[:1] in ("{", "[", "")):
        return None
    in_log = False
    for number, line in enumerate(lines):
        # A log message may have several lines.
        in_log = bool(_LOG_LINE.match(line)) or (in_log and not _JSON_START.match(line))
        if in_log:
            lines[number] = ""
    export = "\n".join(lines)
    return export if export.strip() else text


def _read_export(collector: ImportPlanBuilder, text: str) -> None:
    listed = total = 0
    for line, document in json_documents(text):
        dags = document.get("dags", document) if isinstance(document, dict) else document
        if isinstance(document, dict) and isinstance(dags, list) and isinstance(document.get("total_entries"), int):
            listed, total = listed + len(dags), max(total, document["total_entries"])
        for value in dags if isinstance(dags, list) else [dags]:
            with collector.entry(f"line {line}"):
                # Airflow's CLI writes every value as a string.
                dag = JsonFieldReader(
                    {key: None if one in ("None", "") else one for key, one in JsonFieldReader.of(value, "").value.items()}
                )
                name = dag.needed_text("dag_id")
                collector.identify(collector.full_name(name), place=f"DAG {name}")
                timetable = _exported_timetable(dag)
                if not _skipped(collector, f"DAG {name}", timetable):
                    _add(collector, _exported(collector, name, timetable, dag))
    if listed < total:
        collector.problem("total_entries", f"the export lists {listed} of {total} DAGs", "append the other pages, fetched with ?offset=")


def _exported(collector: ImportPlanBuilder, name: str, timetable: str, dag: JsonFieldReader) -> _Dag:
    next_run_ms = _instant(dag, "next_dagrun_run_after") or _instant(dag, "next_dagrun_create_after")
    # Airflow 2 writes `Timezone('Europe/Berlin')`.
    zone = collector.settings.zone or re.sub(r"Timezone\('(.*)'\)", r"\1", dag.text("timezone") or "")
    is_doubtful = collector.settings.zone is None and zone in ("", "UTC") and _every_s(timetable) is None
    if is_doubtful and not (zone and next_run_ms):
        why = "an export has no timezone, or has the installation's default and not the DAG's, so UTC is assumed"
        collector.note("all DAGs", why, "give --zone if that is wrong")
    return _Dag(
        name=name,
        place=f"DAG {name}",
        timetable=timetable,
        zone=zone or "UTC",
        start_ms=_instant(dag, "start_date"),
        end_ms=_instant(dag, "end_date"),
        catches_up=_flag(dag, "catchup"),
        runs_alone=dag.count("max_active_runs") == 1,
        paused=_flag(dag, "is_paused"),
        next_run_ms=next_run_ms,
    )


def _exported_timetable(dag: JsonFieldReader) -> str:
    if not dag.value.keys() & {"timetable_summary", "schedule_interval"}:
        raise ImportEntryRejected(
            "it has neither timetable_summary nor schedule_interval", "export it with `airflow dags details DAG -o json`"
        )
    match dag.get("timetable_summary") or dag.get("schedule_interval") or "None":
        case str(text) | {"value": str(text)}:
            return text.strip()
        case {"__type": "TimeDelta"} as parts:
            given = JsonFieldReader(parts, "schedule_interval")
            try:
                return str(timedelta(*(given.count(unit) or 0 for unit in ("days", "seconds", "microseconds"))))
            except OverflowError:
                raise ImportEntryRejected("its interval is too long", REWRITE) from None
        case {"__type": "RelativeDelta"}:
            return "relativedelta(...)"
    raise ImportEntryRejected("its schedule is neither a cron expression nor a timedelta", REWRITE)


def _flag(dag: JsonFieldReader, name: str) -> bool:
    return dag.get(name) == "True" if dag.get(name) in ("True", "False") else dag.flag(name)


def _instant(dag: JsonFieldReader, name: str) -> int | None:
    text = dag.text(name)
    try:
        return None if text is None else max(parse_instant(text), 0)
    except (ValueError, OverflowError):
        raise ImportEntryRejected(f"{name} is {quoted(text)}, not a timestamp with an offset", "correct it at the source") from None


# DAG files


def _read_file(collector: ImportPlanBuilder, text: str) -> None:
    file = read_dag_file(text)
    for dag in file.dags:
        place = f"line {dag.line}"
        with collector.entry(place):
            if isinstance(dag.dag_id, str):
                place += f" (DAG {dag.dag_id})"
                collector.identify(collector.full_name(dag.dag_id), place=place)
            if dag.doubt:
                raise ImportEntryRejected(dag.doubt, EXPORT)
            if not dag.is_created:
                collector.skip(place, "skipped: the file never calls this @dag function, so Airflow does not load it")
                continue
            timetable, zone = _written_timetable(dag, file.version)
            if not _skipped(collector, place, timetable):
                _add(collector, _written(collector, place, dag, timetable, zone, file.version))


def _known(name: str, value: Any, kinds: Any, description: str) -> Any:
    """Return `value`, the DAG argument `name`, if it is None or an instance of `kinds`.

    Raise `ImportEntryRejected` if it has another type or is only known at run time. `description` names the expected type in the message.
    """
    if unknown := first_unknown(value):
        raise ImportEntryRejected(f"{name} is unknown (line {unknown.line}: {unknown.why})", EXPORT)
    if value is not None and not isinstance(value, kinds):
        raise ImportEntryRejected(f"{name} is {quoted(value)}, not {description}", EXPORT)
    return value


def _written_timetable(dag: DagCall, version: int | None) -> tuple[str, str | None]:
    """Return the schedule of a DAG from a DAG file as text, such as `0 3 * * *`, and the timetable's own time zone or None.

    `version` is Airflow's major version, which decides the default for a DAG without a schedule argument.
    """
    names = [name for name in SCHEDULE_ARGUMENTS if name in dag.arguments]
    if len(names) > 1:
        raise ImportEntryRejected(f"it has both {names[0]} and {names[1]}", "keep one")
    if not names:
        if version is None:
            raise ImportEntryRejected(
                "it has no schedule argument, which means daily in Airflow 2 and never in Airflow 3", f"add one, or {EXPORT}"
            )
        return (str(timedelta(days=1)) if version == 2 else "None"), None
    value = dag.arguments[names[0]]
    if isinstance(value, list | tuple) or (isinstance(value, ParsedLibraryCall) and _ASSETS.fullmatch(value.name)):
        return "Asset", None
    return _summary(names[0], value)


def _summary(name: str, value: Any) -> tuple[str, str | None]:
    if not isinstance(value, ParsedLibraryCall):
        return str(_known(name, value, str | timedelta, "a cron expression, a timedelta or a timetable")).strip(), None
    if value.name in ("CronTriggerTimetable", "CronDataIntervalTimetable"):
        given = _known(name, value, ParsedLibraryCall, "").bound("cron", "timezone")
        zone = _known("timezone", given.get("timezone"), str | ParsedTimeZone, "a time zone")
        if not isinstance(given.get("cron"), str) or zone is None:
            raise ImportEntryRejected(f"{value!r} needs a cron expression and a timezone", "correct it at the source")
        return given["cron"].strip(), zone.name if isinstance(zone, ParsedTimeZone) else zone
    if value.name in ("DeltaTriggerTimetable", "DeltaDataIntervalTimetable"):
        return _summary(name, value.bound("delta").get("delta", value.keywords))
    if value.name == "MultipleCronTriggerTimetable" and all(isinstance(one, str) for one in value.args):
        raise _several(", ".join(value.args))
    if value.name.endswith("TimeSchedule"):
        raise ImportEntryRejected(
            f"{value!r} depends on assets as well as on times", "create a schedule for the times, and jobs for the assets"
        )
    if value.name == "relativedelta":
        return repr(value), None
    raise ImportEntryRejected(f"its timetable {value!r} is not a plain cron or delta timetable", _MANUALLY)


def _written(collector: ImportPlanBuilder, place: str, dag: DagCall, timetable: str, zone: str | None, version: int | None) -> _Dag:
    name = _known("dag_id", dag.dag_id, str, "a string")
    if not name:
        raise ImportEntryRejected("it has no dag_id", "add one")
    given, warnings = dag.arguments, []
    start, end = (
        _known(key, given.get(key) or dag.default_dates[key], PythonSourceDatetime, "a datetime") for key in ("start_date", "end_date")
    )
    if end is not None and end.local is None:
        raise ImportEntryRejected("end_date depends on when the file is read", EXPORT)
    if zone is None and start is not None:
        zone, other = start.zone, dag.default_dates["start_date"]
        if zone is None and isinstance(other, PythonSourceDatetime) and other.zone not in (None, "UTC"):
            raise ImportEntryRejected(
                "only the start_date in default_args has a zone, which Airflow 2 and 3 treat differently", "give both the zone"
            )
    default_zone = collector.settings.zone or "UTC"
    if zone is None and _every_s(timetable) is None:
        zone = collector.zone_or_default(
            None, "the file", "without a zone in start_date, Airflow's default_timezone applies; UTC is assumed"
        )
    start_ms, end_ms = (_moment_ms(collector, moment, default_zone) for moment in (start, end))
    if start is not None and start.local is None:
        warnings.append("start_date depends on when the file is read, so the schedule has no start_at")
    if end_ms is not None or (start_ms or 0) > collector.settings.now_ms:
        warnings.append("with data intervals, as in Airflow 2, the first and the last run are one interval after start_date and end_date")
    catchup = _known("catchup", given.get("catchup"), bool, "True or False")
    if catchup is None:
        catchup = version == 2
        warnings.append(f"catchup is not set, so catchup_by_default decides (true in Airflow 2, false in 3); {catchup} is assumed")
    active_max = _known("max_active_runs", given.get("max_active_runs"), int, "a number")
    if active_max not in (None, 1):
        warnings.append(f"max_active_runs={active_max} is not imported; only 1 has an equivalent")
    if given.get("dagrun_timeout") is not None:
        warnings.append("dagrun_timeout is not imported; set timeout_s on the tasks of the flow")
    paused = given.get("is_paused_upon_creation")
    collector.note("the file", "a DAG file does not say which DAGs are paused now; only is_paused_upon_creation=True pauses a schedule")
    if isinstance(paused, UnknownPythonValue):
        warnings.append(f"is_paused_upon_creation is not imported: {paused.why}")
    return _Dag(
        name=name,
        place=place,
        timetable=timetable,
        zone=zone or default_zone,
        start_ms=start_ms,
        end_ms=end_ms,
        catches_up=catchup,
        runs_alone=active_max == 1,
        paused=paused is True,
        warnings=tuple(warnings),
    )


def _moment_ms(collector: ImportPlanBuilder, moment: PythonSourceDatetime | None, default_zone: str) -> int | None:
    if moment is None or moment.local is None:
        return None
    zone = collector.settings.zones.zone(moment.zone or default_zone)
    try:
        return 0 if moment.local.year < 1970 else max(parse_instant(moment.local.isoformat(), zone), 0)
    except (ValueError, OverflowError):
        raise ImportEntryRejected(f"the date {moment.local} is out of range", "correct it at the source") from None


# Converting a DAG to a schedule


def _skipped(collector: ImportPlanBuilder, place: str, timetable: str) -> bool:
    if timetable in _NO_TIME:
        collector.skip(place, f"skipped: its schedule is {timetable}, which is not recurring", "create a job when it should run")
    return timetable in _NO_TIME


def _add(collector: ImportPlanBuilder, dag: _Dag) -> None:
    every_s, warnings = _every_s(dag.timetable), list(dag.warnings)
    cron = None
    if every_s is None:
        _check_is_cron(dag.timetable)
        cron = translate(dag.timetable, warnings)
    else:
        warnings.append("Airflow counts an interval from its last run; compare the next runs, and set anchor_at if they differ")
    template = {"payload": {"dag_id": dag.name}, "retry": {"max_attempts": 1}, "timeout_s": TIMEOUT_S_LONG}
    schedule = ScheduleToImport(
        name=collector.full_name(dag.name),
        place=dag.place,
        source=dag.timetable,
        source_name=dag.name,
        cron=cron,
        every_s=every_s,
        anchor_at_ms=None if every_s is None else dag.start_ms,
        time_zone=dag.zone,
        job_template={"queue": collector.queue_or(DEFAULT_QUEUE), **template},
        missed_runs={"policy": "run_all"} if dag.catches_up else None,
        overlap="buffer_one" if dag.runs_alone else None,
        paused=dag.paused,
        start_at_ms=dag.start_ms,
        end_at_ms=None if dag.end_ms is None else dag.end_ms + 1,
        warnings=tuple(warnings),
    )
    collector.add(schedule if dag.next_run_ms is None else _agreeing(collector, schedule, dag.next_run_ms))
    collector.note("all DAGs", "their tasks are code and are not imported", "add them with `wheelsched schedules set NAME --tasks @FILE`")


def _agreeing(collector: ImportPlanBuilder, schedule: ScheduleToImport, run_ms: int) -> ScheduleToImport:
    """Make a schedule agree with `run_ms`, the time of the next run according to Airflow's export, and return the schedule.

    An interval schedule gets its anchor moved to `run_ms` if necessary. A cron schedule cannot be adjusted, so raise `ImportEntryRejected`
    unless it already runs at `run_ms`.
    """
    timing = timing_of(replace(schedule, start_at_ms=None, end_at_ms=None), collector.settings.zones, anchor_ms=run_ms)
    if schedule.cron is None:
        return schedule if schedule.anchor_at_ms and timing.next_after(run_ms - 1) == run_ms else replace(schedule, anchor_at_ms=run_ms)
    if timing.next_after(run_ms - 1) != run_ms:
        what = f"Airflow's next run is at {format_instant(run_ms)}, when {schedule.cron} in {schedule.time_zone} does not run"
        raise ImportEntryRejected(what, "the export lacks the DAG's own time zone, so give it with --zone, or import the DAG file")
    return schedule


def _check_is_cron(timetable: str) -> None:
    if found := _ASSET_AND_TIME.fullmatch(timetable):
        what = f"it runs on asset updates {found[1]} at {found[2]}, and a schedule has only times"
        raise ImportEntryRejected(what, "create a schedule for the times, and jobs for the assets")
    if timetable.startswith("relativedelta("):
        raise ImportEntryRejected(
            f"{timetable} is a calendar interval, which depends on the last run", "write a cron expression, such as @monthly"
        )
    parts = timetable.split(", ")
    if len(parts) > 1 and all(part.startswith("@") or len(part.split()) in (5, 6) for part in parts):
        raise _several(timetable)
    if timetable.startswith(("@every", "TZ=", "CRON_TZ=")):
        raise ImportEntryRejected(
            f"Airflow does not accept {quoted(timetable)}", "use a timedelta for an interval, and start_date for the zone"
        )
    if not timetable.startswith("@") and not dialect_translation.looks_like_field(timetable.partition(" ")[0]):
        raise ImportEntryRejected(f"its timetable {quoted(timetable)} is neither a cron expression nor a timedelta", _MANUALLY)


def _several(expressions: str) -> ImportEntryRejected:
    return ImportEntryRejected(f"it has several cron expressions ({expressions}), and a schedule has one", "create one schedule for each")


def _every_s(source: str) -> float | None:
    found = _TIMEDELTA.fullmatch(source)
    return found and whole(sum(float(part or 0) * unit_s for part, unit_s in zip(found.groups(), (86_400, 3_600, 60, 1), strict=True)))


def translate(source: str, warnings: list[str] | None = None) -> str:
    """Translate a cron expression from croniter's syntax into ours. Append notes on what was rewritten to `warnings`."""
    translated = dialect_translation.translate(_PRESETS.get(source, source), seconds="last")
    if warnings is not None:
        warnings += translated.changes
    fields = (translated.cron or source).split()
    # croniter runs on the days matched by either day field, even if one begins with `*/`. Our grammar does so only without the `*`.
    if len(fields) == 5 and not {fields[2], fields[4]} & {"*", "*/1"}:
        for place, kind in ((2, DAY), (4, WEEKDAY)):
            fields[place] = fields[place].replace("*/", f"{kind.low}-{kind.high}/")
    return " ".join(fields)
