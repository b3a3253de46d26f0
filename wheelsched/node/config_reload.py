"""Handles SIGHUP: rereads the settings, time-zone data, tokens and certificates, and applies what can change at run time.

Closing a terminal also sends SIGHUP. The node keeps running then, so its output is redirected to keep the next write from failing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import structlog
from msgspec.structs import replace

from wheelsched.core.errors import Unavailable
from wheelsched.core.platforms import call_on_signal
from wheelsched.core.settings import Settings, SettingsError, changed_settings
from wheelsched.core.terminals import OutputTerminals
from wheelsched.node.systemd import SystemdNotifier
from wheelsched.runtime.logs import setup_logs

if TYPE_CHECKING:
    from wheelsched.node import Node

_RELOADABLE: Final = ("limits.", "logging.", "cluster.standby_lag_max_s", "cluster.replication_factor")

log = structlog.get_logger()


class ConfigReloadHandler:
    """Reloads a node's configuration on SIGHUP. `load` reads the settings the same way as at start-up."""

    def __init__(self, settings: Settings, load: Callable[[], Settings]) -> None:
        self._settings = settings  # the settings currently in effect
        self._load = load
        self._wanted = asyncio.Event()
        self._terminals = OutputTerminals()

    def listen(self) -> None:
        """Install the signal handler, so that SIGHUP no longer ends the process. A reload is deferred until `run` starts."""
        call_on_signal(asyncio.get_running_loop(), "SIGHUP", self._on_signal)

    def _on_signal(self) -> None:
        self._terminals.drop_closed()
        self._wanted.set()

    async def run(self, node: Node, systemd: SystemdNotifier, reload_executors: Callable[[], None]) -> None:
        """Reload after each SIGHUP, until cancelled. Only this node reloads; each cluster member needs its own signal."""
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            with systemd.reloading():
                node.files.reload_soon()
                reload_executors()
                await self._read_again(node)

    async def _read_again(self, node: Node) -> None:
        if (reloaded := await reload_settings(self._settings, self._load)) is not None:
            self._settings = reloaded
            node.use_standby_lag_max(reloaded.cluster.standby_lag_max_s)
            node.use_replication_factor(reloaded.cluster.replication_factor)
            node.use_limits(reloaded.limits)
        try:
            await node.zones.reload()
        except Unavailable as error:
            log.warning("zones_not_reloaded", error=error.detail)


async def reload_settings(current: Settings, load: Callable[[], Settings]) -> Settings | None:
    """Return `current` with the new values of the settings that can change at run time, or None if the new settings are invalid.

    This also applies the logging settings, and logs the outcome.
    """
    try:
        fresh = await asyncio.to_thread(load)
    except SettingsError as error:
        faults = [str(fault) for fault in error.faults]
        log.warning("settings_not_reloaded", faults=faults, remedy="fix them and send SIGHUP again; the old settings remain in use")
        return None
    changed = changed_settings(current, fresh)
    setup_logs(level=fresh.logging.level, format=fresh.logging.format)
    log.info(
        "settings_reloaded",
        changed=[name for name in changed if name.startswith(_RELOADABLE)],
        need_restart=[name for name in changed if not name.startswith(_RELOADABLE)],
    )
    cluster = replace(
        current.cluster, standby_lag_max_s=fresh.cluster.standby_lag_max_s, replication_factor=fresh.cluster.replication_factor
    )
    return replace(current, limits=fresh.limits, logging=fresh.logging, cluster=cluster)
