"""Import Celery beat schedules from `manage.py dumpdata django_celery_beat`, from `beat_schedule` as JSON, or from a Python module.

A module is parsed and never run. Beat's behaviour is preserved. A task is sent once (`retry.max_attempts` is 1), because in Celery retries
are up to the task's code. A run missed during an outage is sent once afterwards, and runs may overlap; both are our defaults.

Celery runs on the days that match both the day of month and the day of week. Our grammar, like Vixie cron, runs on those that match either,
unless one of the fields begins with `*`. `days_of` expresses the same dates in our grammar, or rejects the entry.
"""

from __future__ import annotations

import copy
import json
import re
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
from wheelsched.cron.importers.celery_python import read_module
from wheelsched.cron.importers.celery_settings import CelerySettings, setting_name
from wheelsched.cron.importers.cron_fields import DAY, HOUR, MINUTE, MONTH, REWRITE, WEEKDAY, CronFieldKind, spread, written
from wheelsched.cron.importers.local_time_conversion import parse_instant
from wheelsched.cron.importers.plan import (
    ImportEntryRejected,
    ImportPlan,
    ImportPlanBuilder,
    ImportSettings,
    ScheduleToImport,
    capped_timeout,
    whole,
)
from wheelsched.cron.importers.python_values import ParsedLibraryCall, contents, first_unknown
from wheelsched.cron.importers.typed_fields import JsonFieldReader, json_documents, quoted

_LITERAL: Final = "use a literal value there, or load the application with --app"
_CRONTAB_ORDER: Final = ("minute", "hour", "day_of_week", "day_of_month", "month_of_year")
_HOUSEKEEPING: Final = "celery.backend_cleanup"
_FIELDS: Final = {"minute": MINUTE, "hour": HOUR, "day_of_month": DAY, "month_of_year": MONTH, "day_of_week": WEEKDAY}
_PERIODS_S: Final = {"days": 86_400.0, "hours": 3_600.0, "minutes": 60.0, "seconds": 1.0, "microseconds": 1e-6}
_MODELS: Final = ("crontabschedule", "intervalschedule", "solarschedule", "clockedschedule", "periodictask")
_KINDS: Final = ("crontab", "interval", "solar", "clocked")
_RANGE: Final = re.compile(r"(?P<first>\w+)(?:-(?P<last>\w+))?(?:/(?P<step>\w+))?", re.ASCII)
_DIGITS: Final = re.compile(r"[0-9]{1,9}")
_STAR: Final = re.compile(r"\*(?:/(?P<step>\w+))?", re.ASCII)
_OPTIONS: Final = ("queue", "time_limit", "soft_time_limit", "expires")
_ENTRY_MEMBERS: Final = {"task", "schedule", "args", "kwargs", "options", "relative", "enabled", "timezone"}
# The days in each week of a month: `MON#2` is the Monday among days 8 to 14.
_WEEKS: Final = tuple(frozenset(range(7 * week + 1, min(7 * week + 7, 31) + 1)) for week in range(5))


@dataclass(frozen=True, slots=True)
class CeleryCrontabSchedule:
    """A `crontab(...)` schedule. `fields` has the arguments that were given, under Celery's names."""

    fields: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class CeleryIntervalSchedule:
    """An interval schedule, written as a number of seconds, `timedelta(...)` or `schedule(...)`."""

    every_s: float
    relative: bool = False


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


def read_celery_beat(text: str, settings: ImportSettings) -> ImportPlan:
    """Convert the Celery beat configuration in `text` into a plan of schedules to import.

    The text is read as JSON if it begins with `{` or `[`, and otherwise as Python. Raise `InvalidRequest` if it cannot be parsed.
    """
    collector = ImportPlanBuilder("celery-beat", settings)
    if text.lstrip("\ufeff \t\r\n")[:1] in ("{", "["):
        _read_json(collector, text)
    else:
        _read_python(collector, text)
    return collector.plan()


