"""The Celery settings that affect a periodic task: its time zone, its queue and its time limit."""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any, Final

from wheelsched.cron.importers.fields.celery_beat import SETTINGS
from wheelsched.cron.importers.plan import ImportEntryRejected, ImportPlanBuilder
from wheelsched.cron.importers.typed_fields import JsonFieldReader, quoted

DEFAULT_QUEUE: Final = "celery"
_STANDARD_SCHEDULERS: Final = ("celery.beat:PersistentScheduler", "celery.beat.PersistentScheduler", "celery.beat:Scheduler")
_USE_APP: Final = "load the application with --app"
# The settings' alternative names: with Django's prefix, and from before Celery 4.
_OLD_NAMES: Final = {
    "time_zone": "TIME_ZONE",
    "routes": "task_routes",
    "default_queue": "task_default_queue",
    "annotations": "task_annotations",
    "celeryd_task_time_limit": "task_time_limit",
    "celeryd_task_soft_time_limit": "task_soft_time_limit",
}


def _modern_name(key: str) -> str:
    name = key.lower().removeprefix("celery_").replace("celerybeat_", "beat_")
    return _OLD_NAMES.get(name, name)


def _concerns_beat(name: str) -> bool:
    """Return whether a setting is one of beat's or in the table, or looks like a misspelling of one. The rest concern the workers."""
    return name.startswith("beat_") or bool(difflib.get_close_matches(name[:60], SETTINGS.by_name, 1, 0.9))


@dataclass
class CelerySettings:
    """The Celery settings found in the input, by their modern names, such as `task_routes` for `CELERY_ROUTES`. It may have none."""

    values: dict[str, Any] = field(default_factory=dict)

    @classmethod
    def of(cls, document: Mapping[str, Any]) -> CelerySettings:
        """Return the settings in a JSON object. A prefixed name such as `CELERY_TIMEZONE` wins over the plain `timezone`."""
        return cls({_modern_name(key): document[key] for key in sorted(document, key=lambda key: key not in SETTINGS.by_name)})

    def check(self, collector: ImportPlanBuilder) -> None:
        """Add a problem to the plan for each setting that may add or change entries in a way that the import cannot see."""
        place = "the settings"
        with collector.at(place):
            SETTINGS.check({name: value for name, value in self.values.items() if _concerns_beat(name)})
        if self.values.get("task_annotations"):
            collector.problem(place, "task_annotations can change any task's queue and limits", _USE_APP)
        scheduler = self.values.get("beat_scheduler")
        if scheduler is not None and scheduler not in _STANDARD_SCHEDULERS:
            remedy = "keep running celery beat for those"
            if "DatabaseScheduler" in str(scheduler):
                remedy = "import the output of `manage.py dumpdata django_celery_beat` instead, which has all of them"
            collector.problem(place, f"beat_scheduler is {quoted(scheduler)}, which may have more entries", remedy)

    def zone(self, collector: ImportPlanBuilder) -> str:
        """Return the name of the time zone in which Celery evaluates `crontab` entries."""
        given = JsonFieldReader(self.values)
        named = given.text("timezone") or given.text("TIME_ZONE")
        if not self.values:
            return collector.required_zone(None, "the file has only entries, and not the application's timezone")
        if not named and given.get("enable_utc") is not None and not given.flag("enable_utc"):
            return collector.required_zone(None, "with enable_utc off and no timezone, it follows the time zone of beat's machine")
        return named or collector.settings.zone or "UTC"

    def queue(self, task: str) -> str:
        """Return the queue for a task whose beat entry names no queue: from `task_routes`, or else the default queue."""
        routes = self.values.get("task_routes") or []
        for router in routes if isinstance(routes, list) else [routes]:
            route = _route(router, task)
            if route is None:
                continue
            queue = route.get("queue") if isinstance(route, dict) else route
            if not isinstance(queue, str):
                raise ImportEntryRejected(f"task_routes names no queue for {task}", f"give --queue, or {_USE_APP}")
            return queue
        return JsonFieldReader(self.values).text("task_default_queue") or DEFAULT_QUEUE

    def seconds(self, name: str) -> float | None:
        return JsonFieldReader(self.values).number(name)


def _route(router: Any, task: str) -> Any:
    """Return a task's route in `router`, one item of `task_routes`, or None. An exact name wins over patterns, which apply in order."""
    if isinstance(router, list) and all(isinstance(pair, list) and len(pair) == 2 and isinstance(pair[0], str) for pair in router):
        router = dict(router)
    if not isinstance(router, dict):
        raise ImportEntryRejected(f"task_routes has {quoted(router)}, which only Celery can apply", f"give --queue, or {_USE_APP}")
    if task in router:
        return router[task]
    return next((route for pattern, route in router.items() if "*" in pattern and fnmatchcase(task, pattern)), None)
