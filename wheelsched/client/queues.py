"""`client.queues` and `client.dead_letters`."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict, Unpack

import msgspec

from wheelsched.client import bulk
from wheelsched.client.calls import Calls, given, paging
from wheelsched.client.durations import Seconds
from wheelsched.client.encoding import encode_object, path_segment
from wheelsched.client.insight import DeadLetterSummary, History
from wheelsched.client.job_options import RetryPolicy, work_of
from wheelsched.client.jobs import job_page
from wheelsched.client.types import Job, Page, Queue
from wheelsched.core.errors import NotFound


class QueueOptions(TypedDict, total=False):
    # BEGIN GENERATED settings: `make generate` writes this from `QueuePut`.
    """A queue's settings. None uses the server's default.

    Attributes:
        max_concurrency: How many jobs may run at once, across all workers.
        max_concurrency_per_key: How many jobs with the same `job_key` may run at once, across all workers.
        rate_per_s: How many jobs may start per second, across all workers. The lowest rate is one a day.
        rate_per_key_per_s: How many jobs with the same `job_key` may start per second. Their starts are evenly spaced, and other keys are
            not delayed.
        rate_burst: How many jobs may start at once under `rate_per_s`, which it requires. With 1, starts are evenly spaced. The default is
            one second's worth.
        lease_s: The length of a lease if the claim does not specify one. The default is 45.
        retention_s: How long finished jobs are kept. The default is 30 days.
        weights: The share of claims for each of the priorities `critical`, `default` and `bulk`. The default is 70, 25 and 5.
        late_after_s: How long a job may be overdue before the queue reports `late`, `no-worker` or `key-blocked`. The default is 60.
        private: Show payloads, results, progress and errors only to tokens with the `operate` scope.
        retry: The retry policy of the jobs that have none, neither their own nor their function's. The default is none.
        retry_on: Additional 4xx statuses after which the queue's callbacks are retried, including those that are already waiting. The
            default is none.
        count_every_response: Make every response to a callback use an attempt, even a 502 or 503 to a circuit breaker's probe.
        connect_when_due: Connect to a callback's host only when the job is due, and never ahead of a crowded second.
        fair_keys: Let the job keys that have due jobs take turns, so that one key's backlog does not delay the others.
        ordered_keys: Run one job of each job key at a time, and let no other overtake it while it waits for a retry.
        callback_rewrites: Rules that send the queue's callbacks to other URLs, including those that are already waiting. Each has `from`,
            `to` and optionally `secret_headers`. The default is none.
    """

    max_concurrency: int | None
    max_concurrency_per_key: int | None
    rate_per_s: float | None
    rate_per_key_per_s: float | None
    rate_burst: int | None
    lease_s: Seconds | None
    retention_s: Seconds | None
    weights: Mapping[str, int] | None
    late_after_s: Seconds | None
    private: bool | None
    retry: RetryPolicy | Mapping[str, Any] | None
    retry_on: Sequence[int] | None
    count_every_response: bool | None
    connect_when_due: bool | None
    fair_keys: bool | None
    ordered_keys: bool | None
    callback_rewrites: Sequence[Mapping[str, Any]] | None
    # END GENERATED


class Choice(TypedDict, total=False):
    """Options for redriving or discarding dead letters.

    Attributes:
        error_contains: With `"all"`, select only jobs whose whole last error, including its traceback, contains this
            case-sensitive text. To match the line that lists show, pass `error` to `jobs.change_many`.
        limit: With `"all"`, select at most this many jobs.
        start_cursor: With `"all"`, select only jobs that a dry run of `jobs.change_many` covered. It must have had the same verb, and
            `queue` as its only filter.
        idempotency_key: Repeating an interrupted request with the same key continues it instead of selecting jobs again.
            A redrive of over 1,000 ids that have to be sorted for `ordered_keys` takes those that are DEAD at the time.
    """

    error_contains: str
    limit: int
    start_cursor: str | None
    idempotency_key: str | None


class _QueuePage(msgspec.Struct):
    queues: tuple[Queue, ...]
    next_cursor: str | None = None


def _path(queue: str) -> str:
    return "/v1/queues/" + path_segment(queue)


class Queues:
    """Inspect, configure, pause, resume and delete queues. Available as `client.queues`."""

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
        """Return one page of queues.

        Args:
            prefix: Only queues whose names start with this.
            order: `name`, or `trouble` to list the queues with the worst problems first.
            limit: The maximum number of items on the page.
            cursor: The `next_cursor` of the previous page.
        """
        query = [*given(prefix=prefix or None, order=order).items()]
        page = await self._calls.ask("GET", "/v1/queues", _QueuePage, query=query + paging(limit, cursor))
        return Page(items=page.queues, next_cursor=page.next_cursor)

    async def get(self, queue: str) -> Queue:
        """Return the depth, lateness and settings of `queue`. Raises `NotFound` if it has never had a job, a claim or a setting."""
        return await self._calls.ask("GET", _path(queue), Queue)

    async def put(self, queue: str, **settings: Unpack[QueueOptions]) -> Queue:
        """Replace all settings of `queue`. Settings that you omit return to their defaults."""
        body = given(**settings) | work_of({"retry": settings.get("retry")})
        return await self._calls.ask("PUT", _path(queue), Queue, body=encode_object(body))

    async def set(self, queue: str, **changes: Unpack[QueueOptions]) -> Queue:
        """Change some settings of `queue`. Those that you omit are kept, also within `retry` and `weights`, and None restores a default."""
        return await self._calls.ask("PATCH", _path(queue), Queue, body=encode_object(changes | work_of({"retry": changes.get("retry")})))

    async def pause(self, queue: str, *, note: str | None = None, for_s: Seconds | None = None) -> Queue:
        """Stop handing out jobs from `queue`. Jobs still become due. If it is already paused, the pause that lasts longer stays.

        Args:
            queue: The queue's name.
            note: The reason, for other operators.
            for_s: Resume the queue after this long. By default it stays paused until `resume` is called.
        """
        body = given(note=note or None, for_s=for_s)
        return await self._calls.ask("POST", _path(queue) + ":pause", Queue, body=encode_object(body) if body else None)

    async def resume(self, queue: str) -> Queue:
        """Start handing out jobs from `queue` again."""
        return await self._calls.ask("POST", _path(queue) + ":resume", Queue)

    async def history(self, queue: str) -> History:
        """Return the depth and the attempts of `queue` over the last hour. Raises `NotFound`."""
        return await self._calls.ask("GET", _path(queue) + "/history", History)

    async def delete(self, queue: str) -> None:
        """Delete `queue` and its settings. Raises `NotFound`, or `QueueInUse` if it has jobs, a schedule or waiting workers."""
        await self._calls.transport.call("DELETE", _path(queue), echo=NotFound)


class DeadLetters:
    """Inspect, redrive and discard DEAD jobs. Available as `client.dead_letters`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def list(self, queue: str, *, limit: int | None = None, cursor: str | None = None) -> Page[Job]:
        """Return one page of DEAD jobs with their last errors.

        Args:
            queue: The queue's name.
            limit: The maximum number of items on the page.
            cursor: The `next_cursor` of the previous page.
        """
        return await job_page(self._calls, _path(queue) + "/dead-letters", paging(limit, cursor))

    async def errors(self, queue: str | None = None) -> DeadLetterSummary:
        """Group the newest 20,000 DEAD jobs by error, in one `queue` or in all queues. The data is up to 10 seconds old.

        To act on a group, pass its `error_group` to `jobs.change_many`.
        """
        return await self._calls.ask("GET", "/v1/dead-letters", DeadLetterSummary, query=[*given(queue=queue).items()])

    async def redrive(
        self, queue: str, job_ids: Sequence[str] | Literal["all"], *, spread_s: Seconds | None = None, **choice: Unpack[Choice]
    ) -> int:
        """Run DEAD jobs again, and return how many were restarted.

        Args:
            queue: The queue's name.
            job_ids: A list of job ids, or `"all"`.
            spread_s: Spreads the jobs' start times over this many seconds.
        """
        return await self._change(queue, "redrive", "redriven", job_ids, given(spread_s=spread_s), choice)

    async def discard(self, queue: str, job_ids: Sequence[str] | Literal["all"], **choice: Unpack[Choice]) -> int:
        """Permanently delete DEAD jobs, and return how many were deleted.

        Args:
            queue: The queue's name.
            job_ids: A list of job ids, or `"all"`.
        """
        return await self._change(queue, "discard", "discarded", job_ids, {}, choice)

    async def _change(self, queue: str, verb: str, done: str, job_ids: Sequence[str], more: Mapping[str, Any], choice: Choice) -> int:
        bulk.check_names(f"dead_letters.{verb}", choice, Choice.__annotations__)
        conditions = {name: value for name, value in choice.items() if name not in ("idempotency_key", "start_cursor")}
        bulk.check_values(f"dead_letters.{verb}", {"queue": queue, "job_ids": job_ids, **conditions})
        more = {**more, **conditions, **given(cursor=choice.get("start_cursor"))}
        # Without a key a repetition would take those that died meanwhile, and a limit would count anew.
        key = self._calls.key(choice.get("idempotency_key"))
        parts: list[dict[str, Any]] = [{"all": True}]
        if job_ids != "all":
            named = [job_ids] if isinstance(job_ids, str) else [*job_ids]
            if len(bulk.batches([*{*named}])) > 1 and (ordered := await bulk.in_key_order(self._calls, verb, named)) != named:
                # A repeated call sorts the remaining jobs into other requests, which the first call's keys would not fit.
                named, key = ordered, key and hashlib.sha256(repr((key, ordered)).encode()).hexdigest()
            parts = [{"job_ids": some} for some in bulk.batches(named)]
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