def _read_python(collector: ImportPlanBuilder, text: str) -> None:
    module = read_module(text)
    module.settings.add_notes(collector)
    for name, value in module.entries.items():
        line = module.entries.lines[name]
        place = f"line {line} ({name})"
        with collector.entry(place):
            collector.identify(collector.full_name(name))
            without_queue = _without_queue(value)
            if collector.settings.queue is not None:
                value = without_queue
            if unknown := first_unknown(without_queue) or first_unknown(value):
                where = "" if unknown.line == line else f"line {unknown.line}: "
                remedy = _LITERAL if first_unknown(without_queue) else "give the queue with --queue, or use a literal value there"
                raise ImportEntryRejected(f"entry {name!r}: {where}{unknown.why}", remedy, place=f"line {line}")
            if not isinstance(value, dict):
                raise ImportEntryRejected("the entry is not a dict", _LITERAL)
            members = {key: list(one) if isinstance(one, tuple) else one for key, one in value.items()}
            _add(collector, _entry(place, name, JsonFieldReader(members, "")), module.settings)
    for problem in sorted(module.problems, key=lambda problem: problem.line):
        collector.problem(
            f"line {problem.line}", problem.why, "write the entries as literals in beat_schedule, or load the application with --app"
        )
    for note in module.notes:
        collector.note(f"line {note.line}", note.why)


def _without_queue(entry: Any) -> Any:
    """Return a copy of an entry without `options.queue`, which `--queue` replaces. Other entries may share the original's dicts."""
    if not isinstance(entry, dict) or not isinstance(options := entry.get("options"), dict) or "queue" not in options:
        return entry
    entry, options = copy.copy(entry), copy.copy(options)
    del options["queue"]
    entry["options"] = options
    return entry


def _read_json(collector: ImportPlanBuilder, text: str) -> None:
    rows: list[tuple[str, JsonFieldReader]] = []
    for line, document in json_documents(text):
        if isinstance(document, list):
            for number, row in enumerate(document, 1):
                with collector.at(f"row {number}"):
                    rows.append((f"row {number}", JsonFieldReader.of(row, "")))
            continue
        if not isinstance(document, dict):
            raise InvalidRequest(f"line {line}: {quoted(document)} is not a beat schedule; see docs/migrating.md for the supported formats")
        settings, entries = _simple_form(document)
        settings.add_notes(collector)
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
    settings = CelerySettings.of([{key if setting_name(key) else key.lower(): value for key, value in document.items()}])
    entries = settings.values.get("beat_schedule")
    return (settings, entries) if isinstance(entries, dict) else (CelerySettings(), document)


def _entry(place: str, name: str, members: JsonFieldReader) -> _BeatEntry:
    unknown = sorted(members.value.keys() - _ENTRY_MEMBERS)
    if unknown:
        raise ImportEntryRejected(f"{', '.join(unknown)} is not a valid key of an entry", f"use one of {', '.join(sorted(_ENTRY_MEMBERS))}")
    timing = _timing(members.get("schedule"))
    if members.flag("relative") and isinstance(timing, CeleryIntervalSchedule):
        timing = CeleryIntervalSchedule(timing.every_s, relative=True)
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
    )


def _is_disabled(members: JsonFieldReader) -> bool:
    return members.get("enabled") is not None and not members.flag("enabled")


def _timing(value: Any) -> CeleryCrontabSchedule | CeleryIntervalSchedule:
    """Convert the `schedule` of a beat entry to a crontab or an interval. Raise `ImportEntryRejected` if it is neither.

    `value` comes from JSON (seconds, `{"crontab": {...}}` or `{"every_s": 30}`) or from a parsed Python module.
    """
    match value:
        case ParsedLibraryCall(name="crontab"):
            fields = value.bound(*_CRONTAB_ORDER)
            return CeleryCrontabSchedule({name: sorted(one) if isinstance(one, frozenset) else one for name, one in fields.items()})
        case ParsedLibraryCall(name="schedule"):
            given = JsonFieldReader(value.bound("run_every", "relative"), "schedule")
            if given.others("run_every", "relative") or not isinstance(given.get("run_every"), int | float | timedelta):
                raise ImportEntryRejected("schedule(...) takes a number or a timedelta, and only `relative` beside it", _LITERAL)
            inner = _timing(given.get("run_every"))
            assert isinstance(inner, CeleryIntervalSchedule)
            return CeleryIntervalSchedule(inner.every_s, relative=given.flag("relative"))
        case ParsedLibraryCall(name=name):
            raise _not_recurring(name)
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
        case {"solar": _}:
            raise _not_recurring("solar")
        case {"clocked": _}:
            raise _not_recurring("clocked")
    description = "missing" if value is None else f"{quoted(value)}, which is not a schedule"
    raise ImportEntryRejected(f"schedule is {description}", 'write seconds, {"crontab": {"hour": 4, "minute": 30}} or {"every_s": 30}')


