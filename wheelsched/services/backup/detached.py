"""Runs the backups that clients request, so that they outlast their requests, and finds their results on any node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.errors import Unavailable
from wheelsched.core.instants import parse_instant
from wheelsched.core.schemas.cluster import BackupInfo
from wheelsched.services.backup.backup_requests import BackupService

FIND_BACKUPS: Final[Rpc[list[BackupInfo]]] = Rpc("find_backups", tuple[str], list[BackupInfo], is_safe=True)
IS_BACKING_UP: Final[Rpc[bool]] = Rpc("is_backing_up", tuple[()], bool, is_safe=True)


class DetachedBackups:
    """Gives each backup a task of its own, because it can take longer than a proxy waits for a response."""

    def __init__(self, backups: BackupService, leaders: LeaderRouter) -> None:
        self._backups = backups
        self._leaders = leaders
        self._tasks: asyncio.TaskGroup | None = None
        leaders.serve(FIND_BACKUPS, lambda path: [record.info() for record in backups.recent() if record.path == path])
        leaders.serve(IS_BACKING_UP, lambda: any(record.state == "running" for record in backups.recent()))

    async def run(self) -> None:
        async with asyncio.TaskGroup() as self._tasks:
            try:
                await asyncio.Event().wait()
            finally:
                self._tasks = None

    async def take(self, path: str, on_done: Callable[[str], Awaitable[None]]) -> BackupInfo:
        """Take a backup like `BackupService.take`, and pass its id to `on_done`. Cancelling this call stops neither."""
        if self._tasks is None:
            raise Unavailable("the node is starting or shutting down; try another node, or retry shortly", retry_after_s=1)
        result = await asyncio.shield(self._tasks.create_task(self._take(path, on_done), name="requested backup"))
        if isinstance(result, Exception):
            raise result
        return result

    async def _take(self, path: str, on_done: Callable[[str], Awaitable[None]]) -> BackupInfo | Exception:
        try:
            record = await self._backups.take(path)
            await on_done(record.id)
        except Exception as error:  # raising it here would stop the node
            return error
        return record.info()

    async def is_any_running(self) -> bool:
        """Return whether a node that responds is writing a backup."""
        return any((await self._leaders.ask_everyone(IS_BACKING_UP)).values())

    async def find(self, path: str) -> list[BackupInfo]:
        """Return the recent backups to `path` of all nodes that respond, newest first."""
        by_node = await self._leaders.ask_everyone(FIND_BACKUPS, path)
        return sorted((info for found in by_node.values() for info in found), key=lambda info: -parse_instant(info.began_at))
