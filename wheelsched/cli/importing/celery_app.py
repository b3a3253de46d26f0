"""Loads a Celery application as `celery beat` does, and reads its final schedule. This runs the application's code."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stdout
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from wheelsched.cli.shared.errors import USAGE, CommandFailed
from wheelsched.cli.shared.executable import require_python_package
from wheelsched.cron.importers import ImportPlan, ImportSettings
from wheelsched.cron.importers.celery_beat import add_beat_entry
from wheelsched.cron.importers.celery_settings import CelerySettings
from wheelsched.cron.importers.plan import ImportEntryRejected, ImportPlanBuilder

_KEEP_IN_BEAT: Final = "leave this entry to celery beat"
_CRONTAB_FIELDS: Final = ("minute", "hour", "day_of_week", "day_of_month", "month_of_year")
# The attributes of a task that are defaults for the options of its entries.
_TASK_OPTIONS: Final = ("queue", "exchange", "routing_key", "priority", "expires", "time_limit", "soft_time_limit")
_CANVAS_TASKS: Final = ("celery.chain", "celery.group", "celery.chord")


def read_celery_app(name: str, settings: ImportSettings) -> ImportPlan:
    """Import the application that `celery -A name` would find, and return the plan for its beat schedule.

    Raise `CommandFailed` if it cannot be loaded completely. Whatever it prints goes to standard error.
    """
    require_python_package("import celery-beat --app")
    if find_spec("celery") is None:
        raise CommandFailed("--app needs Celery; run the command in the application's environment", exit_code=USAGE)
    collector = ImportPlanBuilder("celery-beat", settings)
    with redirect_stdout(sys.stderr):
        app = _load(name)
        celery_settings = _settings_of(app)
        celery_settings.check(collector)
        _note_signal_handlers(collector)
        for key, entry in app.conf.beat_schedule.items():
            place = f"entry {key}"
            with collector.entry(place):
                collector.identify(collector.full_name(str(key)))
                add_beat_entry(collector, place, str(key), _plain_entry(app, entry, has_queue=bool(settings.queue)), celery_settings)
    return collector.plan()


def _load(name: str) -> Any:
    from celery import Celery
    from celery.app.utils import find_app

    sys.path.insert(0, str(Path.cwd()))
    try:
        with _raising_signal_errors():
            app = find_app(name)
            if not isinstance(app, Celery):
                raise TypeError(f"it is a {type(app).__name__}, not a Celery application")
            # These steps import the task modules, and send `on_after_configure` and `on_after_finalize`.
            app.loader.init_worker()
            app.finalize()
            app.conf.beat_schedule = dict(app.conf.beat_schedule)
    except (Exception, SystemExit) as error:
        message = (
            f"cannot load {name} ({type(error).__name__}: {error}); use the name, directory and environment of `celery -A {name} beat`"
        )
        raise CommandFailed(message, exit_code=USAGE) from error
    return app


@contextmanager
def _raising_signal_errors() -> Iterator[None]:
    """Raise the first error of a signal handler when the block ends.

    Celery only logs it. The entries that the handler was going to add would then be missing, and `--prune` would delete their schedules.
    """
    errors: list[BaseException] = []

    def record_error(record: logging.LogRecord) -> bool:
        if record.exc_info and record.exc_info[1] is not None:
            errors.append(record.exc_info[1])
        return True

    logger = logging.getLogger("celery.utils.dispatch.signal")
    logger.addFilter(record_error)
    try:
        yield
    finally:
        logger.removeFilter(record_error)
    if errors:
        raise errors[0]


def _settings_of(app: Any) -> CelerySettings:
    conf = app.conf
    values = {name: conf.get(name) for name in ("beat_scheduler", "beat_cron_starting_deadline", "task_time_limit", "task_soft_time_limit")}
    if conf.timezone or conf.enable_utc:
        values["timezone"] = str(app.timezone)
    else:
        values["enable_utc"] = False
    return CelerySettings(values)


def _note_signal_handlers(collector: ImportPlanBuilder) -> None:
    from celery.signals import beat_init

    if beat_init.receivers:
        collector.note("the application", "its handlers of the beat_init signal were not called", "check that they add no entries")


def _plain_entry(app: Any, entry: Any, *, has_queue: bool) -> Any:
    """Return an entry in the form of a JSON export, with the task's own options and, unless `has_queue`, the queue that it is routed to."""
    if not isinstance(entry, Mapping) or not isinstance(entry.get("task"), str) or not isinstance(entry.get("options") or {}, Mapping):
        return entry  # the importer says what is wrong with it
    if entry["task"] in _CANVAS_TASKS:
        raise ImportEntryRejected("it sends a chain, group or chord", f"schedule a task that starts it, or {_KEEP_IN_BEAT}")
    task = app.tasks.get(entry["task"])
    options = {name: getattr(task, name, None) for name in _TASK_OPTIONS} | dict(entry.get("options") or {})
    options = {name: value for name, value in options.items() if value is not None}
    plain = {name: list(value) if isinstance(value, tuple) else value for name, value in entry.items()}
    if getattr(entry.get("schedule"), "relative", False):
        plain["relative"] = True
    queue = None if has_queue else _route(app, entry, options, task)
    return plain | {"schedule": _plain_schedule(entry.get("schedule")), "options": options | {"queue": queue}}


def _route(app: Any, entry: Mapping[str, Any], options: Mapping[str, Any], task: Any) -> str:
    """Return the name of the queue to which the application's own router sends an entry."""
    try:
        route = app.amqp.router.route(dict(options), entry["task"], entry.get("args") or (), entry.get("kwargs") or {}, task)
    except Exception as error:
        raise ImportEntryRejected(f"routing it failed ({type(error).__name__}: {error})", "correct the route, or give --queue") from error
    queue = route.get("queue")
    if queue is None:
        raise ImportEntryRejected("it is routed to an exchange, and not to a queue", f"give --queue, or {_KEEP_IN_BEAT}")
    if getattr(queue.exchange, "type", None) == "fanout":
        raise ImportEntryRejected("it is broadcast to every worker", _KEEP_IN_BEAT)
    return str(queue.name)


def _plain_schedule(value: Any) -> Any:
    """Convert one of Celery's schedule objects to the form of a JSON export. A subclass or a custom clock may follow any rule."""
    from celery.schedules import BaseSchedule, crontab, schedule, solar

    if not isinstance(value, BaseSchedule):
        return value
    if type(value) is solar:
        return {"solar": value.event}
    if type(value) not in (crontab, schedule):
        raise ImportEntryRejected(f"its schedule has the custom class {type(value).__name__}", _KEEP_IN_BEAT)
    if value.nowfun is not None:
        raise ImportEntryRejected("its schedule has a clock of its own (nowfun)", _KEEP_IN_BEAT)
    if type(value) is schedule:
        return value.run_every
    # The text of a field is kept, because `*/15` and a list of the same minutes differ when daylight saving time ends.
    written = {name: getattr(value, f"_orig_{name}", None) for name in _CRONTAB_FIELDS}
    return {"crontab": {name: text if isinstance(text, str | int) else sorted(getattr(value, name)) for name, text in written.items()}}
