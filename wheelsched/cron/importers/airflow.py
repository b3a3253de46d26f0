"""Import the timetables of Airflow DAGs from the JSON of Airflow 2 or 3 (the REST API, or `airflow dags details -o json`).

A DAG's tasks are code, so each DAG becomes a schedule with a single job; `docs/guides/flows.md` shows how to turn that into a flow.
Airflow's behaviour is preserved, as `fields/airflow.py` says for each field.
"""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

import msgspec

from wheelsched.core.errors import InvalidRequest
from wheelsched.core.instants import format_instant
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.core.text_files import normalise
from wheelsched.cron import dialect_translation
from wheelsched.cron.importers.airflow_cron import translate
from wheelsched.cron.importers.cron_fields import REWRITE
from wheelsched.cron.importers.fields import airflow as fields
from wheelsched.cron.importers.plan import (
    ImportEntryRejected,
    ImportPlan,
    ImportPlanBuilder,
    ImportSettings,
    ScheduleToImport,
    timing_of,
    whole,
)
from wheelsched.cron.importers.typed_fields import JsonFieldReader, json_documents, quoted

DEFAULT_QUEUE: Final = "airflow"
_NO_TIME: Final = ("None", "@once", "@continuous", "Asset", "Dataset", "Partitioned Asset", "PartitionedAtRuntime")
_TIMEDELTA: Final = re.compile(r"(?:(\d{1,9}) days?, )?(\d\d?):(\d\d):(\d\d(?:\.\d{1,6})?)")
_ASSET_AND_TIME: Final = re.compile(r"(?:Asset|Dataset) (or|and) (.*)")
_JSON_START: Final = re.compile(r"\s*(\{|\[\s*(\{|\]|$))")
_LOG_LINE: Final = re.compile(r"(\x1b\[[0-9;]*m|\[)*\d{4}-\d\d-\d\d[T ]\d\d:|(\x1b\[[0-9;]*m)*\S+\.py:\d+:? .*Warning")
_MANUALLY: Final = "create the schedule manually"
_EXPORT: Final = (
    'import each DAG\'s details from the REST API: `curl -H "Authorization: Bearer $TOKEN" $AIRFLOW_URL/api/v2/dags/DAG/details '
    "| wheelsched import airflow - --zone ZONE`, with /api/v1 for Airflow 2; or the output of `airflow dags details DAG -o json`"
)
# Airflow's command line writes every value as a string. These are converted back, except in a name.
_WORDS: Final = {"None": None, "": None, "True": True, "False": False, "0": 0}


def read_airflow(text: str, settings: ImportSettings, *, catchup: bool | None = None) -> ImportPlan:
    """Convert the exported DAGs in `text` into a plan of schedules to import. Raise `InvalidRequest` if it is not JSON.

    `catchup` applies to the DAGs whose export does not have that field.
    """
    collector = ImportPlanBuilder("airflow", settings)
    export = _without_log_lines(normalise(text))
    if export is None:
        raise InvalidRequest(f"line 1: this is not JSON, and a DAG's Python file cannot be imported; {_EXPORT}")
    _read_export(collector, export, catchup)
    return collector.plan()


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


def _read_export(collector: ImportPlanBuilder, text: str, catchup: bool | None) -> None:
    listed = total = 0
    for line, document in json_documents(text):
        dags = document.get("dags", document) if isinstance(document, dict) else document
        if isinstance(document, dict) and isinstance(dags, list) and isinstance(document.get("total_entries"), int):
            listed, total = listed + len(dags), max(total, document["total_entries"])
        for value in dags if isinstance(dags, list) else [dags]:
            with collector.entry(f"line {line}"):
                _read_dag(collector, JsonFieldReader.of(value, ""), catchup)
    if listed < total:
        collector.problem("total_entries", f"the export lists {listed} of {total} DAGs", "append the other pages, fetched with ?offset=")


