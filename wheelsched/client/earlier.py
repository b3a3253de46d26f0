"""Names from the first release, kept so that programs written against it still run. New code uses `client.jobs`, `client.queues` and so on.

The signatures here are frozen. That release passed schedules as dictionaries in the format of the HTTP API, so those methods do too.
"""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, TypedDict, TypeVar, Unpack

import msgspec
from msgspec import UNSET

from wheelsched.client.blocking_methods import Blocking, blocking, blocking_iterator
from wheelsched.client.calls import BatchFailed, Calls, at_version, decoded, given, item_error, paging
from wheelsched.client.encoding import decode_json, encode_object, format_instant, path_segment
from wheelsched.client.job_options import NewJob, RetryPolicy, encode_payload
from wheelsched.client.jobs import Jobs, Listed
from wheelsched.client.queues import DeadLetters, Queues
from wheelsched.client.schedule_warnings import log_warnings
from wheelsched.client.schedules import Schedules
from wheelsched.client.types import Attempt, Backfilled, Job, Page, Queue, Runs
from wheelsched.core.errors import WheelschedError
from wheelsched.core.limits import PAGE_MAX
from wheelsched.core.schemas.enums import PriorityName

S = TypeVar("S", bound=msgspec.Struct)
C = TypeVar("C", bound="EarlierAsyncClient")
Document = dict[str, Any]

_INSTANTS: Final = ("anchor_at", "start_at", "end_at", "after")


class EarlierClientOptions(TypedDict, total=False):
    """`connections_max` has no effect on a blocking client, which opens one connection for each thread that is making a request."""

    connections_max: int


def also_dataclass(cls: type[S]) -> type[S]:
    """Let `dataclasses.replace`, `asdict` and `fields` accept a struct that used to be a dataclass."""
    twin = dataclasses.make_dataclass(cls.__name__, cls.__struct_fields__, init=False, repr=False, eq=False)
    for name in ("__dataclass_fields__", "__dataclass_params__"):
        setattr(cls, name, getattr(twin, name))
    return cls


also_dataclass(NewJob)
also_dataclass(RetryPolicy)