def _not_recurring(kind: str) -> ImportEntryRejected:
    if kind == "solar":
        return ImportEntryRejected(
            "solar(...) follows the sun, which cron cannot express", "check in the handler of a frequent schedule, or create jobs ahead"
        )
    return ImportEntryRejected("a clocked schedule runs once", "create a job: wheelsched jobs create QUEUE --at TIME")


# dumpdata


def _read_rows(collector: ImportPlanBuilder, rows: Iterable[tuple[str, JsonFieldReader]]) -> None:
    tables: dict[str, dict[Any, JsonFieldReader]] = {model: {} for model in _MODELS}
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
                tables[model][_key(row.get("pk"))] = row.members("fields")
    for place, task in tasks:
        with collector.entry(place):
            _add_row(collector, place, task, tables)


def _key(value: Any) -> str:
    return json.dumps(value, sort_keys=True, default=str)


def _add_row(collector: ImportPlanBuilder, place: str, task: JsonFieldReader, tables: Mapping[str, Mapping[Any, JsonFieldReader]]) -> None:
    name = task.needed_text("name")
    collector.identify(collector.full_name(name))
    kinds = [kind for kind in _KINDS if task.get(kind) is not None]
    if len(kinds) != 1:
        description = f"{', '.join(kinds)} are all set" if kinds else "none of crontab, interval, solar, clocked is set"
        raise ImportEntryRejected(description, "set one of them at the source")
    kind = kinds[0]
    if kind in ("solar", "clocked"):
        raise _not_recurring(kind)
    if task.flag("one_off"):
        raise ImportEntryRejected("one_off: it runs once", "create a job: wheelsched jobs create QUEUE --at TIME")
    row = tables[f"{kind}schedule"].get(_key(task.get(kind)))
    if row is None:
        raise ImportEntryRejected(f"{kind} {quoted(task.get(kind))} is not in the dump", "dump all of django_celery_beat, not one table")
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
            zone=row.text("timezone"),
            args=_embedded(task, "args", "[]"),
            kwargs=_embedded(task, "kwargs", "{}"),
            options=options,
            paused=_is_disabled(task),
            start_at_ms=_instant(task, "start_time", zones),
            end_at_ms=_instant(task, "expires", zones),
        ),
        CelerySettings(),
    )


