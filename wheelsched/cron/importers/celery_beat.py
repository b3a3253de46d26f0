"""Import Celery beat schedules from `manage.py dumpdata django_celery_beat`, or from `beat_schedule` as JSON.

Beat's behaviour is preserved, as `fields/celery_beat.py` says for each field. A job gets no retry policy of its own. A Celery worker never
repeats a task that failed, but needs a further attempt for one that was only prefetched when its worker died. A task that has been ported
to wheelsched follows its handler's policy, where the transport's 100 attempts would repeat every failure.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal
from typing import Any, Final

from wheelsched.core.errors import InvalidRequest
from wheelsched.core.json_documents import load_one_json
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.core.names import NAME, valid_name
from wheelsched.core.text_files import TextFileReadError
from wheelsched.cron import ZoneData
from wheelsched.cron.importers.celery_crontab import FIELDS, translate
from wheelsched.cron.importers.celery_settings import CelerySettings
from wheelsched.cron.importers.fields import celery_beat as tables
from wheelsched.cron.importers.local_time_conversion import parse_instant
from wheelsched.cron.importers.plan import ImportEntryRejected, ImportPlan, ImportPlanBuilder, ImportSettings, ScheduleToImport, whole
from wheelsched.cron.importers.typed_fields import JsonFieldReader, json_documents, quoted

_USE_APP: Final = (
    "run `wheelsched import celery-beat --app MODULE` in the application's directory, with the name that `celery -A` takes; "
    "for django-celery-beat, import the output of `manage.py dumpdata django_celery_beat`"
)
_HOUSEKEEPING: Final = "celery.backend_cleanup"
_PERIODS_S: Final = {"days": 86_400.0, "hours": 3_600.0, "minutes": 60.0, "seconds": 1.0, "microseconds": 1e-6}
_MODELS: Final = ("crontabschedule", "intervalschedule", "solarschedule", "clockedschedule", "periodictask")
_KINDS: Final = ("crontab", "interval")
_LEFT_OUT: Final = ("exchange", "routing_key", *tables.OPTIONS.by_name["priority"].names)
_MINUTE_S, _HOUR_S = 60, 3_600
# A `relative` interval is rounded down to its unit, so these two are the same as a crontab.
_ROUNDED: Final = {3_600: {"minute": 0}, 86_400: {"minute": 0, "hour": 0}}


@dataclass(frozen=True, slots=True)
class CeleryCrontabSchedule:
    """A `crontab(...)` schedule. `fields` has the arguments that were given, under Celery's names."""

    fields: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class CeleryIntervalSchedule:
    """An interval schedule, written as a number of seconds, `timedelta(...)` or `schedule(...)`."""

    every_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class _BeatEntry:
    """One periodic task, from any of the input formats."""

    place: str
    name: str
    task: str
    timing: CeleryCrontabSchedule | CeleryIntervalSchedule
    zone: str | None
    args: list[Any] = field(default_factory=list)
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)
    paused: bool = False
    start_at_ms: int | None = None
    end_at_ms: int | None = None
    anchor_at_ms: int | None = None


def read_celery_beat(text: str, settings: ImportSettings) -> ImportPlan:
    """Convert the Celery beat configuration in `text` into a plan of schedules to import.

    Raise `InvalidRequest` if it is not JSON.
    """
    collector = ImportPlanBuilder("celery-beat", settings)
    if text.lstrip("\ufeff \t\r\n")[:1] not in ("{", "["):
        raise InvalidRequest(f"line 1: this is not JSON, and a Python module cannot be imported as a file; {_USE_APP}")
    _read_json(collector, text)
    return collector.plan()


def _read_json(collector: ImportPlanBuilder, text: str) -> None:
    rows: list[tuple[str, JsonFieldReader]] = []
    for line, document in json_documents(text):
        if isinstance(document, list):
            for number, row in enumerate(document, 1):
                with collector.at(f"row {number}"):
                    rows.append((f"row {number}", JsonFieldReader.of(row, "")))
            continue
        if not isinstance(document, dict):
            raise InvalidRequest(
                f"line {line}: {quoted(document)} is not a beat schedule; see docs/switch/importing.md for the supported formats"
            )
        settings, entries = _simple_form(document)
        settings.check(collector)
        for name, value in entries.items():
            place = f"entry {name}"
            with collector.entry(place):
                collector.identify(collector.full_name(name))
                add_beat_entry(collector, place, name, value, settings)
    if rows:
        _read_rows(collector, rows)


