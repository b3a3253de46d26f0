"""Concurrent creates share a request, and each caller still gets what a request of its own would have given."""

from __future__ import annotations

import asyncio
import contextvars
import json
from collections.abc import AsyncIterator, Awaitable, Iterable
from typing import Any

import pytest
import pytest_asyncio

from tests.harness.serving import ServedNode, serving
from tests.support.fake_server import FakeServer, Fault
from wheelsched import tracing
from wheelsched.client import AsyncClient, Backoff, Job, auto_batch
from wheelsched.client.async_transport import PooledTransport
from wheelsched.client.transport import Request
from wheelsched.core.errors import IdempotencyKeyReused, InvalidRequest, OutcomeUnknown, QuotaExceeded, Unavailable

SOON = Backoff(initial_s=0.001, cap_s=0.002)
SINGLE, BATCH = "/v1/jobs", "/v1/jobs:batch"


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Request]:
    """The requests that create jobs."""
    requests, exchange = [], PooledTransport.exchange

    async def noting(self: PooledTransport, address: Any, request: Request) -> Any:
        if request.target in (SINGLE, BATCH):
            requests.append(request)
        return await exchange(self, address, request)

    monkeypatch.setattr(PooledTransport, "exchange", noting)
    return requests


@pytest_asyncio.fixture
async def api() -> AsyncIterator[Any]:
    async with serving(ServedNode()) as api:
        api.url = f"http://127.0.0.1:{api.server.port}"
        yield api