class EarlierAsyncClient:
    """The flat methods of `AsyncClient`."""

    _calls: Calls
    jobs: Jobs
    queues: Queues
    dead_letters: DeadLetters
    schedules: Schedules

    async def create_many(
        self, jobs: Iterable[NewJob | Mapping[str, Any]], *, spread_s: float | None = None, return_errors: bool = False
    ) -> tuple[Job | WheelschedError, ...]:
        return await self.jobs.create_many(jobs, spread_s=spread_s, return_errors=return_errors)

    async def get(self, job_id: str) -> Job:
        return await self.jobs.get(job_id)

    async def update(
        self,
        job_id: str,
        *,
        run_at: datetime | str | None = None,
        delay_s: float | None = None,
        window_s: float | None = None,
        payload: Any = UNSET,
        priority: PriorityName | None = None,
        retry: RetryPolicy | Mapping[str, Any] | None = None,
        timeout_s: float | None = None,
        labels: Mapping[str, str] | None = None,
        if_version: int | None = None,
    ) -> Job:
        # Here None leaves a field unchanged, whereas `jobs.set` would reset it.
        changes = given(
            run_at=run_at, delay_s=delay_s, window_s=window_s, priority=priority, retry=retry, timeout_s=timeout_s, labels=labels
        )
        return await self.jobs.set(job_id, if_version=if_version, **changes, **_payload(payload))

    async def cancel(self, job_id: str) -> Job:
        return await self.jobs.cancel(job_id)

    async def run(self, job_id: str) -> Job:
        return await self.jobs.run(job_id)

    async def redrive(self, job_id: str) -> Job:
        return await self.jobs.redrive(job_id)

    async def discard(self, job_id: str) -> None:
        await self.jobs.discard(job_id)

    async def attempts(self, job_id: str) -> tuple[Attempt, ...]:
        return await self.jobs.attempts(job_id)

    async def list(self, *, limit: int | None = None, cursor: str | None = None, **listed: Unpack[Listed]) -> Page[Job]:
        return await self.jobs.list(limit=limit, cursor=cursor, **listed)

    def iterate(self, *, page_size: int = PAGE_MAX, **listed: Unpack[Listed]) -> AsyncIterator[Job]:
        return self.jobs.iterate(page_size=page_size, **listed)

    async def queue(self, queue: str) -> Queue:
        return await self.queues.get(queue)

    async def put_queue(
        self,
        queue: str,
        *,
        max_concurrency: int | None = None,
        rate_per_s: float | None = None,
        lease_s: float | None = None,
        retention_s: float | None = None,
        weights: Mapping[str, int] | None = None,
    ) -> Queue:
        return await self.queues.put(
            queue, max_concurrency=max_concurrency, rate_per_s=rate_per_s, lease_s=lease_s, retention_s=retention_s, weights=weights
        )

    async def pause(self, queue: str) -> Queue:
        return await self.queues.pause(queue)

    async def resume(self, queue: str) -> Queue:
        return await self.queues.resume(queue)

    async def redrive_all(
        self,
        queue: str,
        *,
        job_ids: Sequence[str] | None = None,
        error_contains: str | None = None,
        limit: int | None = None,
        spread_s: float | None = None,
    ) -> int:
        chosen = "all" if job_ids is None else job_ids
        return await self.dead_letters.redrive(queue, chosen, error_contains=error_contains, limit=limit, spread_s=spread_s)

    async def discard_all(
        self, queue: str, *, job_ids: Sequence[str] | None = None, error_contains: str | None = None, limit: int | None = None
    ) -> int:
        return await self.dead_letters.discard(queue, "all" if job_ids is None else job_ids, error_contains=error_contains, limit=limit)

    async def create_schedule(self, name: str, spec: Mapping[str, Any], *, idempotency_key: str | None = None) -> Document:
        body = _encode({**spec, "name": name})
        return _log_warnings(await self._document("POST", "/v1/schedules", body=body, **self._calls.once(idempotency_key)))

    async def put_schedule(self, name: str, spec: Mapping[str, Any], *, if_version: int | None = None) -> Document:
        return _log_warnings(await self._document("PUT", _path(name), body=_encode(spec), **at_version(if_version)))

    async def patch_schedule(self, name: str, changes: Mapping[str, Any], *, if_version: int | None = None) -> Document:
        return _log_warnings(await self._document("PATCH", _path(name), body=_encode(changes), **at_version(if_version)))

    async def put_schedules(
        self, specs: Iterable[Mapping[str, Any]], *, return_errors: bool = False
    ) -> tuple[Document | WheelschedError, ...]:
        results = await self._calls.send_many("/v1/schedules:batch", "schedules", [_encode(spec) for spec in specs], _Stored)
        if not return_errors and any(isinstance(result, WheelschedError) for result in results):
            raise BatchFailed(results, "schedules")
        return results

    async def get_schedule(self, name: str) -> Document:
        return await self._document("GET", _path(name))

    async def list_schedules(self, *, queue: str | None = None, limit: int | None = None, cursor: str | None = None) -> Page[Document]:
        page = await self._document("GET", "/v1/schedules", query=[*given(queue=queue).items(), *paging(limit, cursor)])
        return Page(items=tuple(page["schedules"]), next_cursor=page.get("next_cursor"))

    async def delete_schedule(self, name: str) -> None:
        await self.schedules.delete(name)

    async def pause_schedule(self, name: str) -> Document:
        return await self._document("POST", _path(name) + ":pause")

    async def resume_schedule(self, name: str) -> Document:
        return await self._document("POST", _path(name) + ":resume")

    async def preview_schedule(self, spec: Mapping[str, Any], *, after: datetime | str | None = None, count: int | None = None) -> Document:
        return await self._document("POST", "/v1/schedules:preview", body=_encode({**spec, **given(after=after, count=count)}))

    async def run_schedule(
        self,
        name: str,
        *,
        payload: Any = UNSET,
        run_at: datetime | str | None = None,
        delay_s: float | None = None,
        idempotency_key: str | None = None,
    ) -> Job:
        return await self.schedules.run(name, run_at=run_at, delay_s=delay_s, idempotency_key=idempotency_key, **_payload(payload))

    async def backfill_schedule(self, name: str, from_at: datetime | str, to_at: datetime | str) -> Backfilled:
        return await self.schedules.backfill(name, from_at, to_at)

    async def schedule_runs(self, name: str, *, limit: int | None = None, cursor: str | None = None) -> Runs:
        return await self.schedules.runs(name, limit=limit, cursor=cursor)

    async def _document(self, method: str, path: str, **options: Any) -> Document:
        return _decode((await self._calls.transport.call(method, path, **options)).body)


