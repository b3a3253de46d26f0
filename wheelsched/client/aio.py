"""`AsyncClient`: the API by its nouns, and the calls of a worker."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from datetime import datetime
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack

import msgspec
from msgspec import UNSET

from wheelsched.client import blobs
from wheelsched.client.access import Access, AccessOptions
from wheelsched.client.callbacks import SigningSecrets, Targets
from wheelsched.client.calls import Calls, Valued, batch_values, chunks, decoded, given, item_error
from wheelsched.client.earlier import EarlierAsyncClient, also_dataclass
from wheelsched.client.encoding import encode_json, encode_object, format_instant, path_segment
from wheelsched.client.events import FOLLOW_WAIT_S, Events, FeedEvent, Sinks
from wheelsched.client.insight import Overview
from wheelsched.client.jobs import Jobs
from wheelsched.client.queues import DeadLetters, Queues
from wheelsched.client.schedules import Schedules
from wheelsched.client.tenancy import Audit, Tenants, Tokens
from wheelsched.client.transport import Backoff, Repeat, Transport, urls_of
from wheelsched.client.types import ClaimedJob, Completed, Forecast, Lease, ZonesReloaded
from wheelsched.contract.names import EventTypeName, OutcomeName
from wheelsched.core.errors import OutcomeUnknown, StaleLease, Unavailable, WheelschedError
from wheelsched.core.limits import CLAIM_JOBS_MAX

R = TypeVar("R")


@also_dataclass
class Heartbeat(msgspec.Struct, frozen=True):
    """One lease of `heartbeat_many`. `progress` left out: what was reported last stays."""

    token: str
    lease_s: float | None = None
    progress: Any = UNSET

    def body(self) -> dict[str, Any]:
        progress = {} if self.progress is UNSET else {"progress": msgspec.Raw(encode_json(self.progress))}
        return given(token=self.token, lease_s=self.lease_s) | progress


@also_dataclass
class Completion(msgspec.Struct, frozen=True):
    """One end of `complete_many`. `error` is text or an object, `result` any JSON value; None: none."""

    token: str
    outcome: OutcomeName
    error: str | Mapping[str, Any] | None = None
    result: Any = None
    retry_after_s: float | None = None

    def body(self) -> dict[str, Any]:
        said = {name: msgspec.Raw(encode_json(value)) for name, value in given(error=self.error, result=self.result).items()}
        return given(token=self.token, outcome=self.outcome, retry_after_s=self.retry_after_s) | said


class _Claimed(msgspec.Struct):
    jobs: tuple[ClaimedJob, ...]


class _Now(msgspec.Struct):
    now: datetime


class _Beaten(msgspec.Struct):
    status: int
    lease_expires_at: datetime | None = None
    cancel_requested: bool = False
    problem: dict[str, Any] | None = None

    def value(self) -> Lease | WheelschedError:
        if self.lease_expires_at is None:
            return item_error(self.status, self.problem)
        return Lease(lease_expires_at=self.lease_expires_at, cancel_requested=self.cancel_requested)


class _Ended(msgspec.Struct):
    status: int
    job_id: str | None = None
    job_status: str | None = None
    next_attempt_at: datetime | None = None
    problem: dict[str, Any] | None = None

    def value(self) -> Completed | WheelschedError:
        if self.job_id is None or self.job_status is None:
            return item_error(self.status, self.problem)
        return Completed(job_id=self.job_id, status=self.job_status, next_attempt_at=self.next_attempt_at)


def _attempt_path(token: str) -> str:
    return "/v1/attempts/" + path_segment(token)


class AsyncClient(EarlierAsyncClient):
    """The API of a wheelsched cluster, from an event loop. `async with AsyncClient() as client:` closes it at the end.

    `client.jobs`, `client.queues`, `client.schedules`, `client.dead_letters`, `client.targets`, `client.signing_secrets`, `client.tokens`
    and `client.tenants` have the calls of each. What a worker calls stands here: `claim`, `heartbeat`, `complete`, `release`; so does what
    is about the node.

    `base_url` is a node's address, or several: a call that cannot reach one goes to the next. Without it the environment's
    `WHEELSCHED_URL` counts (several with commas between), else `http://127.0.0.1:8080`. `timeout_s` bounds one try, a claim's wait apart.
    `retries` further tries follow with `backoff`, and every one honours Retry-After up to 30 s. With `auto_idempotency` a job created
    without a key gets one (uuid4), which makes its repetition safe and keeps the job 24 h at least; without it such a create is repeated
    only when nothing was accepted.

    `token` or `token_file`, `tenant`, `ca_file` and `cert_file` say by what it gets in (see `AccessOptions`); what is left out is as the
    environment has it. `transport` takes the place of all of these but `auto_idempotency`.

    Every method raises a subclass of `WheelschedError`, and ValueError or TypeError for arguments that must not be sent. A client belongs
    to the event loop of its first call: RuntimeError in another.
    """

    cursor: str | None = None  # see `follow`

    def __init__(
        self,
        base_url: str | Sequence[str] | None = None,
        *,
        timeout_s: float = 30.0,
        retries: int = 4,
        backoff: Backoff | None = None,
        auto_idempotency: bool = True,
        connections_max: int = 100,
        transport: Transport | None = None,
        **access: Unpack[AccessOptions],
    ) -> None:
        if transport is None:
            # Not before it is needed: a blocking client does without, and aiohttp takes longer to import than a call.
            from wheelsched.client.pooled import PooledTransport

            transport = PooledTransport(
                urls_of(base_url),
                timeout_s=timeout_s,
                retries=retries,
                backoff=backoff or Backoff(),
                access=Access(**access),
                connections_max=connections_max,
            )
        self._transport = transport
        self._calls = Calls(transport, auto_idempotency=auto_idempotency)
        self.jobs = Jobs(self._calls)
        self.create, self.clear, self.task_result = self.jobs.create, self.jobs.clear, self.jobs.task_result
        self.events = Events(self._calls)
        self.sinks = Sinks(self._calls)
        self.queues = Queues(self._calls)
        self.schedules = Schedules(self._calls)
        self.dead_letters = DeadLetters(self._calls)
        self.targets = Targets(self._calls)
        self.signing_secrets = SigningSecrets(self._calls)
        self.tokens = Tokens(self._calls)
        self.tenants = Tenants(self._calls)
        self.audit = Audit(self._calls)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections. The client cannot be used again."""
        await self._transport.close()

    async def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        query: Mapping[str, str | int | None] | None = None,
        headers: Mapping[str, str] | None = None,
        timeout_s: float | None = None,
        repeat: Repeat | None = None,
    ) -> bytes:
        """Any call of the API by its path, `/v1/cluster` for one: the answer as it came. `body` is JSON, or bytes that are already.

        Unless `repeat` says otherwise, a POST without an `Idempotency-Key` is repeated only when nothing was accepted.
        """
        if repeat is None:
            repeat = Repeat.REFUSED if method == "POST" and "Idempotency-Key" not in (headers or {}) else Repeat.ALWAYS
        answer = await self._transport.call(
            method,
            path,
            query=[(name, str(value)) for name, value in (query or {}).items() if value is not None],
            body=None if body is None else body if isinstance(body, bytes) else encode_json(body),
            headers=headers,
            timeout_s=timeout_s,
            repeat=repeat,
        )
        return answer.body

    async def put_blob(self, data: bytes) -> str:
        """Store 1 byte to 64 MiB of any kind; the `payload_ref` by which jobs and schedules may name it within 24 hours."""
        return await blobs.upload(self._calls, data)

    async def get_blob(self, payload_ref: str) -> bytes:
        """The bytes of a blob. Raises `NotFound`."""
        return await self.request("GET", "/v1/blobs/" + path_segment(payload_ref), timeout_s=self._calls.long_s)

    # What a worker calls

    async def claim(
        self,
        queues: str | Sequence[str],
        *,
        jobs_max: int = 1,
        lease_s: float | None = None,
        wait_s: float = 0.0,
        worker: str | None = None,
        fetch_blobs: bool = True,
    ) -> tuple[ClaimedJob, ...]:
        """Lease up to `jobs_max` (100) jobs that are ready in these queues, in the order of preference given; () with none ready.

        Waits up to `wait_s` (60) for the first one. Never repeated once it was sent: jobs of a lost answer come back when their
        lease ends, and a repetition would take further ones. Cancelling the call gives back what was being claimed.

        Payloads that are blobs are fetched, too. Where that fails, the `payload` of that job alone raises LookupError.
        """
        answer = await self._claim(queues, jobs_max, wait_s, given(lease_s=lease_s, worker=worker))
        return await self._claimed(answer, fetch_blobs)

    async def complete_and_claim(
        self,
        completions: Sequence[Completion],
        queues: str | Sequence[str],
        *,
        jobs_max: int = 1,
        lease_s: float | None = None,
        wait_s: float = 0.0,
        worker: str | None = None,
        fetch_blobs: bool = True,
    ) -> tuple[tuple[Completed | WheelschedError, ...], tuple[ClaimedJob, ...]]:
        """`complete_many` of up to 1,000 and `claim` in one call: what each of them returns. The ends count at once, however long the claim
        waits. Where it raises they may not have: report them again."""
        ends = msgspec.Raw(b"[%b]" % b",".join([encode_object(completion.body()) for completion in completions]))
        answer = await self._claim(queues, jobs_max, wait_s, given(lease_s=lease_s, worker=worker, completions=ends))
        return tuple(batch_values(answer, _Ended, len(completions))), await self._claimed(answer, fetch_blobs)

    async def _claim(self, queues: str | Sequence[str], jobs_max: int, wait_s: float, members: dict[str, Any]) -> bytes:
        if not 1 <= jobs_max <= CLAIM_JOBS_MAX:
            raise ValueError(f"jobs_max {jobs_max} is not between 1 and {CLAIM_JOBS_MAX}; claim more often instead")
        body = {"max": jobs_max, "wait_s": wait_s, **members}
        if isinstance(queues, str):
            path = f"/v1/queues/{path_segment(queues)}:claim"
        else:
            path, body["queues"] = "/v1/claims", [*queues]
        timeout_s = wait_s + self._transport.timeout_s
        answer = await self._transport.call(
            "POST", path, body=encode_object(body), repeat=Repeat.REFUSED, timeout_s=timeout_s, is_claim=True
        )
        return answer.body

    async def _claimed(self, answer: bytes, fetch_blobs: bool) -> tuple[ClaimedJob, ...]:
        jobs = decoded(answer, _Claimed).jobs
        return tuple([await self._with_blob(job, job.payload_ref) if job.payload_ref else job for job in jobs]) if fetch_blobs else jobs

    async def _with_blob(self, job: ClaimedJob, payload_ref: str) -> ClaimedJob:
        try:
            return blobs.holding(job, await self.get_blob(payload_ref))
        except WheelschedError:
            return job

    async def heartbeat(self, token: str, *, lease_s: float | None = None, progress: Any = UNSET) -> Lease:
        """Extend a lease from now, by the claim's length or `lease_s`. Raises `StaleLease`: stop, the job is another's."""
        body = Heartbeat(token, lease_s, progress).body()
        del body["token"]
        return await self._calls.ask("POST", _attempt_path(token) + ":heartbeat", Lease, body=encode_object(body))

    async def heartbeat_many(self, heartbeats: Iterable[Heartbeat]) -> tuple[Lease | WheelschedError, ...]:
        """Extend many leases in one call for each 1,000; the lease or the error of each, in order."""
        items = [encode_object(heartbeat.body()) for heartbeat in heartbeats]
        return await self._attempts_batch("heartbeat", "heartbeats", items, _Beaten)

    async def complete(
        self,
        token: str,
        outcome: OutcomeName = "succeeded",
        *,
        error: str | Mapping[str, Any] | None = None,
        result: Any = None,
        retry_after_s: float | None = None,
    ) -> Completed:
        """Report the end of an attempt. Raises `StaleLease` if it is not the job's current one: then nothing has changed."""
        body = Completion(token, outcome, error, result, retry_after_s).body()
        del body["token"]
        return await self._calls.ask("POST", _attempt_path(token) + ":complete", Completed, body=encode_object(body))

    async def complete_many(self, completions: Iterable[Completion]) -> tuple[Completed | WheelschedError, ...]:
        """Report many ends in one call for each 1,000; the answer or the error of each, in order."""
        items = [encode_object(completion.body()) for completion in completions]
        return await self._attempts_batch("complete", "completions", items, _Ended)

    async def _attempts_batch(
        self, verb: str, member: str, items: Sequence[bytes], kind: type[Valued[R]]
    ) -> tuple[R | WheelschedError, ...]:
        results: list[R | WheelschedError] = []
        head = f'{{"{member}":['.encode()
        for chunk in chunks(items, overhead=len(head) + 2):
            try:
                answer = await self._transport.call("POST", f"/v1/attempts:{verb}", body=head + b",".join(chunk) + b"]}")
                values = batch_values(answer.body, kind, len(chunk))
                self._transport.leave_if_unavailable(answer, values)
                results += values
            except WheelschedError as error:
                results += [error] * len(chunk)
        return tuple(results)

    async def release(self, token: str) -> None:
        """Give a job back unfinished: QUEUED again, no attempt counted. Raises `StaleLease` if the lease is not held any more."""
        await self._transport.call("POST", _attempt_path(token) + ":release", echo=StaleLease)

    # The node

    async def follow(
        self,
        *,
        cursor: str | None = None,
        from_: datetime | str | None = None,
        types: Sequence[EventTypeName] = (),
        queues: Sequence[str] = (),
    ) -> AsyncIterator[FeedEvent]:
        """The feed's events as they come, without end: from `cursor` on, or where there is none from `from_` (see `events.list`).

        Store `client.cursor` after the work on an event: it never skips one that is yet to be given. It moves page by page, so a
        reader that starts again may get a page twice. Raises `CursorExpired`, and what any call raises when its repetitions are used up.
        """
        self.cursor, wait_s = cursor, 0.0
        while True:
            page = await self.events.list(cursor=cursor, from_=None if cursor else from_, wait_s=wait_s, types=types, queues=queues)
            for event in page.items[:-1]:
                yield event
            self.cursor = cursor = page.next_cursor
            if page.items:
                yield page.items[-1]
            wait_s = FOLLOW_WAIT_S  # not before there is a cursor: a repeated "now" would be a later one

    async def overview(self) -> Overview:
        """What needs a look, sums of all queues, and the last hour; up to 2 s old."""
        return await self._calls.ask("GET", "/v1/overview", Overview)

    async def forecast(
        self, *, from_at: datetime | str | None = None, to_at: datetime | str | None = None, top: int | None = None
    ) -> Forecast:
        """Jobs that will be due, by minute and queue; the next day by default, at most seven. `top`: only so many of the busiest queues
        of each minute."""
        query = [(name, format_instant(at)) for name, at in (("from", from_at), ("to", to_at)) if at is not None]
        query += [] if top is None else [("top", str(top))]
        return await self._calls.ask("GET", "/v1/forecast", Forecast, query=query)

    async def reload_zones(self) -> ZonesReloaded:
        """Let the node read its time-zone data again and move waiting runs of zones that changed."""
        return await self._calls.ask("POST", "/v1/time-zones:reload", ZonesReloaded)

    async def clock(self) -> datetime:
        """The virtual clock's now. Raises `NotFound` on a node with a real clock."""
        return (await self._calls.ask("GET", "/v1/clock", _Now)).now

    async def advance_clock(self, *, by_s: float | None = None, to: datetime | str | None = None) -> datetime:
        """Move the virtual clock on; returns its now when nothing more is due on the way."""
        if (by_s is None) == (to is None):
            raise ValueError("give by_s or to, one of them")
        body = {"by_s": by_s} if to is None else {"to": format_instant(to)}
        repeat = Repeat.REFUSED if to is None else Repeat.ALWAYS
        moved = await self._calls.ask(
            "POST", "/v1/clock:advance", _Now, body=encode_object(body), timeout_s=self._calls.long_s, repeat=repeat
        )
        return moved.now

    async def status(self) -> dict[str, Any]:
        """The node's `/status`."""
        return await self._calls.ask("GET", "/status", dict[str, Any])

    async def ready(self) -> bool:
        """Whether the node is ready to serve; False also where nobody answers."""
        try:
            await self._transport.call("GET", "/readyz", repeat=Repeat.NEVER)
        except (Unavailable, OutcomeUnknown):
            return False
        return True
