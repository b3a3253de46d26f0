"""`client.queues` and `client.dead_letters`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict, Unpack

import msgspec

from wheelsched.client.calls import Calls, given, paging
from wheelsched.client.earlier import CallableDeadLetters, CallableQueues
from wheelsched.client.encoding import encode_object, path_segment
from wheelsched.client.insight import DeadLetterSummary
from wheelsched.client.jobs import job_page
from wheelsched.client.types import Job, Page, Queue
from wheelsched.core.errors import NotFound
from wheelsched.core.limits import BATCH_ITEMS_MAX


class QueueOptions(TypedDict, total=False):
    """A queue's settings; None: the default."""

    max_concurrency: int | None
    rate_per_s: float | None
    lease_s: float | None
    retention_s: float | None
    weights: Mapping[str, int] | None
    late_after_s: float | None
    private: bool | None


class Choice(TypedDict, total=False):
    """Which dead letters."""

    error_contains: str | None
    limit: int | None
    idempotency_key: str | None


class _QueuePage(msgspec.Struct):
    queues: tuple[Queue, ...]
    next_cursor: str | None = None


class _Settings(msgspec.Struct):
    settings: dict[str, Any] = {}


def _path(queue: str) -> str:
    return "/v1/queues/" + path_segment(queue)


class Queues(CallableQueues):
    """`client.queues`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def list(
        self,
        *,
        prefix: str | None = None,
        order: Literal["name", "trouble"] | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> Page[Queue]:
        """One page of queues, by name or the worst first, of those whose names begin with `prefix` where one is given."""
        query = [*given(prefix=prefix or None, order=order).items()]
        page = await self._calls.ask("GET", "/v1/queues", _QueuePage, query=query + paging(limit, cursor))
        return Page(items=page.queues, next_cursor=page.next_cursor)

    async def get(self, queue: str) -> Queue:
        """The queue's depth, lateness and settings. Raises `NotFound`: a queue exists from its first job, claim or setting."""
        return await self._calls.ask("GET", _path(queue), Queue)

    async def put(self, queue: str, **settings: Unpack[QueueOptions]) -> Queue:
        """Replace the queue's settings; what is left out returns to its default."""
        return await self._calls.ask("PUT", _path(queue), Queue, body=encode_object(given(**settings)))

    async def set(self, queue: str, **changes: Unpack[QueueOptions]) -> Queue:
        """Change these settings; what is not named stays, None returns a setting to its default.

        Two who do so at once may undo each other: the API replaces settings whole.
        """
        try:
            current = (await self._calls.ask("GET", _path(queue), _Settings)).settings
        except NotFound:
            current = {}
        return await self.put(queue, **{**current, **changes})

    async def pause(self, queue: str, *, note: str | None = None) -> Queue:
        """Stop claims; jobs still become due. `note` says why, to whoever finds it paused."""
        return await self._calls.ask("POST", _path(queue) + ":pause", Queue, body=encode_object({"note": note}) if note else None)

    async def resume(self, queue: str) -> Queue:
        """Let claims go on."""
        return await self._calls.ask("POST", _path(queue) + ":resume", Queue)


class DeadLetters(CallableDeadLetters):
    """`client.dead_letters`: DEAD jobs of a queue.

    Which ones is said by `job_ids`, or "all", which `error_contains` and `limit` narrow. With the same `idempotency_key` the same choice is
    made once: who was cut short goes on with the others.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def list(self, queue: str, *, limit: int | None = None, cursor: str | None = None) -> Page[Job]:
        """One page of them with their last error."""
        return await job_page(self._calls, _path(queue) + "/dead-letters", paging(limit, cursor))

    async def errors(self, queue: str | None = None) -> DeadLetterSummary:
        """The newest 20,000, of one queue or all, grouped by error; up to 10 s old. `jobs.change_many` takes a group."""
        return await self._calls.ask("GET", "/v1/dead-letters", DeadLetterSummary, query=[*given(queue=queue).items()])

    async def redrive(
        self, queue: str, job_ids: Sequence[str] | Literal["all"], *, spread_s: float | None = None, **choice: Unpack[Choice]
    ) -> int:
        """Make them run again, and say how many do; `spread_s` spreads their start."""
        return await self._change(queue, "redrive", "redriven", job_ids, given(spread_s=spread_s), choice)

    async def discard(self, queue: str, job_ids: Sequence[str] | Literal["all"], **choice: Unpack[Choice]) -> int:
        """Remove them for good, and say how many."""
        return await self._change(queue, "discard", "discarded", job_ids, {}, choice)

    async def _change(self, queue: str, verb: str, done: str, job_ids: Sequence[str], more: Mapping[str, Any], choice: Choice) -> int:
        more = {**more, **given(error_contains=choice.get("error_contains"), limit=choice.get("limit"))}
        # Without a key a repetition would take those that died meanwhile, and a limit would count anew.
        key = self._calls.key(choice.get("idempotency_key"))
        parts: list[dict[str, Any]] = [{"all": True}]
        if job_ids != "all":
            named = [job_ids] if isinstance(job_ids, str) else [*job_ids]
            parts = [{"job_ids": named[at : at + BATCH_ITEMS_MAX]} for at in range(0, len(named), BATCH_ITEMS_MAX)]
        count = 0
        for number, part in enumerate(parts):
            answer = await self._calls.ask(
                "POST",
                f"{_path(queue)}/dead-letters:{verb}",
                dict[str, int],
                body=encode_object({**part, **more}),
                timeout_s=self._calls.long_s,
                **self._calls.once(f"{key}-{number}" if key and number else key),
            )
            count += answer[done]
        return count