class EarlierClient(Blocking[C]):
    """The flat methods of `Client`."""

    create_many = blocking(EarlierAsyncClient.create_many)
    get = blocking(EarlierAsyncClient.get)
    update = blocking(EarlierAsyncClient.update)
    cancel = blocking(EarlierAsyncClient.cancel)
    run = blocking(EarlierAsyncClient.run)
    redrive = blocking(EarlierAsyncClient.redrive)
    discard = blocking(EarlierAsyncClient.discard)
    attempts = blocking(EarlierAsyncClient.attempts)
    list = blocking(EarlierAsyncClient.list)
    iterate = blocking_iterator(EarlierAsyncClient.iterate)
    queue = blocking(EarlierAsyncClient.queue)
    put_queue = blocking(EarlierAsyncClient.put_queue)
    pause = blocking(EarlierAsyncClient.pause)
    resume = blocking(EarlierAsyncClient.resume)
    redrive_all = blocking(EarlierAsyncClient.redrive_all)
    discard_all = blocking(EarlierAsyncClient.discard_all)
    create_schedule = blocking(EarlierAsyncClient.create_schedule)
    put_schedule = blocking(EarlierAsyncClient.put_schedule)
    patch_schedule = blocking(EarlierAsyncClient.patch_schedule)
    put_schedules = blocking(EarlierAsyncClient.put_schedules)
    get_schedule = blocking(EarlierAsyncClient.get_schedule)
    list_schedules = blocking(EarlierAsyncClient.list_schedules)
    delete_schedule = blocking(EarlierAsyncClient.delete_schedule)
    pause_schedule = blocking(EarlierAsyncClient.pause_schedule)
    resume_schedule = blocking(EarlierAsyncClient.resume_schedule)
    preview_schedule = blocking(EarlierAsyncClient.preview_schedule)
    run_schedule = blocking(EarlierAsyncClient.run_schedule)
    backfill_schedule = blocking(EarlierAsyncClient.backfill_schedule)
    schedule_runs = blocking(EarlierAsyncClient.schedule_runs)


class _Stored(msgspec.Struct):
    status: int
    schedule: msgspec.Raw = msgspec.Raw(b"")
    problem: Document | None = None

    def value(self) -> Document | WheelschedError:
        return _log_warnings(_decode(self.schedule)) if bytes(self.schedule) else item_error(self.status, self.problem)


def _log_warnings(stored: Document) -> Document:
    """Log the warnings of a schedule that was just stored, and return it."""
    log_warnings(stored.get("name", ""), stored.get("warnings", ()))
    return stored


def _path(name: str) -> str:
    return "/v1/schedules/" + path_segment(name)


def _payload(payload: Any) -> dict[str, Any]:
    return {} if payload is UNSET else {"payload": payload}


def _encode(spec: Mapping[str, Any]) -> bytes:
    """Encode a schedule whose timestamps may be datetimes and whose payload may be JSON that is already encoded."""
    members = {name: format_instant(value) if name in _INSTANTS and isinstance(value, datetime) else value for name, value in spec.items()}
    template = members.get("job_template")
    if isinstance(template, Mapping) and "payload" in template:
        members["job_template"] = msgspec.Raw(encode_object({**template, "payload": encode_payload(template["payload"])}))
    return encode_object(members)


def _decode(body: bytes | msgspec.Raw) -> Document:
    """Decode a JSON object without losing the digits of large numbers."""
    return {name: decode_json(value) for name, value in decoded(body, dict[str, msgspec.Raw]).items()}