def _read_dag(collector: ImportPlanBuilder, exported: JsonFieldReader, catchup: bool | None) -> None:
    name = exported.needed_text("dag_id")
    dag = JsonFieldReader({key: _WORDS.get(one, one) if isinstance(one, str) else one for key, one in exported.value.items()})
    collector.identify(collector.full_name(name), place=f"DAG {name}")
    timetable = _exported_timetable(dag)
    if why := _why_unscheduled(dag, timetable):
        collector.skip(f"DAG {name}", f"skipped: {why}", "create a job when it should run")
        return
    every_s, cron, zone = _every_s(timetable), None, "UTC"
    if every_s is None:
        _check_is_cron(timetable)
        cron = translate(timetable)
        zone = collector.required_zone(None, "an export does not have the DAG's own time zone, which is that of its start_date")
    fields.DAG.check(dag.value)
    catches_up, active_max = _catches_up(dag, catchup), dag.count("max_active_runs")
    schedule = ScheduleToImport(
        name=collector.full_name(name),
        place=f"DAG {name}",
        source=timetable,
        source_name=name,
        cron=cron,
        every_s=every_s,
        anchor_at_ms=None if every_s is None else _date(dag, "start_date"),
        time_zone=zone,
        job_template={
            "queue": collector.queue_or(DEFAULT_QUEUE),
            "payload": {"dag_id": name},
            "retry": {"max_attempts": 1},
            "timeout_s": _timeout_s(dag),
        },
        missed_runs={"policy": "run_all"} if catches_up else None,
        # With catch-up, every interval gets a run, and the limit only makes it wait.
        overlap="buffer_one" if active_max == 1 and not catches_up else None,
        max_concurrency=active_max,
        paused=dag.flag("is_paused") or dag.text("scheduling_state") not in (None, "active"),
    )
    next_run_ms = dag.instant("next_dagrun_run_after") or dag.instant("next_dagrun_create_after")
    if next_run_ms is not None:
        schedule = _agreeing(collector, schedule, next_run_ms)
        if catches_up and next_run_ms < collector.settings.now_ms:
            # The export may just be old, and then creating these runs would repeat them.
            since = format_instant(next_run_ms)
            remedy = f"if Airflow has not made them, use `wheelsched schedules backfill {schedule.name} --from {since}`"
            schedule = replace(schedule, warnings=(f"the runs since {since} are not created; {remedy}",))
    elif every_s is not None:
        schedule = replace(schedule, warnings=("Airflow counts an interval from its last run, which the export does not have",))
    collector.add(_bounded(collector, schedule, dag, next_run_ms))
    collector.note("all DAGs", "their tasks are code and are not imported", "add them with `wheelsched schedules set NAME --tasks @FILE`")


def _why_unscheduled(dag: JsonFieldReader, timetable: str) -> str | None:
    if timetable in _NO_TIME:
        return f"its schedule is {timetable}, which is not recurring"
    # A file that fails to load also makes its DAGs stale. That is a problem instead, so that `--prune` keeps their schedules.
    if (dag.get("is_active") is False or dag.flag("is_stale")) and not dag.flag("has_import_errors"):
        return "its file no longer has it, so Airflow does not run it"
    if dag.flag("is_subdag"):
        return "it is a SubDAG, which its parent runs"
    if dag.get("allowed_run_types") is not None and "scheduled" not in dag.texts("allowed_run_types"):
        return "its allowed_run_types exclude scheduled runs"
    return None


def _catches_up(dag: JsonFieldReader, given: bool | None) -> bool:
    if dag.get("catchup") is not None:
        return dag.flag("catchup")
    if given is None:
        raise ImportEntryRejected(
            "the export lacks catchup, start_date, end_date and dagrun_timeout",
            "import /api/v2/dags/DAG/details from the REST API, or give --catchup or --no-catchup if the other three do not matter",
        )
    return given


def _date(dag: JsonFieldReader, name: str) -> int | None:
    return dag.instant(name) if dag.get(name) is not None else dag.members("default_args").instant(name)


def _timeout_s(dag: JsonFieldReader) -> float:
    """Return `dag_run_timeout`, which is an object in Airflow 2 and an ISO 8601 duration in Airflow 3."""
    value = dag.get("dag_run_timeout")
    if value is None:
        return TIMEOUT_S_LONG
    try:
        limit = _timedelta(value, "dag_run_timeout") if isinstance(value, dict) else msgspec.convert(value, timedelta)
    except msgspec.ValidationError:
        raise ImportEntryRejected(f"dag_run_timeout is {quoted(value)}, not a duration", "write one such as PT2H or P400D") from None
    return min(whole(limit.total_seconds()), TIMEOUT_S_LONG)