def _row_timing(kind: str, row: JsonFieldReader) -> CeleryCrontabSchedule | CeleryIntervalSchedule:
    if kind == "crontab":
        return CeleryCrontabSchedule({name: row.get(name) for name in _FIELDS if row.get(name) is not None})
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
    zone = "UTC"
    if isinstance(entry.timing, CeleryCrontabSchedule):
        cron = translate(entry.timing.fields)
        source = "crontab(" + ", ".join(f"{name}={value!r}" for name, value in entry.timing.fields.items()) + ")"
        zone = entry.zone or settings.zone(collector)
    else:
        every_s = _seconds(entry.timing.every_s)
        source = f"every {every_s:.12g} s"
        if entry.start_at_ms is None:
            warnings.append("beat counts an interval from its last run, but every_s counts from the import")
        if entry.timing.relative:
            warnings.append("relative: beat rounds the run to the interval's unit; set anchor_at to a full minute or hour")
    collector.add(
        ScheduleToImport(
            name=collector.full_name(entry.name),
            place=entry.place,
            source=source,
            source_name=entry.name,
            cron=cron,
            every_s=every_s,
            anchor_at_ms=entry.start_at_ms if every_s is not None else None,
            time_zone=zone,
            job_template=template,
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
    queue = collector.settings.queue or _queue(options) or settings.queue(collector, entry.task)
    named = valid_name(queue)
    if not NAME.fullmatch(queue):
        warnings.append(f"{queue!r} is not a valid queue name, so it becomes {named}")
    for value in contents((entry.args, entry.kwargs)):
        if not (value is None or isinstance(value, str | int | float | Decimal | list | tuple | dict)):
            raise ImportEntryRejected(
                f"the arguments contain {quoted(value)}, which JSON cannot represent", "pass a string or a number instead"
            )
    payload = {"task": entry.task, "args": _plain(entry.args), "kwargs": _plain(entry.kwargs)}
    # Celery has no time limit of its own.
    limits = {"retry": {"max_attempts": 1}, "timeout_s": TIMEOUT_S_LONG}
    template: dict[str, Any] = {"queue": named, "payload": payload, **limits}
    limit_s = options.number("time_limit") or settings.limit_s(collector, "task_time_limit")
    limit_s = limit_s or options.number("soft_time_limit") or settings.limit_s(collector, "task_soft_time_limit")
    if limit_s:
        template["timeout_s"], description = capped_timeout(limit_s)
        warnings += description
    expires = options.get("expires")
    if isinstance(expires, timedelta):
        template["start_deadline_s"] = whole(expires.total_seconds())
    elif isinstance(expires, int | float | Decimal) and not isinstance(expires, bool):
        template["start_deadline_s"] = whole(options.number("expires") or 0)
    elif expires is not None:
        warnings.append(f"options.expires {quoted(expires)} is not imported; set start_deadline_s")
    dropped = sorted(options.others(*_OPTIONS))
    if dropped:
        warnings.append(f"options not imported: {', '.join(dropped)}")
    return template


def _plain(value: Any) -> Any:
    """Return a copy of a value in which every tuple is a list and every mapping is a plain dict, as in JSON."""
    if isinstance(value, dict):
        return {key: _plain(one) for key, one in value.items()}
    return [_plain(one) for one in value] if isinstance(value, list | tuple) else value


def _queue(options: JsonFieldReader) -> str | None:
    """Return the name in the `queue` option, which is a string or, in old configurations, a dict with a `name`."""
    value = options.get("queue")
    if isinstance(value, dict):
        value = value.get("name")
    if value is not None and not isinstance(value, str):
        raise ImportEntryRejected(f"options.queue is {quoted(value)}, not a valid name", "give one with --queue")
    return value


# Times


def translate(fields: Mapping[str, Any]) -> str:
    """Translate the fields of a `crontab` into our grammar. Raise `ImportEntryRejected` if Celery would reject them or we cannot express
    the dates.
    """
    unknown = sorted(fields.keys() - _FIELDS.keys())
    if unknown:
        raise ImportEntryRejected(f"crontab(...) has {', '.join(unknown)}", f"only {', '.join(_FIELDS)} can be imported")
    values = {name: _values(kind, fields.get(name, "*")) for name, kind in _FIELDS.items()}
    plain = {
        name: _written_like(kind, fields.get(name, "*"), values[name])
        for name, kind in _FIELDS.items()
        if name in ("minute", "hour", "month_of_year")
    }
    day, weekday = days_of(values["day_of_month"], values["day_of_week"])
    return f"{plain['minute']} {plain['hour']} {day} {plain['month_of_year']} {weekday}"


def _written_like(kind: CronFieldKind, source: Any, values: frozenset[int]) -> str:
    """Format a set of values as a cron field, keeping the form `*/step` if the user wrote it that way.

    `source` is the field as it was written for Celery. The form matters at DST changes: if the minute or hour begins with `*`, the schedule
    follows elapsed time. With a list of the same values, it would follow the local clock.
    """
    if values == kind.everything:
        return "*"
    match = _STAR.fullmatch(source) if isinstance(source, str) else None
    return source if match is not None else written(kind, values)


def days_of(days: frozenset[int], weekdays: frozenset[int]) -> tuple[str, str]:
    """Return the day-of-month and day-of-week cron fields that select the dates in both `days` and `weekdays`.

    Celery requires both to match, while cron normally accepts either. Raise `ImportEntryRejected` if cron cannot express the same dates.
    """
    if weekdays == WEEKDAY.everything:
        return (written(DAY, days) if days != DAY.everything else "*"), "*"
    if days == DAY.everything:
        return "*", written(WEEKDAY, weekdays)
    weeks = [number for number, week in enumerate(_WEEKS, 1) if week <= days]
    if days == frozenset().union(*(_WEEKS[number - 1] for number in weeks)):
        return "*", ",".join(f"{WEEKDAY.text(one)}#{number}" for number in weeks for one in sorted(weekdays))
    # Both fields must match if one begins with `*`. But `*` always includes the field's first value, so the set must contain it.
    if DAY.low in days:
        return _starred(DAY, days), written(WEEKDAY, weekdays)
    if WEEKDAY.low in weekdays:
        return written(DAY, days), _starred(WEEKDAY, weekdays)
    raise ImportEntryRejected(
        f"Celery runs on days {written(DAY, days)} that are also {written(WEEKDAY, weekdays)}; a cron expression runs on either",
        f"schedule {written(WEEKDAY, weekdays)} and have the handler skip the other days of the month",
    )


def _starred(kind: CronFieldKind, values: frozenset[int]) -> str:
    """Format a set of values as a cron field that begins with `*`. The set must include the field's lowest value.

    Celery runs on dates that match both the day of month and the day of week. Cron does so only if one of those fields begins with `*`, and
    otherwise accepts a match of either.
    """
    step = next(iter(sorted(values - {kind.low})), kind.high + 1) - kind.low
    if len(values) > 2 and values == frozenset(range(kind.low, kind.high + 1, step)):
        return f"*/{step}"
    # A step beyond the end of the field matches only its first value.
    return ",".join(filter(None, (f"*/{kind.high - kind.low + 1}", written(kind, values - {kind.low}))))


def _values(kind: CronFieldKind, value: Any) -> frozenset[int]:
    """Parse one field, which is a number, a string in Celery's grammar, or a list of numbers."""
    if isinstance(value, str):
        text = value.replace(" ", "")
        found = [one for part in text.split(",") for one in _part(kind, part, text)]
    elif isinstance(value, list | tuple):
        found = [_number(kind, one) for one in value]
    else:
        found = [_number(kind, value)]
    if not found:
        raise ImportEntryRejected(f"{kind.name} is empty, so it would never run", REWRITE)
    return frozenset(found)


def _part(kind: CronFieldKind, part: str, text: str) -> list[int]:
    star = _STAR.fullmatch(part)
    if star is not None:
        return list(range(kind.low, kind.high + 1))[:: _step(kind, star["step"], part)]
    match = _RANGE.fullmatch(part)
    if match is None:
        raise ImportEntryRejected(
            f"{kind.name} {text!r}: {part!r} is not Celery syntax, which allows *, a, a-b, */step and a-b/step", REWRITE
        )
    first = _number(kind, match["first"])
    if match["last"] is None:
        if match["step"] is not None:
            raise ImportEntryRejected(
                f"{kind.name} {part!r}: Celery allows a step only after * or a range", f"write {first}-{kind.high}/{match['step']}"
            )
        return [first]
    # Unlike cron, Celery lets a range wrap around the end of its field.
    return spread(kind, first, _number(kind, match["last"]), _step(kind, match["step"], part))


def _step(kind: CronFieldKind, text: str | None, part: str) -> int:
    if text is None:
        return 1
    if not _DIGITS.fullmatch(text) or int(text) < 1:
        raise ImportEntryRejected(f"{kind.name} {part!r}: the step {text!r} is not a number of at least 1", REWRITE)
    return int(text)


def _number(kind: CronFieldKind, value: Any) -> int:
    if isinstance(value, str):
        if _DIGITS.fullmatch(value):
            value = int(value)
        elif value[:3].upper() in kind.names:
            value = kind.names[value[:3].upper()]  # Celery reads only the first three letters, so `monday` is valid
    if isinstance(value, bool) or not isinstance(value, int):
        raise ImportEntryRejected(f"{kind.name} {quoted(value)} is not a valid value", REWRITE)
    if not kind.low <= value <= kind.high:
        raise ImportEntryRejected(f"{kind.name} {value} is out of Celery's range {kind.low}-{kind.high}", REWRITE)
    return value
