"""Django's Tasks API, which has two implementations: `django.tasks` in Django 6, and the package `django-tasks`.

One of them, `API`, supplies the classes of backends, tasks and results. A project can import both, as when it uses the first and a library
uses the second. Signals and exceptions therefore go through each one that is loaded.
"""

from __future__ import annotations

import functools
import re
import sys
from importlib import import_module
from typing import Any, Final

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

_BUILT_IN, _PACKAGE = "django.tasks", "django_tasks"
_PACKAGE_CURRENT: Final = (0, 12)
# These earlier versions also work. Version 0.11 demands more methods of a backend.
_EARLIER_PACKAGES: Final = ((0, 9), (0, 10))
# The package's names for the exceptions that Django names differently.
_PACKAGE_NAMES: Final = {"InvalidTask": "InvalidTaskError"}

# A project may keep using the package after it has moved to Django 6.
API: Final = _PACKAGE if django.VERSION < (6,) or _PACKAGE in settings.INSTALLED_APPS else _BUILT_IN


def _earlier_version(api: str) -> tuple[int, ...] | None:
    """Return the major and minor version of `api` if it is the package, and older than `_PACKAGE_CURRENT`."""
    found = re.match(r"(\d+)\.(\d+)", getattr(sys.modules[api], "__version__", "")) if api == _PACKAGE else None
    version = None if found is None else tuple(map(int, found.groups()))
    return version if version is not None and version < _PACKAGE_CURRENT else None


try:
    import_module(API)
except ModuleNotFoundError as missing:
    raise ImproperlyConfigured("the Tasks API needs Django 6, or the package django-tasks 0.12 or later") from missing
if _earlier_version(API) not in (None, *_EARLIER_PACKAGES):
    raise ImproperlyConfigured(f"wheelsched cannot use django-tasks {sys.modules[API].__version__}; install django-tasks 0.12 or later")

base: Final[Any] = import_module(f"{API}.base")
BaseBackend: Final[Any] = import_module(f"{API}.backends.base").BaseTaskBackend
normalize_json: Final = import_module("django_tasks.utils" if API == _PACKAGE else "django.utils.json").normalize_json
import_module(f"{API}.signals")


def status_named(name: str) -> Any:
    """Return the `TaskResultStatus` that Django calls `name`."""
    return base.TaskResultStatus("SUCCEEDED" if name == "SUCCESSFUL" and _earlier_version(API) else name)


def _find_loaded(module: str, name: str) -> list[Any]:
    """Return the object `name` from `module` of each implementation that has been imported."""
    apis = [api for api in (_BUILT_IN, _PACKAGE) if f"{api}.{module}" in sys.modules and (api == API or not _earlier_version(api))]
    # Unlike a look in `sys.modules`, an import waits for another thread that is still running the module.
    return [getattr(import_module(f"{api}.{module}"), _PACKAGE_NAMES.get(name, name) if api == _PACKAGE else name) for api in apis]


def send_signal(name: str, backend: Any, result: Any, *, robust: bool = False) -> None:
    """Send the signal `name` of each loaded implementation. If `robust`, a receiver's exception is logged instead of raised."""
    for signal in _find_loaded("signals", name):
        (signal.send_robust if robust else signal.send)(type(backend), task_result=result)


def error_classes(name: str) -> tuple[Any, ...]:
    """Return the exception class that Django calls `name`, from each loaded implementation."""
    return tuple(_find_loaded("exceptions", name))


def build_error(name: str, message: Any, also: Any = None) -> Exception:
    """Return an exception that is an instance of all `error_classes(name)`, and of `also`."""
    bases: tuple[Any, ...] = error_classes(name) if also is None else (also, *error_classes(name))
    kind: type[Exception] = bases[0] if len(bases) == 1 else _combine(name, also, bases)
    return kind(message)


@functools.cache
def _combine(name: str, also: type[Exception] | None, bases: tuple[Any, ...]) -> type[Exception]:
    def reduce(error: Exception) -> tuple[Any, ...]:  # Pickle cannot find this class by its name.
        return build_error, (name, error.args[0], also), vars(error)

    return type(name, bases, {"__module__": __name__, "__reduce__": reduce})