def add_beat_entry(collector: ImportPlanBuilder, place: str, name: str, entry: Any, settings: CelerySettings) -> None:
    """Add one entry of a `beat_schedule` in its JSON form to the plan. Raise `ImportEntryRejected` if it cannot be imported."""
    _add(collector, _entry(place, name, JsonFieldReader.of(entry, "")), settings)


def _simple_form(document: Mapping[str, Any]) -> tuple[CelerySettings, Mapping[str, Any]]:
    """Split a JSON beat schedule into its Celery settings and its entries by name.

    The document is either `{"timezone": ..., "beat_schedule": {...}}`, or just the entries, in which case the settings are empty.
    """
    settings = CelerySettings.of(document)
    entries = settings.values.get("beat_schedule")
    return (settings, entries) if isinstance(entries, dict) else (CelerySettings(), document)


def _entry(place: str, name: str, members: JsonFieldReader) -> _BeatEntry:
    tables.ENTRY.check(members.value)
    timing, anchor_ms = _timing(members.get("schedule")), None
    if members.flag("relative") and isinstance(timing, CeleryIntervalSchedule):
        timing, anchor_ms = _rounded(timing.every_s), 0
    return _BeatEntry(
        place=place,
        name=name,
        task=members.needed_text("task"),
        timing=timing,
        zone=members.text("timezone"),
        args=members.items("args"),
        kwargs=members.members("kwargs").value,
        options=members.members("options").value,
        paused=_is_disabled(members),
        anchor_at_ms=anchor_ms,
    )


def _rounded(every_s: float) -> CeleryCrontabSchedule | CeleryIntervalSchedule:
    """Return the timing of a `relative` interval, each of whose runs beat rounds down to a full second, minute, hour or day."""
    if every_s in _ROUNDED:
        return CeleryCrontabSchedule(_ROUNDED[int(every_s)])
    if every_s >= _HOUR_S or every_s % (_MINUTE_S if every_s >= _MINUTE_S else 1):
        raise ImportEntryRejected(f"beat rounds each run of this relative interval of {every_s:g} s", "write a crontab, or remove relative")
    return CeleryIntervalSchedule(every_s)


def _is_disabled(members: JsonFieldReader) -> bool:
    return members.get("enabled") is not None and not members.flag("enabled")


def _timing(value: Any) -> CeleryCrontabSchedule | CeleryIntervalSchedule:
    """Convert the `schedule` of a beat entry to a crontab or an interval. Raise `ImportEntryRejected` if it is neither.

    `value` comes from JSON (seconds, `{"crontab": {...}}` or `{"every_s": 30}`) or from a loaded application.
    """
    match value:
        case timedelta():
            return CeleryIntervalSchedule(value.total_seconds())
        case bool() | None:
            pass
        case int() | float() | Decimal():
            return CeleryIntervalSchedule(JsonFieldReader({"schedule": value}).number("schedule") or 0)
        case {"crontab": dict(fields), **rest} if not rest:
            return CeleryCrontabSchedule(fields)
        case {"every_s": int() | float() | Decimal() as every_s, **rest} if not rest and not isinstance(every_s, bool):
            return _timing(every_s)
        case {"timedelta": dict(parts), **rest} if not rest and parts and parts.keys() <= _PERIODS_S.keys():
            given = JsonFieldReader(parts, "schedule.timedelta")
            return CeleryIntervalSchedule(sum((given.number(unit) or 0) * _PERIODS_S[unit] for unit in parts))
        case {"solar": _} | {"clocked": _}:
            tables.PERIODIC_TASK.check(dict.fromkeys(value.keys() & {"solar", "clocked"}, True), "schedule")
    description = "missing" if value is None else f"{quoted(value)}, which is not a schedule"
    raise ImportEntryRejected(f"schedule is {description}", 'write seconds, {"crontab": {"hour": 4, "minute": 30}} or {"every_s": 30}')


# dumpdata


def _read_rows(collector: ImportPlanBuilder, rows: Iterable[tuple[str, JsonFieldReader]]) -> None:
    rows_by_model: dict[str, dict[Any, JsonFieldReader]] = {model: {} for model in _MODELS}
    tasks: list[tuple[str, JsonFieldReader]] = []
    for place, row in rows:
        with collector.at(place):
            app, _, model = row.needed_text("model").lower().partition(".")
            if app != "django_celery_beat" or model == "periodictasks":
                continue  # skip other Django apps, and the row that only records when the tables changed
            if model not in _MODELS:
                collector.note(place, f"skipped model {model}")
            elif model == "periodictask":
                fields = row.members("fields")
                tasks.append((f"{place} ({fields.get('name')})", fields))
            else:
                rows_by_model[model][_key(row.get("pk"))] = row.members("fields")
    if not (tasks or any(rows_by_model.values())):
        collector.problem(
            "the dump", "it has no rows of django_celery_beat", "import the output of `manage.py dumpdata django_celery_beat`"
        )
    for place, task in tasks:
        with collector.entry(place):
            _add_row(collector, place, task, rows_by_model)