@pytest_asyncio.fixture
async def client(api: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(api.url, retries=0) as client:
        yield client


def sizes(requests: Iterable[Request]) -> list[int]:
    return [len(json.loads(request.body or b"")["jobs"]) if request.target == BATCH else 1 for request in requests]


async def results(*calls: Awaitable[Job]) -> list[Any]:
    return await asyncio.gather(*calls, return_exceptions=True)


async def test_concurrent_creates_share_requests_and_get_their_own_jobs(client: AsyncClient, sent: list[Request]) -> None:
    jobs = await asyncio.gather(*(client.jobs.create(f"q{number % 3}", {"n": number}, delay_s=number) for number in range(230)))
    assert sizes(sent) == [100, 100, 30]
    assert [(job.queue, job.payload) for job in jobs] == [(f"q{number % 3}", {"n": number}) for number in range(230)]
    assert jobs[7] == await client.jobs.get(jobs[7].job_id)


async def test_a_single_create_is_sent_in_the_next_iteration_of_the_loop(client: AsyncClient, sent: list[Request]) -> None:
    creating = asyncio.ensure_future(client.jobs.create("mail"))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert [request.target for request in sent] == [SINGLE]
    await creating


async def test_a_batch_stays_below_its_size_limit(client: AsyncClient, sent: list[Request]) -> None:
    await asyncio.gather(*(client.jobs.create("mail", "x" * 60_000) for _ in range(20)))
    assert sizes(sent) == [8, 8, 4]


async def test_batching_can_be_turned_off(api: Any, sent: list[Request]) -> None:
    async with AsyncClient(api.url, auto_batch=False) as client:
        await asyncio.gather(client.jobs.create("mail"), client.jobs.create("mail"))
    assert sizes(sent) == [1, 1]


async def test_a_rejected_create_raises_what_it_raises_alone_and_spares_the_others(client: AsyncClient) -> None:
    first = await client.jobs.create("mail", 1, idempotency_key="used")

    def calls() -> list[Awaitable[Job]]:
        return [client.jobs.create("no name"), client.jobs.create("mail", 2, idempotency_key="used"), client.jobs.create("mail", 1e999)]

    alone = [(await results(call))[0] for call in calls()]
    *together, replayed, new = await results(*calls(), client.jobs.create("mail", 1, idempotency_key="used"), client.jobs.create("mail"))
    assert [type(error) for error in together] == [InvalidRequest, IdempotencyKeyReused, ValueError]
    assert [(error.args, getattr(error, "errors", ())) for error in together] == [
        (error.args, getattr(error, "errors", ())) for error in alone
    ]
    assert together[0].__notes__[0].startswith("request id")
    assert replayed.job_id == first.job_id != new.job_id


async def test_one_key_twice_in_a_batch_makes_one_job(client: AsyncClient, sent: list[Request]) -> None:
    one, other = await asyncio.gather(*(client.jobs.create("mail", idempotency_key='a"\\b') for _ in range(2)))
    alone = await client.jobs.create("mail", idempotency_key='a"\\b')
    assert (sizes(sent), one.job_id, other.job_id) == ([2, 1], alone.job_id, alone.job_id)


async def test_creates_that_a_batch_would_change_are_sent_alone(client: AsyncClient, sent: list[Request]) -> None:
    flow, *_ = await asyncio.gather(
        client.jobs.create("mail", tasks={"first": {}}),
        client.jobs.create("mail", job_key="k"),
        client.jobs.create("mail", idempotency_key='"quoted"'),
        client.jobs.create("mail"),
    )
    assert (sizes(sent), list(flow.tasks)) == ([1, 1, 1, 1], ["first"])


async def test_each_traced_create_keeps_its_trace_context(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    parent = contextvars.ContextVar[str | None]("parent", default=None)
    pytest.importorskip("opentelemetry.trace")
    monkeypatch.setattr(tracing, "traceparent", parent.get)
    parents = [None, f"00-{1:032x}-{1:016x}-00", f"00-{2:032x}-{2:016x}-00", None]

    async def create(number: int) -> None:
        parent.set(parents[number])
        await client.jobs.create("mail", number)

    await asyncio.gather(*map(create, range(4)))
    assert {job.payload: job.traceparent for job in await client.claim("mail", jobs_max=4)} == dict(enumerate(parents))


@pytest.mark.slow
async def test_a_rate_limit_admits_no_more_creates_than_it_would_one_by_one(api: Any, sent: list[Request]) -> None:
    async with AsyncClient(api.url, tenant="acme", retries=0) as client:
        await client.tenants.put("acme", creates_per_s=1)
        created = await results(*(client.jobs.create("mail") for _ in range(100)))
        rejected = [error for error in created if isinstance(error, QuotaExceeded)]
        assert sizes(sent)[0] == 100 and 50 < len(rejected) < 100
        assert all(error.quota == "creates_per_s" and error.retry_after_s for error in rejected)
    answer = await api.call("POST", BATCH, {"jobs": [{"queue": "mail"}]}, Wheelsched_Admit="all")
    assert (answer.status, "Wheelsched-Admit" in answer.json["detail"]) == (400, True)


@pytest.mark.parametrize("cancelled", [0, 1])
async def test_a_create_that_is_cancelled_before_it_is_sent_is_left_out(client: AsyncClient, cancelled: int) -> None:
    tasks = [asyncio.ensure_future(client.jobs.create("mail", number)) for number in range(3)]
    await asyncio.sleep(0)
    tasks.pop(cancelled).cancel()
    kept = [job.payload for job in await asyncio.gather(*tasks)]
    assert sorted([job.payload async for job in client.jobs.iterate()]) == kept == [number for number in range(3) if number != cancelled]


async def test_a_batch_in_flight_is_broken_off_only_when_all_its_callers_are_gone(api: Any, client: AsyncClient) -> None:
    arrived, proceed = asyncio.Event(), asyncio.Event()

    async def hold(_commands: object) -> None:
        arrived.set()
        await proceed.wait()

    async def start() -> list[asyncio.Task[Job]]:
        arrived.clear()
        proceed.clear()
        tasks = [asyncio.ensure_future(client.jobs.create("mail", number)) for number in range(2)]
        await arrived.wait()
        return tasks

    api.node.before_propose = hold
    first, second = await start()
    first.cancel()
    await asyncio.wait([first])
    proceed.set()
    assert (await second).payload == 1

    tasks = await start()
    (sending,) = [task for task in asyncio.all_tasks() if task.get_name() == "wheelsched create batch"]
    for task in tasks:
        task.cancel()
    await asyncio.wait([sending, *tasks])
    proceed.set()
    assert sending.cancelled()


async def test_a_batch_whose_response_is_lost_creates_each_job_once() -> None:
    with FakeServer() as server:
        server.script(BATCH, Fault(then=True))
        async with AsyncClient(server.url, backoff=SOON) as client:
            jobs = await asyncio.gather(*(client.jobs.create("mail", number) for number in range(3)))
    assert ([job.payload for job in jobs], len(server.jobs)) == ([0, 1, 2], 3)


async def test_without_keys_a_lost_response_is_an_unknown_outcome_for_each_caller() -> None:
    with FakeServer() as server:
        server.script(BATCH, Fault(then=True))
        async with AsyncClient(server.url, backoff=SOON, auto_idempotency=False) as client:
            one, other = await results(client.jobs.create("mail"), client.jobs.create("mail"))
    assert (type(one), type(other), one is other, len(server.requests)) == (OutcomeUnknown, OutcomeUnknown, False, 1)


@pytest.mark.parametrize(("first", "raised"), [(Fault(503, code="unavailable"), Unavailable), (Fault(), OutcomeUnknown)])
async def test_the_batch_counts_as_each_callers_first_try(first: Fault, raised: type[Exception]) -> None:
    with FakeServer() as server:
        server.script(BATCH, first)
        server.always(SINGLE, Fault(503, code="unavailable"))
        async with AsyncClient(server.url, backoff=SOON, retries=2) as client:
            errors = await results(client.jobs.create("mail"), client.jobs.create("mail"))
    assert ([type(error) for error in errors], server.count(SINGLE)) == ([raised, raised], 4)


async def test_an_item_that_is_unavailable_is_retried_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auto_batch, "RETRY_AFTER_S_DEFAULT", 0)
    with FakeServer() as server:
        server.script("item slow", Fault(503, code="unavailable"))
        async with AsyncClient(server.url, backoff=SOON) as client:
            await asyncio.gather(client.jobs.create("mail"), client.jobs.create("slow"))
    assert (server.bodies(SINGLE), len(server.jobs)) == ([{"queue": "slow"}], 2)


@pytest.mark.parametrize("status", [403, 413, 429])
async def test_after_a_batch_is_rejected_as_a_whole_creates_are_sent_alone(status: int) -> None:
    with FakeServer() as server:
        server.always(BATCH, Fault(status))
        async with AsyncClient(server.url, retries=0) as client:
            for _ in range(2):
                await asyncio.gather(client.jobs.create("mail"), client.jobs.create("mail"))
    assert (server.count(BATCH), server.count(SINGLE), len(server.jobs)) == (1, 4, 4)


async def test_a_closed_client_fails_every_caller(client: AsyncClient) -> None:
    await client.close()
    assert [type(error) for error in await results(client.jobs.create("mail"), client.jobs.create("mail"))] == [RuntimeError] * 2


async def test_a_repeated_create_does_not_keep_its_batchs_response_in_memory(client: AsyncClient) -> None:
    await client.jobs.create("mail", 1, idempotency_key="k")
    (claimed,) = await client.claim("mail")
    await client.complete(claimed.lease_token, "succeeded", result="sent")
    job, _ = await asyncio.gather(client.jobs.create("mail", 1, idempotency_key="k"), client.jobs.create("mail"))
    assert job.result == "sent"
    # Only a view of a larger buffer has a copy other than itself.
    assert all(raw.copy() is raw for raw in (job.payload_raw, job.result_raw, job.progress_raw, job.last_error_raw))


async def test_a_job_without_a_key_is_created_once_if_another_job_of_its_batch_is_unavailable(
    api: Any, sent: list[Request], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auto_batch, "RETRY_AFTER_S_DEFAULT", 0)

    async def fail_second_look_at_key(_commands: object) -> None:
        if api.node.proposals == first + 2:
            raise Unavailable("the group has no leader", retry_after_s=0)

    async with AsyncClient(api.url, auto_idempotency=False, backoff=SOON) as client:
        await client.jobs.create("other", 1, idempotency_key="k")
        first, api.node.before_propose = api.node.proposals, fail_second_look_at_key
        job, error = await results(client.jobs.create("mail"), client.jobs.create("other", 2, idempotency_key="k"))
        assert sizes(sent)[1] == 2 and isinstance(error, IdempotencyKeyReused)
        assert [claimed.job_id for claimed in await client.claim("mail", jobs_max=2)] == [job.job_id]