def _timedelta(parts: dict[str, Any], path: str) -> timedelta:
    given = JsonFieldReader(parts, path)
    try:
        return timedelta(*(given.count(unit) or 0 for unit in ("days", "seconds", "microseconds")))
    except OverflowError:
        raise ImportEntryRejected(f"{path} is too long", REWRITE) from None


def _bounded(collector: ImportPlanBuilder, schedule: ScheduleToImport, dag: JsonFieldReader, next_run_ms: int | None) -> ScheduleToImport:
    """Return the schedule with the DAG's start and end.

    Those bound the logical dates. With data intervals, the default in Airflow 2, a run starts one interval after its logical date.
    """
    start_ms, end_ms = _date(dag, "start_date"), _date(dag, "end_date")
    logical_ms = dag.instant("next_dagrun_logical_date") or dag.instant("next_dagrun")
    has_intervals = logical_ms < next_run_ms if logical_ms and next_run_ms else "schedule_interval" in dag.value
    if has_intervals:
        timing = timing_of(schedule, collector.settings.zones, anchor_ms=start_ms or 0)
        start_ms = start_ms and max(start_ms, timing.next_after(timing.next_after(start_ms - 1)))
        end_ms = end_ms and max(end_ms, timing.next_after(end_ms))
    return replace(schedule, start_at_ms=start_ms, end_at_ms=None if end_ms is None else end_ms + 1)


def _exported_timetable(dag: JsonFieldReader) -> str:
    if not dag.value.keys() & {"timetable_summary", "schedule_interval"}:
        raise ImportEntryRejected("it has neither timetable_summary nor schedule_interval", _EXPORT)
    match dag.get("timetable_summary") or dag.get("schedule_interval") or "None":
        case str(text) | {"value": str(text)}:
            return text.strip()
        case {"__type": "TimeDelta"} as parts:
            return str(_timedelta(parts, "schedule_interval"))
        case {"__type": "RelativeDelta"}:
            return "relativedelta(...)"
    raise ImportEntryRejected("its schedule is neither a cron expression nor a timedelta", REWRITE)


def _agreeing(collector: ImportPlanBuilder, schedule: ScheduleToImport, run_ms: int) -> ScheduleToImport:
    """Make a schedule agree with `run_ms`, the time of the next run according to Airflow's export, and return the schedule.

    An interval schedule gets its anchor moved to `run_ms` if necessary. A cron schedule cannot be adjusted, so raise `ImportEntryRejected`
    unless it already runs at `run_ms`.
    """
    timing = timing_of(schedule, collector.settings.zones, anchor_ms=run_ms)
    if schedule.cron is None:
        return schedule if schedule.anchor_at_ms and timing.next_after(run_ms - 1) == run_ms else replace(schedule, anchor_at_ms=run_ms)
    if timing.next_after(run_ms - 1) != run_ms:
        what = f"Airflow's next run is at {format_instant(run_ms)}, when {schedule.cron} in {schedule.time_zone} does not run"
        raise ImportEntryRejected(what, "give this DAG's own time zone with --zone")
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
        raise ImportEntryRejected(f"it has several cron expressions ({timetable}), and a schedule has one", "create one schedule for each")
    if timetable.startswith(("@every", "TZ=", "CRON_TZ=")):
        raise ImportEntryRejected(
            f"Airflow does not accept {quoted(timetable)}", "use a timedelta for an interval, and start_date for the zone"
        )
    if not timetable.startswith("@") and not dialect_translation.looks_like_field(timetable.partition(" ")[0]):
        raise ImportEntryRejected(f"its timetable {quoted(timetable)} is neither a cron expression nor a timedelta", _MANUALLY)


def _every_s(source: str) -> float | None:
    found = _TIMEDELTA.fullmatch(source)
    return found and whole(sum(float(part or 0) * unit_s for part, unit_s in zip(found.groups(), (86_400, 3_600, 60, 1), strict=True)))
