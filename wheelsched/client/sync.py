"""`Client`: the same calls, blocking, from any thread."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack

from wheelsched.client.access import Access, AccessOptions
from wheelsched.client.aio import AsyncClient
from wheelsched.client.blocking import BlockingTransport, finished
from wheelsched.client.callbacks import SigningSecrets, Targets
from wheelsched.client.events import Events, Sinks
from wheelsched.client.jobs import Jobs
from wheelsched.client.queues import DeadLetters, Queues
from wheelsched.client.schedules import Schedules
from wheelsched.client.tenancy import Audit, Tenants, Tokens
from wheelsched.client.transport import Backoff, Transport, urls_of

N = TypeVar("N")
P = ParamSpec("P")
T = TypeVar("T")


class _Blocking(Generic[N]):
    """A noun whose calls return when they are answered."""

    def __init__(self, noun: N) -> None:
        self._noun = noun


def _blocking(method: Callable[Concatenate[N, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[_Blocking[N], P], T]:
    @functools.wraps(method)
    def call(self: _Blocking[N], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return finished(method(self._noun, *args, **kwargs))

    return call


def _blocking_iterator(method: Callable[Concatenate[N, P], AsyncIterator[T]]) -> Callable[Concatenate[_Blocking[N], P], Iterator[T]]:
    async def following(items: AsyncIterator[T]) -> T:
        return await anext(items)

    @functools.wraps(method)
    def call(self: _Blocking[N], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        items = method(self._noun, *args, **kwargs)
        while True:
            try:
                item = finished(following(items))
            except StopAsyncIteration:
                return
            yield item

    return call


class BlockingJobs(_Blocking[Jobs]):
    create = _blocking(Jobs.create)
    create_many = _blocking(Jobs.create_many)
    get = _blocking(Jobs.get)
    set = _blocking(Jobs.set)
    cancel = _blocking(Jobs.cancel)
    run = _blocking(Jobs.run)
    redrive = _blocking(Jobs.redrive)
    clear = _blocking(Jobs.clear)
    task_result = _blocking(Jobs.task_result)
    discard = _blocking(Jobs.discard)
    change_many = _blocking(Jobs.change_many)
    waiting = _blocking(Jobs.waiting)
    payload = _blocking(Jobs.payload)
    result = _blocking(Jobs.result)
    attempts = _blocking(Jobs.attempts)
    events = _blocking(Jobs.events)
    list = _blocking(Jobs.list)
    iterate = _blocking_iterator(Jobs.iterate)


class BlockingQueues(_Blocking[Queues]):
    list = _blocking(Queues.list)
    get = _blocking(Queues.get)
    put = _blocking(Queues.put)
    set = _blocking(Queues.set)
    pause = _blocking(Queues.pause)
    resume = _blocking(Queues.resume)


class BlockingDeadLetters(_Blocking[DeadLetters]):
    list = _blocking(DeadLetters.list)
    errors = _blocking(DeadLetters.errors)
    redrive = _blocking(DeadLetters.redrive)
    discard = _blocking(DeadLetters.discard)


class BlockingSchedules(_Blocking[Schedules]):
    create = _blocking(Schedules.create)
    put = _blocking(Schedules.put)
    put_many = _blocking(Schedules.put_many)
    set = _blocking(Schedules.set)
    get = _blocking(Schedules.get)
    list = _blocking(Schedules.list)
    delete = _blocking(Schedules.delete)
    pause = _blocking(Schedules.pause)
    resume = _blocking(Schedules.resume)
    preview = _blocking(Schedules.preview)
    run = _blocking(Schedules.run)
    backfill = _blocking(Schedules.backfill)
    runs = _blocking(Schedules.runs)


class BlockingTargets(_Blocking[Targets]):
    list = _blocking(Targets.list)
    reset = _blocking(Targets.reset)


class BlockingSigningSecrets(_Blocking[SigningSecrets]):
    get = _blocking(SigningSecrets.get)
    rotate = _blocking(SigningSecrets.rotate)


class BlockingEvents(_Blocking[Events]):
    list = _blocking(Events.list)


class BlockingSinks(_Blocking[Sinks]):
    put = _blocking(Sinks.put)
    get = _blocking(Sinks.get)
    list = _blocking(Sinks.list)
    delete = _blocking(Sinks.delete)


class BlockingTokens(_Blocking[Tokens]):
    create = _blocking(Tokens.create)
    list = _blocking(Tokens.list)
    rotate = _blocking(Tokens.rotate)
    revoke = _blocking(Tokens.revoke)


class BlockingTenants(_Blocking[Tenants]):
    put = _blocking(Tenants.put)
    get = _blocking(Tenants.get)
    list = _blocking(Tenants.list)
    delete = _blocking(Tenants.delete)


class BlockingAudit(_Blocking[Audit]):
    list = _blocking(Audit.list)


class Client(_Blocking[AsyncClient]):
    """`AsyncClient` for code without an event loop: the same nouns, calls, arguments and errors; see there.

    Threads share one client, and each call has a connection of its own, which is kept for later ones. `timeout_s` bounds the wait for each
    piece of an answer. A process that was forked may go on with the client it was given.
    """

    def __init__(
        self,
        base_url: str | Sequence[str] | None = None,
        *,
        timeout_s: float = 30.0,
        retries: int = 4,
        backoff: Backoff | None = None,
        auto_idempotency: bool = True,
        transport: Transport | None = None,
        **access: Unpack[AccessOptions],
    ) -> None:
        transport = transport or BlockingTransport(
            urls_of(base_url), timeout_s=timeout_s, retries=retries, backoff=backoff or Backoff(), access=Access(**access)
        )
        client = AsyncClient(auto_idempotency=auto_idempotency, transport=transport)
        super().__init__(client)
        self.jobs = BlockingJobs(client.jobs)
        self.create, self.clear, self.task_result = self.jobs.create, self.jobs.clear, self.jobs.task_result
        self.queues = BlockingQueues(client.queues)
        self.schedules = BlockingSchedules(client.schedules)
        self.dead_letters = BlockingDeadLetters(client.dead_letters)
        self.targets = BlockingTargets(client.targets)
        self.signing_secrets = BlockingSigningSecrets(client.signing_secrets)
        self.events = BlockingEvents(client.events)
        self.sinks = BlockingSinks(client.sinks)
        self.tokens = BlockingTokens(client.tokens)
        self.tenants = BlockingTenants(client.tenants)
        self.audit = BlockingAudit(client.audit)

    @property
    def cursor(self) -> str | None:
        """See `follow`."""
        return self._noun.cursor

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    # Calls under way in other threads raise RuntimeError.
    close = _blocking(AsyncClient.close)
    request = _blocking(AsyncClient.request)
    put_blob = _blocking(AsyncClient.put_blob)
    get_blob = _blocking(AsyncClient.get_blob)
    claim = _blocking(AsyncClient.claim)
    complete_and_claim = _blocking(AsyncClient.complete_and_claim)
    heartbeat = _blocking(AsyncClient.heartbeat)
    heartbeat_many = _blocking(AsyncClient.heartbeat_many)
    complete = _blocking(AsyncClient.complete)
    complete_many = _blocking(AsyncClient.complete_many)
    release = _blocking(AsyncClient.release)
    follow = _blocking_iterator(AsyncClient.follow)
    overview = _blocking(AsyncClient.overview)
    forecast = _blocking(AsyncClient.forecast)
    reload_zones = _blocking(AsyncClient.reload_zones)
    clock = _blocking(AsyncClient.clock)
    advance_clock = _blocking(AsyncClient.advance_clock)
    status = _blocking(AsyncClient.status)
    ready = _blocking(AsyncClient.ready)
