"""The Celery settings that affect a periodic task: its time zone, its queue and its time limit."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from fnmatch import fnmatchcase
from typing import Any, Final

from wheelsched.cron.importers.plan import ImportEntryRejected, ImportPlanBuilder
from wheelsched.cron.importers.python_values import ParsedTimeZone, StaticDict, UnknownPythonValue

DEFAULT_QUEUE: Final = "celery"
_NAMES: Final = (
    *("beat_schedule", "beat_scheduler", "timezone", "enable_utc"),
    *("task_routes", "task_default_queue", "task_time_limit", "task_soft_time_limit", "task_annotations"),
)
# The settings' alternative names: with Django's prefix, and from before Celery 4.
_PREFIXED: Final = {f"celery_{name}": name for name in _NAMES} | {
    "celerybeat_schedule": "beat_schedule",
    "celerybeat_scheduler": "beat_scheduler",
    "celery_routes": "task_routes",
    "celery_default_queue": "task_default_queue",
    "celery_annotations": "task_annotations",
    "celeryd_task_time_limit": "task_time_limit",
    "celeryd_task_soft_time_limit": "task_soft_time_limit",
}


def setting_name(key: str) -> str | None:
    """Return the modern name of a Celery setting, such as `task_routes` for `CELERY_ROUTES`, or None if the importer ignores `key`."""
    if key in _NAMES or key == "TIME_ZONE":
        return key
    return "beat_schedule" if key == "BEAT_SCHEDULE" else _PREFIXED.get(key.lower())


@dataclass
class CelerySettings:
    """The Celery settings found in the input.

    `values` has each setting's value and `places` its location in the file, both keyed by the modern name, such as `task_routes`.
    `elsewhere` has the statements that load settings from outside the file.
    """

    values: dict[str, Any] = field(default_factory=dict)
    places: dict[str, str] = field(default_factory=dict)
    elsewhere: list[UnknownPythonValue] = field(default_factory=list)

    @classmethod
    def of(cls, layers: Iterable[Mapping[str, Any]]) -> CelerySettings:
        """Merge the settings of several mappings, given with the highest precedence first.

        Within one mapping, a prefixed name such as `CELERY_TIMEZONE` wins over the plain `timezone`.
        """
        settings = cls()
        for layer in layers:
            for key in sorted(layer, key=lambda key: key in _NAMES):
                name, value = setting_name(key), layer[key]
                # `from datetime import timezone` is not a setting, and Django reads only names in upper case.
                is_import = isinstance(value, UnknownPythonValue) and value.name.endswith(".timezone") and "is imported" in value.why
                is_variable = key == "timezone" and (is_import or {"TIME_ZONE", "CELERY_BEAT_SCHEDULE"} <= layer.keys())
                if name is not None and name not in settings.values and not is_variable:
                    settings.values[name] = value
                    settings.places[name] = f"line {layer.lines[key]}" if isinstance(layer, StaticDict) else "the file"
        return settings

    @property
    def uses_database(self) -> bool:
        scheduler = self.values.get("beat_scheduler")
        return isinstance(scheduler, str) and "DatabaseScheduler" in scheduler

    def add_notes(self, collector: ImportPlanBuilder) -> None:
        """Add a note to the plan for each setting that may affect all entries but that the import cannot apply."""
        for source in self.elsewhere:
            remedy = "check that they do not change the schedule, the time zone, the routes or the time limits"
            collector.note(f"line {source.line}", f"other settings may apply: {source.why}", remedy)
        if self.values.get("task_annotations"):
            self._not_applied(collector, "task_annotations", "it can change any attribute of a task")
        if self.uses_database:
            remedy = "import the output of `manage.py dumpdata django_celery_beat` to get all of them"
            collector.note(self.places["beat_scheduler"], "beat_scheduler keeps entries in a database, which may have more", remedy)

    def zone(self, collector: ImportPlanBuilder) -> str:
        """Return the name of the time zone in which Celery evaluates `crontab` entries.

        If the setting's value cannot be determined from the file, use the `--zone` option, or raise `ImportEntryRejected` if that was not
        given.
        """
        name = "timezone" if self.values.get("timezone") else "TIME_ZONE"
        value = self.values.get(name) or None
        if isinstance(value, ParsedTimeZone | str):
            return value if isinstance(value, str) else value.name
        if value is not None:
            why = value.why if isinstance(value, UnknownPythonValue) else "it is not the name of a zone"
            if collector.settings.zone is None:
                raise ImportEntryRejected(f"the time zone is unknown ({name}, {self.places[name]}: {why})", "give it with --zone")
            return collector.settings.zone
        if self.values.get("enable_utc", True) is not True:
            assumed = "without enable_utc Celery uses the machine's time zone, which the file does not name, so UTC is assumed"
            return collector.zone_or_default(None, self.places["enable_utc"], assumed)
        if self.elsewhere:
            assumed = f"the time zone may be set elsewhere ({self.elsewhere[0].why}), so UTC is only assumed"
            return collector.zone_or_default(None, f"line {self.elsewhere[0].line}", assumed)
        return collector.zone_or_default(None, "the file", "no timezone is set in this file, so UTC is assumed")

    def queue(self, collector: ImportPlanBuilder, task: str) -> str:
        """Return the queue for a task whose beat entry names no queue: from `task_routes`, or else the default queue."""
        routes = self.values.get("task_routes") or ()
        for router in routes if isinstance(routes, list | tuple) else [routes]:
            route = _route(router, task)
            if route is None:
                continue
            queue = route.read("queue") if isinstance(route, StaticDict) else route.get("queue") if isinstance(route, dict) else route
            if isinstance(queue, str):
                return queue
            self._not_applied(
                collector, "task_routes", queue.why if isinstance(queue, UnknownPythonValue) else f"it names no queue for {task}"
            )
            break
        default = self.values.get("task_default_queue") or DEFAULT_QUEUE
        if isinstance(default, str):
            return default
        self._not_applied(collector, "task_default_queue", default.why if isinstance(default, UnknownPythonValue) else "it is not a name")
        return DEFAULT_QUEUE

    def limit_s(self, collector: ImportPlanBuilder, name: str) -> float | None:
        """Return the setting `name`, `task_time_limit` or `task_soft_time_limit`, in seconds. Return None if it is unset or unusable."""
        value = self.values.get(name)
        if isinstance(value, int | float | Decimal) and not isinstance(value, bool) and 0 <= value < 10**18:
            return float(value) if isinstance(value, Decimal) else value
        if value is not None:
            self._not_applied(collector, name, value.why if isinstance(value, UnknownPythonValue) else "it is not a number of seconds")
        return None

    def _not_applied(self, collector: ImportPlanBuilder, name: str, why: str) -> None:
        collector.note(self.places[name], f"{name} is not applied: {why}", "check the queue and timeout_s of each schedule")


def _route(router: Any, task: str) -> Any:
    """Look up a task in `router`, one item of `task_routes`.

    Return its route, None if it has none, or an `UnknownPythonValue` if only running the code would tell. As in Celery, an exact name wins
    over patterns, which apply in order.
    """
    if isinstance(router, list | tuple) and all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in router):
        router = {pair[0]: pair[1] for pair in router} if all(isinstance(pair[0], str) for pair in router) else None
    if not isinstance(router, dict):
        return router if isinstance(router, UnknownPythonValue) else UnknownPythonValue(0, "a router is code, or uses regular expressions")
    if isinstance(router, StaticDict) and (task in router or router.gaps):
        return router.read(task)
    if task in router:
        return router[task]
    return next((route for pattern, route in router.items() if "*" in pattern and fnmatchcase(task, pattern)), None)
