"""The client against a fake server: what goes over the wire, what comes back, and what is sent twice."""

from __future__ import annotations

import asyncio
import json
import math
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.fake_server import FakeServer, Fault
from wheelsched.client import AsyncClient, Backoff, BatchFailed, Client, Completion, Heartbeat, Job, Lease, NewJob, RetryPolicy
from wheelsched.client.encoding import decode_json, encode_json, encode_object, format_instant, path_segment
from wheelsched.client.transport import parse_retry_after, urls_of
from wheelsched.core.errors import (
    IdempotencyKeyReused,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    QuotaExceeded,
    StaleLease,
    Unavailable,
    WheelschedError,
)
from wheelsched.core.limits import BATCH_BYTES_MAX
from wheelsched.core.urls import NodeEndpoint, parse_address

SOON = Backoff(initial_s=0.001, cap_s=0.002)


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as server:
        yield server


def client_of(server: FakeServer, **options: Any) -> AsyncClient:
    return AsyncClient(server.url, backoff=SOON, **options)


def free_url() -> str:
    """A port nobody listens on."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{held.getsockname()[1]}"


# --- payloads -------------------------------------------------------------------------------------------------------------------

texts = st.text(st.characters(exclude_categories=["Cs"]))
json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | texts,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(texts, inner, max_size=4),
    max_leaves=10,
)


@pytest.mark.slow
@given(json_values)
def test_json_comes_back_as_it_went_in(value: Any) -> None:
    assert decode_json(encode_json(value)) == value


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf, {"a": [1, math.nan]}, {"a": {"b": math.inf}}])
def test_numbers_that_are_no_json_are_refused(value: Any) -> None:
    with pytest.raises(ValueError, match="JSON"):
        encode_json(value)


def test_a_deeply_nested_or_circular_value_is_a_value_error() -> None:
    deep: list[Any] = []
    for _ in range(100_000):
        deep = [deep]
    with pytest.raises(ValueError, match="deeply"):
        encode_json(deep)
    circle: list[Any] = []
    circle.append(circle)
    with pytest.raises(ValueError, match="Circular"):
        encode_json(circle)


@pytest.mark.parametrize("raw", [b"", b"NaN", b"[1", b"01", b'1, "queue": "other"', b'"\xff"', b"[" * 5_000 + b"]" * 5_000])
def test_bytes_that_are_not_one_json_value_are_refused(raw: bytes) -> None:
    with pytest.raises(ValueError):
        encode_json(raw)


def test_a_number_beyond_a_float_is_exact() -> None:
    assert decode_json(b'{"e": 1e400, "f": 0.1, "s": "\\ud800"}') == {"e": Decimal("1e400"), "f": 0.1, "s": "\ud800"}


def test_an_integer_that_python_does_not_read_is_exact() -> None:
    """Such a payload in one schedule would spoil the page it is on."""
    digits = "9" * 5_000
    assert decode_json(f'{{"a":-{digits},"b":[1]}}'.encode()) == {"a": Decimal(f"-{digits}"), "b": [1]}


def test_members_that_are_raw_stand_as_they_are() -> None:
    assert encode_object({"a": 1, "p": msgspec.Raw(b"[1 , 2]")}) == b'{"a":1,"p":[1 , 2]}'
    assert encode_object({"p": msgspec.Raw(b"1")}) == b'{"p":1}'
    assert encode_object({}) == b"{}"


def test_instants_are_utc_rounded_up_and_need_a_zone() -> None:
    assert format_instant(datetime(2026, 11, 5, 3, 34, 12, tzinfo=UTC)) == "2026-11-05T03:34:12Z"
    assert format_instant(datetime(2026, 11, 5, 3, 34, 12, 250_001, tzinfo=UTC)) == "2026-11-05T03:34:12.251Z"
    east = timezone(timedelta(hours=2))
    assert format_instant(datetime(2026, 11, 5, 1, 0, 0, 999_999, tzinfo=east)) == "2026-11-04T23:00:01Z"
    with pytest.raises(ValueError, match="no time zone"):
        format_instant(datetime(2026, 11, 5))


def test_path_segments_are_escaped() -> None:
    assert path_segment("a/b+c:d%2F ü") == "a%2Fb%2Bc%3Ad%252F%20%C3%BC"
    for text in ("", ".", ".."):
        with pytest.raises(ValueError):
            path_segment(text)


async def test_a_payload_of_big_integers_and_nul_is_exact(server: FakeServer) -> None:
    payload = {"id": 3889108265204450030, "n": 123456789012345678901234567890, "f": 0.1, "s": "a\u0000b", "ü": "𝄞"}
    async with client_of(server) as client:
        job = await client.jobs.create("mail", payload)
        assert job.payload == payload
        (claimed,) = await client.claim("mail")
        assert claimed.payload == payload
        assert claimed.fencing_token > 2**60


async def test_raw_bytes_are_sent_and_given_back_byte_for_byte(server: FakeServer) -> None:
    raw = b'{ "b": 1e400,\t"a" : 1.0, "a": 2 }'
    async with client_of(server) as client:
        job = await client.jobs.create("mail", raw)
        assert bytes(job.payload_raw) == raw
        (claimed,) = await client.claim("mail")
        assert bytes(claimed.payload_raw) == raw


async def test_half_a_character_in_one_payload_is_exact_and_leaves_the_others_alone(server: FakeServer) -> None:
    """`JSON.stringify("😀".slice(0, 1))` is JSON, and the claim, the page or the batch that brings it is more than this one job."""
    raw = b'{"cut": "\\ud83d", "whole":"\\ud83d\\ude00"}'
    server.add("mail", raw)
    server.add("mail", "fine")
    async with client_of(server) as client:
        first, _ = [job async for job in client.jobs.iterate(queue="mail")]
        cut, fine = await client.claim("mail", jobs_max=10)
        assert (fine.payload, cut.payload) == ("fine", {"cut": "\ud83d", "whole": "😀"})
        # Both forms may be sent on: the bytes and the value.
        again, copied = await client.jobs.create_many([NewJob("copy", cut.payload_raw), NewJob("copy", cut.payload)])
        assert isinstance(again, Job) and isinstance(copied, Job)
        await client.complete(cut.lease_token, "succeeded", result=cut.payload)
    assert bytes(first.payload_raw) == bytes(cut.payload_raw) == bytes(again.payload_raw) == raw
    assert copied.payload == cut.payload == server.jobs[cut.job_id].reports[0]["result"]


async def test_nothing_is_sent_that_must_not_be(server: FakeServer) -> None:
    async with client_of(server) as client:
        for bad in (
            client.jobs.create("mail", math.nan),
            client.jobs.create("mail", delay_s=math.nan),
            client.jobs.create("mail", retry={"initial_backoff_s": math.inf}),
            client.jobs.create("mail", run_at=datetime(2026, 1, 1)),
            client.jobs.create("mail", run_at=datetime.now(UTC), delay_s=1),
            client.jobs.create("mail", idempotency_key="a\u0000b"),
            client.jobs.create("mail", idempotency_key=""),
            client.jobs.create_many([NewJob("mail"), NewJob("mail", [math.nan])]),
            client.jobs.get(".."),
            client.claim("mail", jobs_max=101),
            client.complete("att_1", result=math.inf),
            client.complete("att_1", "retryable_failure", retry_after_s=math.nan),
            client.heartbeat("att_1", progress=math.nan),
            client.advance_clock(),
        ):
            with pytest.raises(ValueError):
                await bad
        with pytest.raises(TypeError):
            await client.jobs.create("mail", object())
    assert server.requests == []


# --- calls ----------------------------------------------------------------------------------------------------------------------


async def test_create_sends_every_field_and_only_what_was_given(server: FakeServer) -> None:
    at = datetime(2026, 11, 5, 3, 34, 12, 250_000, tzinfo=UTC)
    async with client_of(server) as client:
        await client.jobs.create(
            "mail",
            {"a": 1},
            run_at=at,
            window_s=60,
            priority="bulk",
            retry=RetryPolicy(max_attempts=3),
            timeout_s=30,
            start_deadline_s=5,
            labels={"k": "v"},
            idempotency_key="order-1",
        )
        await client.jobs.create("mail")
        await client.jobs.create("mail", None, delay_s=0.5)
    full, least, delayed = server.bodies("/v1/jobs")
    assert full == {
        "queue": "mail",
        "payload": {"a": 1},
        "run_at": "2026-11-05T03:34:12.250Z",
        "timing": {"class": "flexible", "window_s": 60},
        "priority": "bulk",
        "retry": {"max_attempts": 3},
        "timeout_s": 30,
        "start_deadline_s": 5,
        "labels": {"k": "v"},
    }
    assert least == {"queue": "mail"}
    assert delayed == {"queue": "mail", "delay_s": 0.5}
    assert server.headers[0]["Idempotency-Key"] == "order-1"
    assert server.headers[0]["Accept-Encoding"] == "identity"


async def test_update_tells_a_null_payload_from_none_given(server: FakeServer) -> None:
    job = server.add("mail")
    async with client_of(server) as client:
        await client.jobs.set(job.job_id, priority="critical")
        await client.jobs.set(job.job_id, payload=None, window_s=0, if_version=7)
    first, second = server.bodies(job.job_id)
    assert first == {"priority": "critical"}
    assert second == {"payload": None, "timing": {"class": "precise"}}
    assert server.headers[1]["If-Match"] == '"v7"'


async def test_a_name_is_escaped_in_the_path(server: FakeServer) -> None:
    async with client_of(server) as client:
        assert (await client.queues.get("a/b:c%2F")).name == "a/b:c%2F"
    assert server.requests[0][1] == "/v1/queues/a%2Fb%3Ac%252F"


async def test_iterate_gives_each_job_once_over_pages(server: FakeServer) -> None:
    jobs = [server.add("mail") for _ in range(7)]
    server.add("other")
    async with client_of(server) as client:
        seen = [job.job_id async for job in client.jobs.iterate(queue="mail", status=["QUEUED", "DEAD"], labels={"k": "v"}, page_size=3)]
        assert seen == [job.job_id for job in jobs]
        page = await client.jobs.list(queue="mail", limit=2)
        assert len(page) == 2 and page.next_cursor == "2"
    assert server.count("/v1/jobs") == 4
    assert ("status", "DEAD") in server.queries[0] and ("label", "k:v") in server.queries[0]


async def test_the_other_calls_are_understood(server: FakeServer) -> None:
    job = server.add("mail")
    async with client_of(server) as client:
        assert (await client.jobs.get(job.job_id)).fire_at == datetime(2026, 1, 3, 4, 5, 6, 250_000, tzinfo=UTC)
        assert (await client.jobs.cancel(job.job_id)).is_final
        assert (await client.queues.get("mail")).depth["QUEUED"]["default"] == 2
        assert await client.clock() == datetime(2026, 1, 3, 4, 5, 6, 250_000, tzinfo=UTC)
        assert await client.ready()
        assert await client.dead_letters.redrive("mail", "all", error_contains="x") == 3
        assert await client.dead_letters.redrive("mail", ["job_1"] * 2_001) == 9
    chosen = server.bodies("/v1/queues/mail/dead-letters:redrive")
    assert len({headers["Idempotency-Key"] for headers in server.headers if "Idempotency-Key" in headers}) == len(chosen)
    assert chosen[0] == {"all": True, "error_contains": "x"}
    assert [len(body["job_ids"]) for body in chosen[1:]] == [1_000, 1_000, 1]


async def test_attempts_are_extended_ended_and_given_back(server: FakeServer) -> None:
    for number in range(3):
        server.add("mail", number)
    async with client_of(server) as client:
        first, second, third = await client.claim(["mail", "other"], jobs_max=5, lease_s=30, worker="w-1")
        lease = await client.heartbeat(first.lease_token, progress={"done": 1})
        assert not lease.cancel_requested
        extended, stale = await client.heartbeat_many([Heartbeat(first.lease_token), Heartbeat("att_old")])
        assert isinstance(extended, Lease) and isinstance(stale, StaleLease)
        done, refused = await client.complete_many(
            [Completion(first.lease_token, "succeeded", result={"n": 2**80}), Completion("att_old", "succeeded")]
        )
        assert not isinstance(done, WheelschedError) and done.status == "SUCCEEDED"
        assert isinstance(refused, StaleLease)
        ended = await client.complete(second.lease_token, "fatal_failure", error="no such user")
        assert (ended.job_id, ended.status) == (second.job_id, "DEAD")
        await client.release(third.lease_token)
        with pytest.raises(StaleLease):
            await client.release(third.lease_token)
    assert server.jobs[first.job_id].reports[0]["result"] == {"n": 2**80}
    assert server.bodies("/v1/claims") == [{"max": 5, "wait_s": 0.0, "lease_s": 30, "worker": "w-1", "queues": ["mail", "other"]}]


# --- errors and repetitions -----------------------------------------------------------------------------------------------------


async def test_a_problem_becomes_the_error_of_its_code(server: FakeServer) -> None:
    server.script("/v1/jobs", Fault(422, code="idempotency-key-reused"), Fault(400, code="invalid-request"), Fault(418))
    async with client_of(server) as client:
        for kind in (IdempotencyKeyReused, InvalidRequest, WheelschedError):
            with pytest.raises(kind):
                await client.jobs.create("mail")
        with pytest.raises(NotFound):
            await client.jobs.get("job_none")
    assert server.count("/v1/jobs") == 3


@pytest.mark.parametrize("status", [503, 429, 504, 502, 0])
@pytest.mark.parametrize("then", [False, True])
async def test_create_is_repeated_with_one_key_until_it_is_answered(server: FakeServer, status: int, then: bool) -> None:
    """Whether or not the lost try was accepted, there is one job."""
    server.script("/v1/jobs", *[Fault(status, then=then)] * 2)
    async with client_of(server) as client:
        job = await client.jobs.create("mail", {"a": 1})
    assert list(server.jobs) == [job.job_id]
    assert server.count("/v1/jobs") == 3
    assert len({headers["Idempotency-Key"] for headers in server.headers}) == 1


async def test_create_without_a_key_is_not_repeated_when_its_outcome_is_unknown(server: FakeServer) -> None:
    server.script("/v1/jobs", Fault(503, code="unavailable"), Fault(0, then=True))
    async with client_of(server, auto_idempotency=False) as client:
        with pytest.raises(OutcomeUnknown):
            await client.jobs.create("mail")
    assert server.count("/v1/jobs") == 2
    assert "Idempotency-Key" not in server.headers[0]


async def test_repetitions_end_and_the_last_error_is_raised(server: FakeServer) -> None:
    server.always("/v1/jobs", Fault(429, code="quota-exceeded", headers={"Retry-After": "0"}))
    async with client_of(server, retries=2) as client:
        with pytest.raises(QuotaExceeded) as caught:
            await client.jobs.create("mail")
    assert caught.value.retry_after_s == 0
    assert server.count("/v1/jobs") == 3


async def test_a_long_retry_after_is_the_callers_to_wait_for(server: FakeServer) -> None:
    server.script("/v1/jobs", Fault(503, code="unavailable", headers={"Retry-After": "3600"}))
    async with client_of(server) as client:
        with pytest.raises(Unavailable) as caught:
            await client.jobs.create("mail")
    assert caught.value.retry_after_s == 3600
    assert server.count("/v1/jobs") == 1


async def test_a_claim_is_repeated_only_when_nothing_was_accepted(server: FakeServer) -> None:
    server.add("mail")
    server.script("/v1/queues/mail:claim", Fault(503, code="unavailable"), Fault(0, then=True))
    async with client_of(server) as client:
        with pytest.raises(OutcomeUnknown):
            await client.claim("mail")
    assert server.count("mail:claim") == 2


async def test_a_release_whose_answer_was_lost_is_not_an_error(server: FakeServer) -> None:
    server.add("mail")
    async with client_of(server) as client:
        (claimed,) = await client.claim("mail")
        server.script(":release", Fault(0, then=True))
        await client.release(claimed.lease_token)
    assert server.released == [claimed.job_id]


async def test_a_node_nobody_can_reach_is_unavailable_and_the_next_one_is_asked(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone = free_url()
    async with AsyncClient(gone, backoff=SOON, retries=1) as client:
        with pytest.raises(Unavailable, match="cannot connect"):
            await client.jobs.create("mail")
        assert not await client.ready()
    monkeypatch.setattr("wheelsched.client.transport.first_index", lambda _count: 0)
    async with AsyncClient([gone, server.url], backoff=SOON) as client:
        await client.jobs.create("mail")
    assert len(server.jobs) == 1


@pytest.mark.parametrize(("refusals", "waits"), [(1, 0), (3, 2)])
async def test_after_a_first_503_the_next_node_is_asked_at_once(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, refusals: int, waits: int
) -> None:
    asked_s: list[float] = []
    monkeypatch.setattr(Backoff, "wait_s", lambda *_, retry_after_s: asked_s.append(retry_after_s) or 0)
    server.script("/v1/jobs", *[Fault(503, code="unavailable", headers={"Retry-After": "1"})] * refusals)
    async with AsyncClient([server.url, server.url]) as client:
        await client.jobs.create("mail")
    assert asked_s == [1] * waits


async def test_a_connection_whose_answer_was_read_is_closed_cleanly() -> None:
    """A worker that dies at work must not look like one that never got its jobs: those attempts have to count."""
    ends: asyncio.Queue[BaseException | None] = asyncio.Queue()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b'HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 11\r\n\r\n{"jobs":[]}')
        try:
            while await reader.read(1_000):
                pass
            ends.put_nowait(None)
        except ConnectionResetError as error:
            ends.put_nowait(error)
        writer.close()

    listener = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with listener:
        async with AsyncClient(f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}") as client:
            assert await client.claim("mail") == ()
        assert await asyncio.wait_for(ends.get(), 10) is None
        with Client(f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}") as blocking:
            assert await asyncio.to_thread(blocking.claim, "mail") == ()
        assert await asyncio.wait_for(ends.get(), 10) is None


@given(st.integers(1, 10_000), st.randoms(use_true_random=False))
def test_backoff_is_between_nothing_and_its_cap(tries: int, rng: Random) -> None:
    backoff = Backoff(initial_s=0.1, cap_s=5)
    assert 0 <= backoff.wait_s(tries, rng) <= 5
    assert 7 <= backoff.wait_s(tries, rng, retry_after_s=7) <= 12
    assert 30 <= backoff.wait_s(tries, rng, retry_after_s=86_400) <= 35, "a proxy that says tomorrow"


def test_retry_after_is_read_as_seconds_or_date_and_never_negative() -> None:
    assert parse_retry_after("3") == 3
    assert parse_retry_after("-5") == 0
    assert parse_retry_after("Thu, 01 Jan 1970 00:00:00 GMT") == 0
    later = parse_retry_after("Fri, 01 Jan 2100 00:00:00 GMT")
    assert later is not None and later > 1e9
    for text in (None, "", "soon", "nan", "1e400"):
        assert parse_retry_after(text) is None


# --- batches --------------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_create_many_splits_at_a_thousand_and_keeps_the_order(server: FakeServer) -> None:
    async with client_of(server) as client:
        jobs = await client.jobs.create_many(NewJob("mail", number) for number in range(2_001))
    assert [job.payload for job in jobs if isinstance(job, Job)] == list(range(2_001))
    assert [len(body["jobs"]) for body in server.bodies("/v1/jobs:batch")] == [1_000, 1_000, 1]


@pytest.mark.slow
async def test_create_many_splits_at_32_mib(server: FakeServer) -> None:
    payload = b'"' + b"x" * (64 * 1024 - 2) + b'"'
    async with client_of(server) as client:
        await client.jobs.create_many(NewJob("mail", payload) for _ in range(600))
    sizes = [len(body) for _method, path, body in server.requests if path == "/v1/jobs:batch"]
    assert len(sizes) == 2 and max(sizes) <= BATCH_BYTES_MAX
    assert len(server.jobs) == 600


async def test_create_many_repeats_only_what_was_refused_for_the_moment(server: FakeServer) -> None:
    server.script("item b", Fault(503, code="unavailable"), Fault(429, code="quota-exceeded"))
    server.script("item c", Fault(400, code="invalid-request"))
    async with client_of(server) as client:
        with pytest.raises(BatchFailed, match="1 of 3 jobs") as caught:
            await client.jobs.create_many([{"queue": "a"}, {"queue": "b"}, {"queue": "c"}])
    a, b, c = caught.value.results
    assert isinstance(a, Job) and isinstance(b, Job) and isinstance(c, InvalidRequest)
    assert [[job["queue"] for job in body["jobs"]] for body in server.bodies("/v1/jobs:batch")] == [["a", "b", "c"], ["b"], ["b"]]


async def test_create_many_whose_answer_was_lost_creates_each_job_once(server: FakeServer) -> None:
    server.script("/v1/jobs:batch", Fault(0, then=True))
    async with client_of(server) as client:
        jobs = await client.jobs.create_many([NewJob("mail", number) for number in range(5)], spread_s=60)
    assert [job.job_id for job in jobs if isinstance(job, Job)] == list(server.jobs)
    assert server.bodies("/v1/jobs:batch")[0]["spread_s"] == 60


async def test_create_many_says_which_jobs_of_a_broken_batch_exist(server: FakeServer) -> None:
    async with client_of(server, retries=0) as client:
        server.script("/v1/jobs:batch", Fault(400, code="invalid-request"))
        results = await client.jobs.create_many([NewJob("mail")] * 3, return_errors=True)
    assert all(isinstance(result, InvalidRequest) for result in results) and len(results) == 3
    assert server.jobs == {}


# --- the facade -----------------------------------------------------------------------------------------------------------------


def test_the_blocking_client_is_used_from_many_threads(server: FakeServer) -> None:
    with Client(server.url) as client, ThreadPoolExecutor(8) as threads:
        jobs = list(threads.map(lambda number: client.jobs.create("mail", number), range(50)))
        assert len({job.job_id for job in jobs}) == 50
        assert len(list(client.jobs.iterate(queue="mail", page_size=20))) == 50
        assert client.jobs.get(jobs[7].job_id).payload == 7
        with pytest.raises(NotFound):
            client.jobs.get("job_none")
        with pytest.raises(ValueError):
            client.jobs.create("mail", math.nan)


def test_a_closed_blocking_client_refuses_further_calls(server: FakeServer) -> None:
    client = Client(server.url)
    assert client.ready()
    client.close()
    client.close()
    with pytest.raises(RuntimeError, match="closed"):
        client.ready()


def test_closing_the_blocking_client_ends_a_call_in_another_thread(server: FakeServer) -> None:
    client = Client(server.url)
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(client.claim, "mail", wait_s=20)
        server.wait(lambda: server.polls == 1, "the poll")
        client.close()
        with pytest.raises(RuntimeError, match="closed during the call"):
            waiting.result(10)
    server.wait(lambda: server.hung_up == 1, "the hang-up")


@pytest.mark.slow
def test_the_blocking_client_needs_neither_thread_nor_event_loop(server: FakeServer) -> None:
    """Importing aiohttp takes longer than a call, and a command is one call."""
    script = f"""
