"""`client.tasks`: see how often each task succeeds and fails, and how long it takes."""

from __future__ import annotations

from datetime import datetime

import msgspec

from wheelsched.client.calls import Calls, paging
from wheelsched.client.types import Page


class TaskDuration(msgspec.Struct, frozen=True, kw_only=True):
    """How long a task's attempts took, from claim to outcome. The median and the 95th percentile are estimates within 10%."""

    mean_s: float
    p50_s: float
    p95_s: float
    max_s: float


class TaskSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The last hour of one task in one queue.

    Attributes:
        task: The value of the jobs' `task` label. It is None for the sum of the queue's tasks that exceed the limit on tracked tasks.
        running: How many of its jobs are running now.
        succeeded: How many attempts succeeded.
        failed: How many attempts failed, timed out or lost their lease.
        dead: How many of those failures made their job DEAD.
        retried: How many of the successes were tries of a Celery task that Celery then retried.
        duration: None if no attempt has ended.
        last_ended_at: When the latest attempt ended.
    """

    queue: str
    task: str | None
    running: int
    succeeded: int
    failed: int
    dead: int
    duration: TaskDuration | None
    last_ended_at: datetime | None
    retried: int = 0


class _TaskPage(msgspec.Struct):
    tasks: tuple[TaskSummary, ...]
    next_cursor: str | None = None


class Tasks:
    """Get statistics for each task, which is the value of a job's `task` label. Available as `client.tasks`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def list(self, *, queue: str | None = None, limit: int | None = None, cursor: str | None = None) -> Page[TaskSummary]:
        """Return one page of the tasks that are running or ran in the last hour, ordered by queue and name.

        Args:
            queue: Only the tasks of this queue.
            limit: The maximum number of items on the page.
            cursor: The `next_cursor` of the previous page.
        """
        query = [*paging(limit, cursor), *([] if queue is None else [("queue", queue)])]
        page = await self._calls.ask("GET", "/v1/tasks", _TaskPage, query=query)
        return Page(items=page.tasks, next_cursor=page.next_cursor)
