"""Find the beat schedule and the settings that affect it in a Celery configuration module, without running the module.

Settings may be on `app.conf` or Flask's `app.config`, or be the names of the module, of a class, or the keys of a dict.
"""

from __future__ import annotations

import ast
from dataclasses import dataclass, field
from typing import Any, Final

from wheelsched.core.errors import InvalidRequest
from wheelsched.cron.importers.celery_settings import CelerySettings, setting_name
from wheelsched.cron.importers.python_reader import StaticModuleReader, parse_module
from wheelsched.cron.importers.python_reader_state import ParsedPythonFunction, source_of
from wheelsched.cron.importers.python_values import ParsedLibraryCall, StaticDict, UnknownPythonValue

_SCHEDULE: Final = "beat_schedule"
_TIMINGS: Final = {"crontab", "schedule", "solar", "clocked"}
_LOADERS: Final = {"config_from_object", "config_from_envvar", "add_defaults"}
_FLASK_LOADERS: Final = {"from_object", "from_pyfile", "from_envvar", "from_file", "from_prefixed_env"}
_TASK_OPTIONS: Final = {"queue", "time_limit", "soft_time_limit"}


@dataclass
class ParsedCeleryBeatModule:
    """The beat schedule found in a Python module.

    `entries` are keyed by name. `problems` describe code that could not be followed and may add entries. `notes` describe code that may
    affect how the entries run.
    """

    entries: StaticDict
    settings: CelerySettings
    problems: list[UnknownPythonValue] = field(default_factory=list)
    notes: list[UnknownPythonValue] = field(default_factory=list)


def read_module(text: str) -> ParsedCeleryBeatModule:
    """Return the beat schedule of a module. Raise `InvalidRequest` if the text is not Python or has no schedule."""
    tree = parse_module(text, "give the file with beat_schedule")
    reader = _CeleryReader()
    reader.read(tree)
    holders, layers = reader.holders(), reader.layers()
    settings = CelerySettings.of([*layers, *holders[:1], reader.prefixed_names()])
    gaps = [gap for table in (*layers, *holders[:1]) for gap in table.gaps]
    settings.elsewhere = [*reader.loaded, *gaps, *(() if _schedule_keys(reader.conf) else reader.star_imports)]
    found = ParsedCeleryBeatModule(StaticDict(), settings, list(reader.problems.values()), list(reader.notes.values()))
    if not holders:
        if not found.problems:
            raise InvalidRequest(_no_schedule(tree, settings))
        return found
    schedules = [(table.lines[key], table[key]) for table in holders for key in _schedule_keys(table)]
    zones = {repr(CelerySettings.of([*layers, table]).values.get("timezone")) for table in holders}
    line, schedule = schedules[0]
    if len(zones) > 1 or any(other is not schedule for _, other in schedules):
        lines = ", ".join(map(str, sorted({line for line, _ in schedules})))
        why = f"the file has several configurations (schedules on line {lines}), and which one is used is only known at run time"
        found.problems.append(UnknownPythonValue(line, why))
    elif len(reader.app_lines) > 1:
        found.problems.append(
            UnknownPythonValue(max(reader.app_lines), "the file creates several Celery apps, whose settings cannot be told apart")
        )
    elif isinstance(schedule, StaticDict):
        found.entries = schedule
        found.problems += schedule.gaps
        for key in _schedule_keys(reader.module):
            unused = reader.module[key]
            if isinstance(unused, StaticDict) and not unused.keys() <= schedule.keys():
                why = f"{key} has entries that are not in the schedule set on line {line}, so they are left out"
                found.notes.append(UnknownPythonValue(reader.module.lines[key], why))
    else:
        found.problems.append(
            schedule if isinstance(schedule, UnknownPythonValue) else UnknownPythonValue(line, "the beat schedule is not a dict")
        )
    return found


def _no_schedule(tree: ast.Module, settings: CelerySettings) -> str:
    remedy = "give the module that sets it, or a JSON export"
    for node in ast.walk(tree):
        name = getattr(node, "id", None) or getattr(node, "name", None) or getattr(node, "value", None)
        if isinstance(node, ast.stmt | ast.expr) and isinstance(name, str) and setting_name(name) == _SCHEDULE:
            return f"line {node.lineno}: no beat_schedule is assigned in the file, and this use of {name} cannot be followed; {remedy}"
    if settings.uses_database:
        remedy = "its scheduler keeps the entries in a database, so import the output of `manage.py dumpdata django_celery_beat`"
    where = f" (line {settings.elsewhere[0].line}: {settings.elsewhere[0].why})" if settings.elsewhere else ""
    return f"no beat_schedule is assigned in the file{where}; {remedy}"


def _schedule_keys(table: StaticDict) -> list[str]:
    """Return the keys of a dict or namespace that name the beat schedule setting.

    If there is a prefixed key such as `CELERY_BEAT_SCHEDULE`, a plain `BEAT_SCHEDULE` is taken for an ordinary variable and left out.
    """
    keys = [key for key in table if setting_name(key) == _SCHEDULE]
    return [key for key in keys if key.lower().startswith("celery")] or keys


