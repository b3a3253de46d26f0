"""The names that the transport needs from Celery and kombu beyond their public API, and the error for features that it lacks."""

from __future__ import annotations

import pkgutil
from functools import cache
from typing import Any, Final

import celery
from celery.exceptions import ImproperlyConfigured

DRIVER: Final = "wheelsched"
_RELEASE_MIN: Final = (5, 6)
TRANSPORT_NAMES: Final = (
    "celery._state:_get_active_apps",
    "celery._state:get_current_worker_task",
    "kombu.transport.virtual:Channel._lookup",
    "kombu.transport.base:to_rabbitmq_queue_arguments",
)
WORKER_NAMES: Final = (
    "billiard.pool:ApplyResult._write_to",
    "celery.worker.consumer.mingle:Mingle.compatible_transports",
    "celery.worker.consumer.consumer:Consumer._schedule_bucket_request",
    "celery.worker.control:Panel.data",
    "celery.worker.request:Request._already_cancelled",
    "celery.worker.request:Request._already_revoked",
    "celery.worker.request:Request._apply_result",
    "celery.worker.request:Request._eta",
    "celery.worker.request:Request.on_reject.fset",
    "celery.worker.state:reserved_requests",
    "celery.worker.state:revoked",
    "celery.worker.state:task_ready",
)


class UnsupportedFeature(ImproperlyConfigured):
    """The application uses a feature of Celery or kombu that wheelsched cannot provide. The message names it."""


@cache
def check_names(names: tuple[str, ...]) -> None:
    """Raise `UnsupportedFeature` if the installed Celery is too old, or lacks one of `names`."""
    if tuple(celery.VERSION[:2]) < _RELEASE_MIN:
        raise UnsupportedFeature(f"wheelsched needs Celery 5.6 or later, but {celery.__version__} is installed; upgrade Celery")
    for name in names:
        try:
            pkgutil.resolve_name(name)
        except (ImportError, AttributeError):
            raise UnsupportedFeature(
                f"Celery {celery.__version__} does not have {name}, which wheelsched needs; use Celery 5.6 or 5.7, or upgrade wheelsched"
            ) from None


def uses_wheelsched(connection: Any) -> bool:
    """Return whether a kombu connection leads to wheelsched."""
    return bool(connection.get_transport_cls().driver_type == DRIVER)


def is_in_task() -> bool:
    """Return whether the caller is a task that a worker is running, or Celery's own code that sends such a task's successors."""
    task = celery._state.get_current_worker_task()
    return task is not None and not task.request.is_eager


def find_application(connection: Any) -> Any:
    """Return the Celery application whose broker is that of a kombu connection, or None if kombu is used by itself.

    kombu does not pass the application to a transport, and `current_app` is right only in the thread that created the application.
    """
    for app in sorted(_applications(), key=lambda app: app != celery.current_app):
        for other in (app.connection_for_write(), app.connection_for_read()):
            # Unlike a new connection, a clone always has its URL parsed.
            if uses_wheelsched(other) and _location(other.clone()) == _location(connection):
                return app
    return None


def _applications() -> list[Any]:
    return [app for app in pkgutil.resolve_name("celery._state:_get_active_apps")() if app.configured]


def _location(connection: Any) -> object:
    return tuple(connection.alt) or (connection.hostname or "localhost", connection.virtual_host)
