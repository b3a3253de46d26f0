"""`client.workers`: see which workers are connected."""

from __future__ import annotations

from datetime import datetime

import msgspec

from wheelsched.client.calls import Calls, paging
from wheelsched.client.types import Page


class WorkerStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A worker that was seen in the last 10 minutes or holds a lease.

    Attributes:
        worker: The name that it gives in its claims.
        queues: The queues that it has claimed from.
        running: How many jobs are leased to it.
        last_seen_at: The time of its last claim or heartbeat.
        slots: The most jobs that it runs at once, or None if its recent claims did not say.
        is_stopped: Whether it has reported that it stopped, and has not claimed since.
        is_polling: Whether it is waiting for jobs, or has just claimed. None if the node is too old to say.
    """

    worker: str
    queues: tuple[str, ...]
    running: int
    last_seen_at: datetime
    slots: int | None = None
    is_stopped: bool = False
    is_polling: bool | None = None


class _WorkerPage(msgspec.Struct):
    workers: tuple[WorkerStatus, ...]
    next_cursor: str | None = None


class Workers:
    """List the workers of all nodes. Available as `client.workers`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def list(self, *, limit: int | None = None, cursor: str | None = None) -> Page[WorkerStatus]:
        """Return one page of the named workers that were seen in the last 10 minutes or hold a lease, ordered by name.

        Args:
            limit: The maximum number of items on the page.
            cursor: The `next_cursor` of the previous page.
        """
        page = await self._calls.ask("GET", "/v1/workers", _WorkerPage, query=paging(limit, cursor))
        return Page(items=page.workers, next_cursor=page.next_cursor)