def _key(value: Any) -> str:
    return json.dumps(value, sort_keys=True, default=str)


def _add_row(
    collector: ImportPlanBuilder, place: str, task: JsonFieldReader, rows_by_model: Mapping[str, Mapping[Any, JsonFieldReader]]
) -> None:
    name = task.needed_text("name")
    collector.identify(collector.full_name(name))
    tables.PERIODIC_TASK.check(task.value)
    kinds = [kind for kind in _KINDS if task.get(kind) is not None]
    if len(kinds) != 1:
        description = f"{', '.join(kinds)} are all set" if kinds else "neither crontab nor interval is set"
        raise ImportEntryRejected(description, "set one of them at the source")
    kind = kinds[0]
    row = rows_by_model[f"{kind}schedule"].get(_key(task.get(kind)))
    if row is None:
        raise ImportEntryRejected(f"{kind} {quoted(task.get(kind))} is not in the dump", "dump all of django_celery_beat, not one table")
    tables.TIMES.check(row.value, kind)
    zone = row.text("timezone")
    if kind == "crontab" and task.get("task") != _HOUSEKEEPING:
        zone = collector.required_zone(zone, "its crontab row has no timezone, so it follows the application's")
    options = {name: task.get(name) for name in ("queue", "exchange", "routing_key", "priority") if task.get(name) not in (None, "")}
    headers = _embedded(task, "headers", "{}")
    if headers:
        options["headers"] = headers
    if task.get("expire_seconds") is not None:
        options["expires"] = task.number("expire_seconds")
    if "queue" not in options and collector.settings.queue is None:
        collector.note(
            "the dump", "it does not have task_routes, so a task without a queue goes to celery", "give --queue if that is wrong"
        )
    zones = collector.settings.zones
    _add(
        collector,
        _BeatEntry(
            place=place,
            name=name,
            task=task.needed_text("task"),
            timing=_row_timing(kind, row),
            zone=zone,
            args=_embedded(task, "args", "[]"),
            kwargs=_embedded(task, "kwargs", "{}"),
            options=options,
            paused=_is_disabled(task),
            start_at_ms=_instant(task, "start_time", zones),
            anchor_at_ms=_instant(task, "last_run_at", zones) or _instant(task, "start_time", zones),
            end_at_ms=_instant(task, "expires", zones),
        ),
        CelerySettings(),
    )


def _row_timing(kind: str, row: JsonFieldReader) -> CeleryCrontabSchedule | CeleryIntervalSchedule:
    if kind == "crontab":
        return CeleryCrontabSchedule({name: row.get(name) for name in FIELDS if row.get(name) is not None})
    period = row.needed_text("period")
    if period not in _PERIODS_S:
        raise ImportEntryRejected(f"period {period!r} is unknown", f"use one of {', '.join(_PERIODS_S)}")
    return CeleryIntervalSchedule((row.number("every") or 0) * _PERIODS_S[period])


def _embedded(task: JsonFieldReader, name: str, empty: str) -> Any:
    """Parse the JSON text in the column `name` of a task from a django-celery-beat dump.

    `empty` is `"[]"` if the column must hold a list, or `"{}"` if it must hold an object. It is also used if the column is blank.
    """
    text = task.text(name) or empty
    try:
        value = load_one_json(text)
    except TextFileReadError as error:
        what = error.what if error.what.startswith("not JSON") else f"in which {error.what}"
        raise ImportEntryRejected(f"{name} is {quoted(text)}, {what}", "correct it at the source") from None
    if not isinstance(value, list if empty == "[]" else dict):
        raise ImportEntryRejected(f"{name} is {quoted(text)}, not {'a list' if empty == '[]' else 'an object'}", "correct it at the source")
    return value


def _instant(task: JsonFieldReader, name: str, zones: ZoneData) -> int | None:
    text = task.text(name)
    if text is None:
        return None
    try:
        # Without USE_TZ Django writes no offset; Celery takes such a time as UTC.
        return parse_instant(text, zones.zone("UTC"))
    except (ValueError, OverflowError):
        raise ImportEntryRejected(f"{name} is {text!r}, not a timestamp", "correct it at the source") from None