import sys, threading
from wheelsched.client import Client
with Client({server.url!r}) as client:
    client.jobs.create("mail")
assert threading.active_count() == 1
print(*sys.modules)
"""
    loaded = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    assert not {"asyncio", "aiohttp"} & set(loaded) and len(server.jobs) == 1


def test_the_blocking_client_works_beside_a_running_loop(server: FakeServer) -> None:
    async def main() -> str:
        with Client(server.url) as client:
            return client.jobs.create("mail", json.loads("[1]")).job_id

    assert asyncio.run(main()) in server.jobs


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")  # a fork beside threads, as it happens
def test_a_blocking_client_goes_on_after_a_fork_in_both_processes(server: FakeServer) -> None:
    """gunicorn --preload, Celery's prefork. On one connection each would read the other's answers."""
    with Client(server.url) as client:
        client.jobs.create("mail", "before")
        if not (child := os.fork()):
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(10)
            answers = [client.jobs.create("mail", f"child {number}").payload for number in range(20)]
            os._exit(0 if answers == [f"child {number}" for number in range(20)] else 1)
        assert [client.jobs.create("mail", number).payload for number in range(20)] == list(range(20))
        assert os.waitpid(child, 0)[1] == 0
    assert len(server.jobs) == 41


def test_a_client_in_a_second_event_loop_says_so(server: FakeServer) -> None:
    client = client_of(server)
    job = asyncio.run(client.jobs.create("mail"))
    with pytest.raises(RuntimeError, match="another event loop"):
        asyncio.run(client.jobs.get(job.job_id))


# --- the address ----------------------------------------------------------------------------------------------------------------


def test_without_an_address_the_environment_names_the_node(server: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WHEELSCHED_URL", f"{free_url()},{server.url}/")
    with Client(backoff=SOON) as client:
        client.jobs.create("mail")
    with Client(free_url(), backoff=SOON, retries=0) as client, pytest.raises(Unavailable):
        client.jobs.create("mail")
    assert len(server.jobs) == 1
    monkeypatch.delenv("WHEELSCHED_URL")
    assert urls_of(None) == ["http://127.0.0.1:8080"]


async def test_a_password_in_the_address_is_sent_and_shown_to_nobody() -> None:
    async with AsyncClient(free_url().replace("//", "//me:secret@"), retries=0) as client:
        with pytest.raises(Unavailable) as caught:
            await client.jobs.create("mail")
    assert "secret" not in str(caught.value) and "127.0.0.1" in str(caught.value)


def test_an_address_says_who_asks() -> None:
    assert parse_address("http://node:8080/base/") == NodeEndpoint("http://node:8080/base")
    assert parse_address("http://a%40b:p%3Aw@[::1]:1") == NodeEndpoint("http://[::1]:1", "Basic YUBiOnA6dw==")
    for url in ("node:8080", "http://"):
        with pytest.raises(ValueError, match="is not an http URL"):
            parse_address(url)
    with pytest.raises(ValueError, match="no base_url"):
        AsyncClient([])
