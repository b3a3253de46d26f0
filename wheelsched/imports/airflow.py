"""Timetables of Airflow DAGs: JSON of its REST API (`/dags/{id}/details`, `/dags`) or of `airflow dags details -o json`, version 2 or 3.

A DAG's tasks are code, and in no such export: each DAG becomes a schedule of one job, which `docs/flows.md` turns into a flow. What
Airflow does is kept: a run is not repeated and has no time limit, `catchup` runs what was missed, `max_active_runs` 1 lets a run wait.
"""

from __future__ import annotations

import re
from typing import Final

from wheelsched.core.limits import TIMEOUT_S_MAX
from wheelsched.imports.documents import Members, json_documents
from wheelsched.imports.fields import DAY, REWRITE, WEEKDAY
from wheelsched.imports.plan import Collector, ImportSettings, Plan, PlannedSchedule, Rejected, whole
from wheelsched.imports.times import parse_instant

DEFAULT_QUEUE: Final = "airflow"
_PRESETS: Final = {"@quarterly": "0 0 1 */3 *"}  # the others are ours too
_NO_TIME: Final = ("None", "@once", "@continuous", "Asset", "Dataset")
_TIMEDELTA: Final = re.compile(r"(?:(\d{1,9}) days?, )?(\d\d?):(\d\d):(\d\d)")


def read_airflow(text: str, settings: ImportSettings) -> Plan:
    """The plan of all DAGs in one or many JSON documents. InvalidRequest if it is no JSON."""
    collector = Collector("airflow", settings)
    for line, document in json_documents(text):
        dags = document.get("dags", document) if isinstance(document, dict) else document
        for value in dags if isinstance(dags, list) else [dags]:
            with collector.at(f"line {line}"):
                dag = Members.of(value, "")
                place = f"DAG {dag.needed_text('dag_id')}"
                with collector.at(place):
                    _add(collector, place, dag)
    return collector.plan()


def _add(collector: Collector, place: str, dag: Members) -> None:
    name, source = dag.needed_text("dag_id"), _timetable(dag)
    if source in _NO_TIME:
        collector.note(place, f"skipped: its schedule is {source}, which is not recurring", "create a job when it should run")
        return
    collector.note("all DAGs", "their tasks are code and are not imported", "add them with `wheelsched schedules set NAME --tasks @FILE`")
    every_s, start_ms, end_ms = _every_s(source), _instant(dag, "start_date"), _instant(dag, "end_date")
    # Airflow 2 writes `Timezone('Europe/Berlin')`; its command line writes all values as text.
    zone = re.sub(r"Timezone\('(.*)'\)", r"\1", dag.text("timezone") or "") or None
    catches_up = str(dag.get("catchup")) == "True"
    template = {"payload": {"dag_id": name}, "retry": {"max_attempts": 1}, "timeout_s": TIMEOUT_S_MAX}
    collector.add(
        PlannedSchedule(
            name=collector.full_name(name),
            place=place,
            source=source,
            source_name=name,
            cron=translate(source) if every_s is None else None,
            every_s=every_s,
            anchor_at_ms=None if every_s is None else start_ms,
            time_zone=collector.zone_or_default(zone, "all DAGs", "UTC is assumed where the export has no timezone"),
            job_template={"queue": collector.queue_or(DEFAULT_QUEUE), **template},
            missed_runs={"policy": "run_all"} if catches_up else None,
            overlap="buffer_one" if str(dag.get("max_active_runs")) == "1" else None,
            paused=str(dag.get("is_paused")) == "True",
            start_at_ms=start_ms,
            end_at_ms=None if end_ms is None else end_ms + 1,
            warnings=()
            if every_s is None
            else ("Airflow counts an interval from its last run; compare the next runs, and set anchor_at if they differ",),
        )
    )


def _timetable(dag: Members) -> str:
    """As Airflow 3 sums it up."""
    if not dag.value.keys() & {"timetable_summary", "schedule_interval"}:
        raise Rejected("it has neither timetable_summary nor schedule_interval", "export it with `airflow dags details DAG -o json`")
    match dag.get("timetable_summary") or dag.get("schedule_interval") or "None":
        case str(text) | {"value": str(text)}:
            return text.strip()
        case {"__type": "TimeDelta", "days": days, "seconds": seconds} if re.fullmatch(r"\d{1,5}", str(seconds)):
            return f"{days} days, {int(seconds) // 3600}:{int(seconds) // 60 % 60:02}:{int(seconds) % 60:02}"
    raise Rejected("its schedule is neither a cron expression nor a timedelta", REWRITE)


def _every_s(source: str) -> float | None:
    found = _TIMEDELTA.fullmatch(source)
    return found and whole(sum(int(part or 0) * unit_s for part, unit_s in zip(found.groups(), (86_400, 3_600, 60, 1), strict=True)))


def _instant(dag: Members, name: str) -> int | None:
    text = dag.text(name)
    try:
        return None if text is None else max(parse_instant(text), 0)
    except (ValueError, OverflowError):
        raise Rejected(f"{name} is {text!r}, not a timestamp with an offset", "correct it at the source") from None


def translate(source: str) -> str:
    """croniter runs on the days of either day field also where one begins with `*/`; ours does so only without the star."""
    fields = _PRESETS.get(source, source).replace("?", "*").split()
    if len(fields) == 5 and not {fields[2], fields[4]} & {"*", "*/1"}:
        for place, kind in ((2, DAY), (4, WEEKDAY)):
            fields[place] = fields[place].replace("*/", f"{kind.low}-{kind.high}/")
    return " ".join(fields)
