"""Keeps `client.queues()`, `client.dead_letters(queue)` and `client.events(job_id)` working. They were methods in the first release."""

from __future__ import annotations

from typing import Protocol

from wheelsched.client.calls import Calls
from wheelsched.client.jobs import Jobs
from wheelsched.client.types import Event, Job, Page, Queue


class _ListsQueues(Protocol):
    async def list(self, *, limit: int | None, cursor: str | None) -> Page[Queue]: ...


class _ListsDeadLetters(Protocol):
    async def list(self, queue: str, *, limit: int | None, cursor: str | None) -> Page[Job]: ...


class CallableQueues:
    async def __call__(self: _ListsQueues, *, limit: int | None = None, cursor: str | None = None) -> Page[Queue]:
        return await self.list(limit=limit, cursor=cursor)


class CallableDeadLetters:
    async def __call__(self: _ListsDeadLetters, queue: str, *, limit: int | None = None, cursor: str | None = None) -> Page[Job]:
        return await self.list(queue, limit=limit, cursor=cursor)


class CallableEvents:
    _calls: Calls

    async def __call__(self, job_id: str) -> tuple[Event, ...]:
        return await Jobs(self._calls).events(job_id)
