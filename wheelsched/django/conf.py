"""The Django setting `WHEELSCHED`, and the `App` and `Client` that it describes."""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Mapping
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from wheelsched.client import Client
from wheelsched.client.access import AccessOptions
from wheelsched.client.transport import urls_of
from wheelsched.core.data_dirs import DATA_DIR_VARIABLE
from wheelsched.core.masking import hides_frames
from wheelsched.core.urls import URL_VARIABLE
from wheelsched.worker import App, framework_defaults

_ACCESS: Final = frozenset(name.upper() for name in AccessOptions.__annotations__)
_APP_OPTIONS: Final = _ACCESS | {
    name.upper() for name, given in inspect.signature(App).parameters.items() if given.kind is given.KEYWORD_ONLY
}
_KEYS: Final = _APP_OPTIONS | {"URL", "APP", "OUTBOX_DATABASES"}


@hides_frames
def read_settings() -> Mapping[str, Any]:
    """Return `settings.WHEELSCHED`. Raise `ImproperlyConfigured` if it has an unknown key or names an unknown database."""
    given = getattr(settings, "WHEELSCHED", {})
    if not isinstance(given, Mapping):
        raise ImproperlyConfigured(f"WHEELSCHED must be a dictionary, not a {type(given).__name__}")
    if unknown := [key for key in given if key not in _KEYS]:
        raise ImproperlyConfigured(f"WHEELSCHED has the unknown key {unknown[0]!r}; expected one of {', '.join(sorted(_KEYS))}")
    aliases = given.get("OUTBOX_DATABASES", [])
    if not isinstance(aliases, list | tuple) or any(alias not in settings.DATABASES for alias in aliases):
        raise ImproperlyConfigured(f"WHEELSCHED['OUTBOX_DATABASES'] is {aliases!r}; it must be a list of aliases from DATABASES")
    return given


def install_defaults() -> None:
    """Give the project's codec and time zone to every `App` that has none. Raise `ImproperlyConfigured` if one must name its codec."""
    given = read_settings()
    urls = frozenset(url.rstrip("/") for url in _urls(given))
    # If the variable differs from the setting, it may name another cluster, whose workers lack this codec.
    has_variable = os.environ.get(URL_VARIABLE) or os.environ.get(DATA_DIR_VARIABLE)
    is_one_cluster = not has_variable or not urls.isdisjoint(url.rstrip("/") for url in _urls({}))
    zone = given.get("TIME_ZONE") or settings.TIME_ZONE
    defaults = framework_defaults.FrameworkDefaults(
        time_zone=None if zone == "UTC" else zone, codec=given.get("CODEC"), urls=urls, covers_default_url=is_one_cluster
    )
    try:
        framework_defaults.install(defaults)
    except ValueError as error:
        raise ImproperlyConfigured(str(error)) from None


@hides_frames
def _urls(given: Mapping[str, Any]) -> list[str]:
    try:
        return urls_of(given.get("URL"), given.get("DATA_DIR"))
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"WHEELSCHED is invalid: {error}") from None


def get_outbox_databases() -> list[str]:
    """Return the aliases of the databases whose outbox the worker relays. A project without a database has none."""
    if (listed := read_settings().get("OUTBOX_DATABASES")) is not None:
        return list(listed)
    return [] if connections.settings[DEFAULT_DB_ALIAS]["ENGINE"] == "django.db.backends.dummy" else [DEFAULT_DB_ALIAS]


@functools.cache
def get_app() -> App:
    """Return the project's shared `App`."""
    try:
        return App(read_settings().get("URL"), **_options(_APP_OPTIONS))
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"WHEELSCHED is invalid: {error}") from error


@functools.cache
def get_client() -> Client:
    """Return a blocking client for the configured nodes, which all threads share."""
    return Client(read_settings().get("URL"), **_options(_ACCESS | {"CODEC", "DATA_DIR", "ENQUEUE_TIMEOUT_S"}))


def _options(keys: frozenset[str]) -> dict[str, Any]:
    return {key.lower(): value for key, value in read_settings().items() if key in keys}
