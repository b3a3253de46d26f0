"""A framework's codec, for the apps that have none of their own. An app may be created before or after the framework has started."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Protocol
from weakref import WeakSet

from wheelsched.client import Codec
from wheelsched.worker.running.settings import WorkerSettings


class _App(Protocol):
    _settings: WorkerSettings

    def _use_codec(self, codec: Codec) -> None: ...


_apps: Final[WeakSet[_App]] = WeakSet()
_codec_by_url: Final[dict[str, Codec]] = {}


def set_for(urls: Iterable[str], codec: Codec) -> None:
    """Make `codec` the default for these nodes. An app for other nodes may enqueue for workers that could not decode its jobs."""
    _codec_by_url.update({url.rstrip("/"): codec for url in urls})
    for app in list(_apps):
        offer_to(app)


def offer_to(app: _App) -> None:
    """Give `app` the default codec for its nodes, now or once there is one."""
    _apps.add(app)
    for url in app._settings.base_urls:
        if app._settings.codec is None and (codec := _codec_by_url.get(url.rstrip("/"))) is not None:
            app._use_codec(codec)
