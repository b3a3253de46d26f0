"""System checks of the setting `TASKS`. Most are warnings, because a process that only enqueues may work in spite of them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, Final

from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from wheelsched.client import NewJob
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.schemas.base import check_name
from wheelsched.django.conf import get_outbox_databases
from wheelsched.outbox.rows import build_row

# The backend's options that it passes to each job.
JOB_OPTIONS: Final = ("retry", "timeout_s", "retention_s", "dead_retention_s")
_KEYS: Final = ("BACKEND", "QUEUES", "OPTIONS")


def check_backends(**_: Any) -> list[Any]:
    """Check each of our backends. The Tasks API registers its own check only if it happens to be imported before the checks run."""
    given = getattr(settings, "TASKS", None)
    return [warning for alias in given for warning in check_backend(alias)] if isinstance(given, Mapping) else []


def check_backend(alias: str) -> list[Any]:
    """Return the messages about `TASKS[alias]`, if that is one of our backends."""
    try:
        backend = _load_backend(alias)
    except ImproperlyConfigured as error:
        return [checks.Warning(str(error), id="wheelsched.W001")]
    problems = () if backend is None else _find_problems(backend)
    return [(checks.Error if code.startswith("E") else checks.Warning)(problem, id=f"wheelsched.{code}") for code, problem in problems]


def _find_problems(backend: Any) -> Iterator[tuple[str, str]]:
    name = f"TASKS[{backend.alias!r}]"
    for queue in backend.wheelsched_queues:
        try:
            check_name(queue, "", "queue")
        except InvalidRequest as error:
            yield "W002", f"{name}: {error.detail}"
    if (problem := find_shared_queue(backend)) is not None:
        yield "W003", problem
    if (problem := find_missing_outbox(backend)) is not None:
        yield "E004", problem
    params = settings.TASKS[backend.alias]
    if params["BACKEND"].startswith("wheelsched."):  # A subclass may have keys of its own.
        for key in params:
            if key not in _KEYS:
                yield "W005", f"{name} ignores the key {key!r}; it takes {', '.join(_KEYS)}, and options such as outbox belong in OPTIONS"
    try:
        job = NewJob("default", **{name: backend.options.get(name) for name in JOB_OPTIONS})
        build_row(job, datetime.now(UTC))  # applies the node's rules without a node
    except (TypeError, ValueError) as error:
        yield "W006", f"{name} has invalid OPTIONS: {error}"


def find_missing_outbox(backend: Any) -> str | None:
    """Return what is wrong if the tasks of `backend` go through the outbox, but the project has none."""
    if backend.options.get("outbox", True) and not (apps.is_installed("wheelsched.django") and get_outbox_databases()):
        return (
            f"TASKS[{backend.alias!r}] needs an outbox, but the project has none; list wheelsched.django in INSTALLED_APPS and a database "
            "in WHEELSCHED['OUTBOX_DATABASES'], and run migrate. Without a database, add 'outbox': False to the backend's OPTIONS"
        )
    return None


def find_shared_queue(backend: Any) -> str | None:
    """Return what is wrong if `backend` has a queue of one of our backends that comes before it in `TASKS`."""
    for alias in settings.TASKS:
        if alias == backend.alias:
            break
        try:
            other = _load_backend(alias)
        except ImproperlyConfigured:
            continue  # That backend's own check reports it.
        if other is not None and (shared := {*other.wheelsched_queues} & {*backend.wheelsched_queues}):
            return f"TASKS[{alias!r}] and TASKS[{backend.alias!r}] both have the queue {min(shared)!r}; each alias needs its own QUEUES"
    return None


def _load_backend(alias: str) -> Any:
    """Return a new backend for `alias`, or None if it is not one of ours. Raise `ImproperlyConfigured` if it is ours and unusable."""
    params = settings.TASKS[alias]
    path = ""
    try:
        kind = import_string(path := params["BACKEND"])
    except Exception as error:
        if isinstance(error, ImproperlyConfigured) and path.startswith("wheelsched."):
            raise
        return None  # The Tasks API reports another backend's error when that backend is used.
    if not hasattr(kind, "wheelsched_queues"):
        return None
    try:
        backend = kind(alias, params)
    except (AttributeError, TypeError) as error:
        raise ImproperlyConfigured(f"TASKS[{alias!r}] is invalid: {error}") from error
    if not all(isinstance(queue, str) for queue in backend.queues):
        raise ImproperlyConfigured(f"TASKS[{alias!r}] has the QUEUES {params['QUEUES']!r}; each must be a string")
    return backend
