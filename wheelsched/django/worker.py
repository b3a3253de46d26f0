"""The worker's view of a Django project. Reading `app` from this module sets Django up and imports each application's `tasks.py`.

`manage.py wheelsched worker` runs `wheelsched.django.worker:app`. A pool process imports that name too, and so gets the same setup.
"""

from __future__ import annotations

import functools
from importlib import import_module
from typing import Any, Final

import django
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string, module_has_submodule

from wheelsched.django.conf import get_app, get_outbox_databases, read_settings
from wheelsched.django.connections import allowing_queries, manage_connections
from wheelsched.django.outbox import get_outbox
from wheelsched.django.pools import watch_pools
from wheelsched.django.writes import watch_writes
from wheelsched.worker import App, load_app

APP_NAME: Final = f"{__name__}:app"
OUTBOXES_NAME: Final = f"{__name__}:outboxes"


def __getattr__(name: str) -> Any:
    if name == "app":
        return load_project()
    if name == "outboxes":
        load_project()
        return [get_outbox(alias) for alias in get_outbox_databases()]
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


@functools.cache
def load_project() -> App:
    """Return the project's `App`, with the handlers of all applications and of the Tasks API."""
    if not apps.ready:
        django.setup()
    watch_pools()
    watch_writes()
    app = _choose_app(_import_tasks())
    app._hooks.around.insert(0, manage_connections)  # outermost, because other hooks may use the database
    app._hooks.lifecycle_context = allowing_queries
    _register_backends(app)
    return app


def _import_tasks() -> dict[App, str]:
    """Import each application's `tasks` module, and return the apps found there with their names."""
    found = {get_app(): "wheelsched.django:app"}
    for config in apps.get_app_configs():
        if module_has_submodule(config.module, "tasks"):
            module = import_module(f"{config.name}.tasks")
            for name, value in vars(module).items():
                # Not isinstance, which would evaluate Django's lazy objects.
                if issubclass(type(value), App):
                    found.setdefault(value, f"{module.__name__}:{name}")
    return found


def _choose_app(found: dict[App, str]) -> App:
    if (name := read_settings().get("APP")) is not None:
        return load_app(name)
    used = [app for app in found if app.queues]
    if len(used) > 1:
        raise ImproperlyConfigured(
            f"the project has several apps with handlers ({', '.join(found[app] for app in used)}); "
            "register all tasks on wheelsched.django.app, or choose one with WHEELSCHED['APP']"
        )
    return used[0] if used else get_app()


def _register_backends(app: App) -> None:
    paths = {alias: params["BACKEND"] for alias, params in getattr(settings, "TASKS", {}).items()}
    # Other backends are left alone, because ours can be imported only if the Tasks API is installed.
    ours = [alias for alias, path in paths.items() if hasattr(import_string(path), "wheelsched_queues")]
    if ours:
        if app._producer.codec is not None and all(read_settings().get(key) is None for key in ("APP", "CODEC")):
            raise ImproperlyConfigured("the app has a codec that Django's tasks would be enqueued without; name it in WHEELSCHED['APP']")
        from wheelsched.django.backend import register_handlers

        register_handlers(app, ours)