# Converting an entry to a schedule


def _add(collector: ImportPlanBuilder, entry: _BeatEntry, settings: CelerySettings) -> None:
    if entry.task == _HOUSEKEEPING:
        collector.skip(entry.place, f"skipped {_HOUSEKEEPING}: it only cleans up Celery's own results")
        return
    warnings: list[str] = []
    template = _template(collector, entry, settings, warnings)
    cron: str | None = None
    every_s: float | None = None
    zone, missed_runs = "UTC", None
    if isinstance(entry.timing, CeleryCrontabSchedule):
        cron = translate(entry.timing.fields)
        source = "crontab(" + ", ".join(f"{name}={value!r}" for name, value in entry.timing.fields.items()) + ")"
        zone = entry.zone or settings.zone(collector)
        if (deadline_s := settings.seconds("beat_cron_starting_deadline")) is not None:
            missed_runs = {"policy": "run_latest", "starting_deadline_s": deadline_s}
    else:
        every_s = _seconds(entry.timing.every_s)
        source = f"every {every_s:.12g} s"
        if entry.anchor_at_ms is None:
            warnings.append("beat counts an interval from its last run, but every_s counts from the import")
    collector.add(
        ScheduleToImport(
            name=collector.full_name(entry.name),
            place=entry.place,
            source=source,
            source_name=entry.name,
            cron=cron,
            every_s=every_s,
            anchor_at_ms=entry.anchor_at_ms if every_s is not None else None,
            time_zone=zone,
            job_template=template,
            missed_runs=missed_runs,
            paused=entry.paused,
            start_at_ms=entry.start_at_ms,
            end_at_ms=entry.end_at_ms,
            warnings=tuple(warnings),
        )
    )


def _seconds(every_s: float) -> float:
    if not 0 < every_s < float("inf"):
        raise ImportEntryRejected(f"the interval of {every_s:g} s must be above 0", "correct it at the source")
    return whole(every_s)


def _template(collector: ImportPlanBuilder, entry: _BeatEntry, settings: CelerySettings, warnings: list[str]) -> dict[str, Any]:
    options = JsonFieldReader(entry.options, "options")
    tables.OPTIONS.check(options.value, options.path)
    queue = collector.settings.queue or _queue(options) or settings.queue(entry.task)
    named = valid_name(queue)
    if not NAME.fullmatch(queue):
        warnings.append(f"{queue!r} is not a valid queue name, so it becomes {named}")
    payload = {"task": entry.task, "args": _plain(entry.args), "kwargs": _plain(entry.kwargs)}
    limit_s = options.number("time_limit") or settings.seconds("task_time_limit")
    limit_s = limit_s or options.number("soft_time_limit") or settings.seconds("task_soft_time_limit")
    template: dict[str, Any] = {"queue": named, "payload": payload, "timeout_s": min(limit_s or TIMEOUT_S_LONG, TIMEOUT_S_LONG)}
    expires = options.get("expires")
    if isinstance(expires, timedelta):
        template["start_deadline_s"] = whole(expires.total_seconds())
    elif isinstance(expires, int | float | Decimal) and not isinstance(expires, bool):
        template["start_deadline_s"] = whole(options.number("expires") or 0)
    elif expires is not None:
        raise ImportEntryRejected(f"options.expires is {quoted(expires)}, not a duration", "write seconds, or remove it and set end_at")
    if dropped := [name for name in _LEFT_OUT if options.get(name) is not None]:
        warnings.append(f"options not imported: {', '.join(dropped)}")
    return template


def _plain(value: Any) -> Any:
    """Return a copy of an argument in which every tuple is a list. Raise `ImportEntryRejected` if JSON cannot represent it."""
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return {key: _plain(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(one) for one in value]
    if value is None or isinstance(value, str | int | float | Decimal):
        return value
    raise ImportEntryRejected(f"the arguments contain {quoted(value)}, which JSON cannot represent", "pass a string or a number instead")


def _queue(options: JsonFieldReader) -> str | None:
    """Return the name in the `queue` option, which is a string or, in old configurations, a dict with a `name`."""
    value = options.get("queue")
    if isinstance(value, dict):
        value = value.get("name")
    if value is not None and not isinstance(value, str):
        raise ImportEntryRejected(f"options.queue is {quoted(value)}, not a valid name", "give one with --queue")
    if not value and (options.get("exchange") or options.get("routing_key")):
        raise ImportEntryRejected("options.exchange or routing_key decides its queue", "give that with --queue, or use --app")
    return value
