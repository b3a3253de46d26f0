"""A framework's codec and time zone, for the apps that name none. An app may be created before or after the framework has started."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Protocol
from weakref import WeakSet

from wheelsched.client import Codec


@dataclass(frozen=True, slots=True, kw_only=True)
class FrameworkDefaults:
    """What a framework's settings say about every app of the process.

    Attributes:
        time_zone: The project's time zone, if it has one.
        codec: The project's codec, if it has one.
        urls: The nodes that the codec is meant for. The workers of other nodes may be unable to decode its jobs.
        covers_default_url: Whether the codec also applies to an app that was given no URL.
    """

    time_zone: str | None = None
    codec: Codec | None = None
    urls: frozenset[str] = frozenset()
    covers_default_url: bool = False

    def covers(self, urls: Iterable[str], *, is_default_url: bool) -> bool:
        """Return whether the codec is meant for an app with these nodes."""
        return (is_default_url and self.covers_default_url) or not self.urls.isdisjoint(url.rstrip("/") for url in urls)


class _App(Protocol):
    def _use_defaults(self, defaults: FrameworkDefaults) -> None: ...


_apps: Final[WeakSet[_App]] = WeakSet()
_defaults = FrameworkDefaults()


def install(defaults: FrameworkDefaults) -> None:
    """Give `defaults` to every existing and future app. Raise ValueError if one of them must name its own codec."""
    global _defaults
    _defaults = defaults
    for app in list(_apps):
        app._use_defaults(defaults)


def apply_to(app: _App) -> None:
    """Give a new app the defaults, now and whenever a framework installs them."""
    app._use_defaults(_defaults)
    _apps.add(app)