class _CeleryReader(StaticModuleReader):
    """Reads a Python module without running it, and collects the Celery settings that the module makes.

    `conf`: the settings assigned through any `.conf` or `.config` attribute, as in `app.conf.timezone = "UTC"`.
    `objects`: the module's dicts and classes that it loads as configuration, as in `app.config_from_object(Config)`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.conf = self.table(is_namespace=True)
        self.objects: list[StaticDict] = []
        self.loaded: list[UnknownPythonValue] = []
        self.app_lines: set[int] = set()
        self.problems: dict[int, UnknownPythonValue] = {}
        self.notes: dict[int, UnknownPythonValue] = {}

    def layers(self) -> list[StaticDict]:
        """Return the dicts and namespaces that are known to configure the Celery app, highest precedence first."""
        tables = [self.conf, *reversed(self.objects)]
        return [one for table in tables for one in (table, *self._nested(table))]

    def holders(self) -> list[StaticDict]:
        """Return the Celery configurations in the module that define a beat schedule, each as a dict of settings.

        There are several only if the module defines several configurations and does not show which one is loaded.
        """
        for table in self.layers():
            if _schedule_keys(table):
                return [table]
        if _schedule_keys(self.module):
            return [self.module]
        tables = [table for key in self.module for table in self._tables(self.module, key)]
        return [one for table in tables for one in (table, *self._nested(table)) if _schedule_keys(one)]

    def prefixed_names(self) -> StaticDict:
        """Return the module's `CELERY*` and `TIME_ZONE` variables. They count as settings no matter where the schedule is defined."""
        names = StaticDict()
        for key, value in self.module.items():
            if key.startswith("CELERY") or key == "TIME_ZONE":
                names[key], names.lines[key] = value, self.module.lines[key]
        return names

    def _nested(self, table: StaticDict) -> list[StaticDict]:
        return [one for key in table if key.upper() in ("CELERY", "CELERY_CONFIG") for one in self._tables(table, key)]

    def _tables(self, table: StaticDict, key: str) -> list[StaticDict]:
        """Return the variable or item `table[key]` as a candidate for the Celery configuration, in a list of at most one item.

        A dict or namespace is returned as it is. A value that is only known at run time, but may contain a beat schedule, is represented by
        a stand-in dict whose schedule is `UnknownPythonValue`. Any other value gives an empty list.
        """
        value = table[key]
        if isinstance(value, UnknownPythonValue) and any(isinstance(one, StaticDict) and _schedule_keys(one) for one in value.aliases):
            uncertain = StaticDict()
            uncertain[_SCHEDULE], uncertain.lines[_SCHEDULE] = value, value.line
            return [uncertain]
        return [value] if isinstance(value, StaticDict) else []

    def is_entry_point(self, function: ParsedPythonFunction) -> bool:
        """Return whether a function is the application factory, and so can be assumed to run although the module does not call it.

        That is the case if the function calls `Celery(...)` or `Flask(...)` and the module has not created a Celery app yet. Without the
        function, there would be no app.
        """
        calls = (node for node in ast.walk(function.node) if isinstance(node, ast.Call))
        return not self.app_lines and any(source_of(call.func).rpartition(".")[2] in ("Celery", "Flask") for call in calls)

    def on_member(self, owner: Any, key: str) -> Any:
        return self.conf if isinstance(owner, UnknownPythonValue) and setting_name(key) == _SCHEDULE else owner

    def on_load(self, owner: Any, key: str, value: Any, line: int) -> Any:
        if isinstance(owner, UnknownPythonValue) and key in ("conf", "config"):
            return self.conf
        if not (isinstance(owner, StaticDict) and owner.is_namespace and setting_name(key) == _SCHEDULE):
            return value
        if key in owner and not (isinstance(owner[key], UnknownPythonValue) and owner[key].name):
            return owner[key]
        if owner is self.conf:
            for table in self.layers():
                for other in _schedule_keys(table):
                    return table[other]
        # The schedule starts elsewhere, so the file can only be adding to it.
        schedule = StaticDict()
        if key in owner:
            schedule.add_gap(value)
        for source in (*self.loaded, *owner.gaps) if owner is self.conf else self.star_imports:
            schedule.add_gap(UnknownPythonValue(line, f"{key} may have more entries, because on line {source.line} {source.why}"))
        owner[key], owner.lines[key] = schedule, line
        return schedule

    def on_call(self, name: str, args: list[Any], keywords: StaticDict, node: ast.Call) -> Any:
        last, line = name.rpartition(".")[2], node.lineno
        if last in _TIMINGS:
            return ParsedLibraryCall(last, args, keywords, line)
        if last == "Celery":
            if not self.condition:
                self.app_lines.add(line)
            self.merge(self.conf, keywords, node)
            if "config_source" in keywords:
                self._load_configuration(keywords["config_source"], node)
        elif last == "from_mapping":
            for table in (*args, keywords):
                self.merge(self.conf, table, node)
        elif last in _LOADERS or last in _FLASK_LOADERS:
            self._load_configuration(args[0] if args else keywords.get("obj"), node)
        elif last in ("add_periodic_task", "periodic_task") or (last in ("task", "shared_task") and "run_every" in keywords):
            self.problems[line] = UnknownPythonValue(line, f"{last}(...) adds an entry at run time")
        elif _schedule_keys(keywords) and last not in ("update", "dict", "OrderedDict"):
            self.problems[line] = UnknownPythonValue(line, f"a schedule is passed to {source_of(node.func)}(...), which cannot be followed")
        elif last in ("task", "shared_task") and (options := sorted(keywords.keys() & _TASK_OPTIONS)):
            self.notes[line] = UnknownPythonValue(
                line, f"the task's own {' and '.join(options)} is not applied; set it in the options of its entries"
            )
        else:
            return NotImplemented
        return UnknownPythonValue(line, f"{source_of(node)} is only known at run time")

    def _load_configuration(self, source: Any, node: ast.Call) -> None:
        if isinstance(source, UnknownPythonValue) and source.name == "__name__":
            source = self.module
        if not isinstance(source, StaticDict):
            self.loaded.append(UnknownPythonValue(node.lineno, f"{source_of(node)} loads settings that are not read"))
        elif self.condition and source is not self.conf:
            self.merge(self.conf, source, node)
        else:
            self.objects.append(source)
