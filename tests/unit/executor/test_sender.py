"""One callback after the other, against a receiver that may answer anything."""

from __future__ import annotations

import asyncio
import gc
import gzip
import random
import shutil
import socket
import ssl
import subprocess
import time
import tracemalloc
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
import uvloop

from tests.harness.certificates import need_openssl
from tests.harness.process import size
from tests.support.garbage import leaving_no_garbage
from tests.support.receivers import OK, SECRET, Receiver, a_callback, answer, secret
from wheelsched.core.schemas.executor import ClaimedCallback, ExpectedCall
from wheelsched.executor import exchange
from wheelsched.executor.connections import connection_limits, dialer, dns, idle_close
from wheelsched.executor.connections.address_policy import networks
from wheelsched.executor.connections.dns import Addresses, DnsResolver
from wheelsched.executor.connections.progress import HttpRequestProgress
from wheelsched.executor.host_secrets import CallbackHostSecretCache
from wheelsched.executor.outcomes import KEPT_BYTES_MAX, CallbackHttpResponse, CallbackOutcomeReport, CallbackTransportFailure, end_of
from wheelsched.executor.sender import CallbackSender
from wheelsched.webhooks import verify

LOCAL = ("127.0.0.0/8", "::1/128")
WITHOUT_BODY = (204, 205, 304)


def a_caller(
    allowed: Iterable[str] = LOCAL,
    *,
    hosts: CallbackHostSecretCache | None = None,
    names: dict[str, list[str]] | None = None,
    **options: Any,
) -> CallbackSender:
    """`names`: the addresses that each lookup of a name finds in turn, the last for good."""

    def look_up(host: str) -> Addresses:
        found = (names or {})[host]
        address = found.pop(0) if len(found) > 1 else found[0]
        return tuple((socket.AF_INET, one) for one in address.split())

    return CallbackSender(
        allowed=networks(allowed), hosts=hosts or CallbackHostSecretCache(""), names=DnsResolver(look_up, threads=4), **options
    )


@pytest.fixture(autouse=True)
def reachable(monkeypatch: pytest.MonkeyPatch) -> Iterator[set[str]]:
    """The only addresses that sockets can connect to. Any other attempt is stopped before the system call and fails the test.

    This does not depend on the address guard or on aiohttp, so a broken guard cannot dial the private addresses that these tests name.
    """
    addresses, stopped = {"127.0.0.1"}, []
    real_connect = socket.socket.connect

    def connect(sock: socket.socket, address: Any) -> None:
        if address[0] not in addresses:
            stopped.append(address)
            raise PermissionError(f"the test may not connect to {address}")
        real_connect(sock, address)

    monkeypatch.setattr(socket.socket, "connect", connect)
    yield addresses
    assert not stopped


@pytest.fixture(autouse=True, params=["plain", "session"])
def way_of_sending(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every test runs twice, because small requests bypass aiohttp's session and must behave exactly as they would with it."""
    if request.param == "session":
        monkeypatch.setattr(exchange, "PLAIN_BODY_BYTES_MAX", -1)


@pytest.fixture
async def caller() -> AsyncIterator[CallbackSender]:
    async with a_caller() as caller:
        yield caller


async def called(caller: CallbackSender, job: ClaimedCallback) -> CallbackOutcomeReport:
    """How the attempt ends."""
    return end_of(job.lease_token, await caller.call(job), retry_on=job.target.retry_on, now_s=time.time(), jitter=0)


async def cut(writer: asyncio.StreamWriter) -> None:
    writer.close()


def then_cut(some: bytes, *, reset: bool = False) -> Any:
    async def reply(writer: asyncio.StreamWriter) -> None:
        writer.write(some)
        await writer.drain()
        if reset:
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
            writer.transport.abort()
        else:
            writer.close()

    return reply


async def silence(_writer: asyncio.StreamWriter) -> None:
    await asyncio.get_running_loop().create_future()


# What is sent


@pytest.mark.parametrize(("method", "length"), [("GET", None), ("DELETE", "0"), ("PUT", "2"), ("PATCH", "2")])
async def test_the_length_of_the_body_is_stated_for_every_method_but_get(caller: CallbackSender, method: str, length: str | None) -> None:
    async with Receiver() as receiver:
        assert (await called(caller, a_callback(receiver.url, method=method, payload=b"{}"))).outcome == "succeeded"
    [request] = receiver.received
    assert (request.method, request.path, request.headers.get("Content-Length")) == (method, "/", length)


async def test_the_deadline_header_is_never_later_than_the_timeout() -> None:
    async with Receiver() as receiver, a_caller(wall_s=lambda: 1_800_000_000.0009) as caller:
        assert (await called(caller, a_callback(receiver.url))).outcome == "succeeded"
    assert receiver.received[0].headers["Wheelsched-Deadline"].replace(".000", "") == "2027-01-15T08:00:10Z"


async def test_a_receiver_gets_the_payload_as_it_came_signed_and_with_its_headers(caller: CallbackSender) -> None:
    before_s = time.time()
    async with Receiver() as receiver:
        job = a_callback(
            f"{receiver.url}/a%2Fb/../c?x=%2f&y=a+b",
            headers={"X-Kind": "welcome", "content-type": "text/json", "user-agent": "shop"},
            attempt=3,
            schedule="digest",
            scheduled_for="2026-01-03T04:05:00Z",
            traceparent="00-1-2-01",
            payload=b'{"n": 1e400, "s": "\\ud83d"}',
        )
        assert (await called(caller, job)).outcome == "succeeded"
    [request] = receiver.received
    assert (request.method, request.path, request.body) == ("POST", "/a%2Fb/../c?x=%2f&y=a+b", b'{"n": 1e400, "s": "\\ud83d"}')
    headers = request.headers
    call = verify(request.body, headers, SECRET)
    assert (call.idempotency_key, call.attempt, call.fencing_token) == (job.idempotency_key, 3, 7)
    assert call.deadline is not None and before_s + 9.99 < call.deadline.timestamp() < time.time() + 10.01
    assert {name: value for name, value in headers.items() if not name.startswith("webhook-") and name != "Wheelsched-Deadline"} == {
        "Accept-Encoding": "identity",
        "Host": f"127.0.0.1:{receiver.port}",
        "content-type": "text/json",
        "user-agent": "shop",
        "X-Kind": "welcome",
        "Idempotency-Key": job.idempotency_key,
        "Wheelsched-Job-Id": job.job_id,
        "Wheelsched-Queue": "calls",
        "Wheelsched-Attempt": "3",
        "Wheelsched-Max-Attempts": "6",
        "Wheelsched-Fencing-Token": "7",
        "Wheelsched-Fire-At": "2026-01-03T04:05:06.250Z",
        "Wheelsched-Schedule": "digest",
        "Wheelsched-Scheduled-For": "2026-01-03T04:05:00Z",
        "traceparent": "00-1-2-01",
        "Content-Length": "27",
    }


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "GET", "DELETE"])
async def test_get_and_delete_have_no_body(caller: CallbackSender, method: str) -> None:
    async with Receiver() as receiver:
        await caller.call(a_callback(receiver.url, method=method))
    [request] = receiver.received
    has_body = method not in ("GET", "DELETE")
    assert (request.method, request.body) == (method, b'{"to": "ada"}' if has_body else b"")
    assert ("Content-Type" in request.headers) == has_body
    verify(request.body, request.headers, SECRET)


@pytest.mark.parametrize("text", ['a=1&b="ü"\r\n\\\0', ""])
@pytest.mark.parametrize("content_type", ["application/x-www-form-urlencoded", None])
async def test_a_text_body_is_sent_and_signed_byte_for_byte(caller: CallbackSender, text: str, content_type: str | None) -> None:
    async with Receiver() as receiver:
        await caller.call(a_callback(receiver.url, body=text, headers={"Content-Type": content_type} if content_type else {}))
    [request] = receiver.received
    assert (request.body, request.headers["Content-Type"]) == (text.encode(), content_type or "text/plain; charset=utf-8")
    verify(request.body, request.headers, SECRET)


# What an answer means


@pytest.mark.slow
@pytest.mark.parametrize("retry_on", [(), tuple(range(400, 500))])
async def test_every_status_ends_an_attempt_as_the_table_says(caller: CallbackSender, retry_on: tuple[int, ...]) -> None:
    async with Receiver() as receiver:
        for status in range(200, 600):
            receiver.replies = [answer(status, b"" if status in WITHOUT_BODY else b"why")]
            end = await called(caller, a_callback(receiver.url, retry_on=retry_on))
            if status < 300:
                expected = ("succeeded", "success")
            elif status in (502, 503):
                expected = ("retryable_failure", "unavailable")
            elif status in (408, 425, 429):
                expected = ("retryable_failure", "busy")
            elif status >= 500:
                expected = ("retryable_failure", "failure")
            else:
                expected = ("retryable_failure" if status in retry_on else "fatal_failure", "alive")
            assert (end.outcome, end.endpoint, end.http_status) == (*expected, status)
    assert receiver.connections < 10, "whatever the answer, the connection is used again"


@pytest.mark.parametrize(
    ("reply", "kind", "status"),
    [
        (answer(100), "connection", None),  # and nothing after it
        (answer(101), "invalid-answer", None),
        (answer(600), "invalid-answer", None),
        (answer(999), "invalid-answer", None),
        (b"220 smtp.example ESMTP\r\n\r\n", "invalid-answer", None),
        (b"HTTP/1.1 200 OK\r\nX: " + b"x" * 2**20 + b"\r\n\r\n", "invalid-answer", None),
        (b"HTTP/1.1 200 OK\r\n" + b"X: x\r\n" * 150_000 + b"\r\n", "invalid-answer", None),
        (b"", "connection", None),
        (b"HTTP/1.1 200 OK\r\nContent-Le", "connection", None),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf", "connection", 200),
        (b"HTTP/1.1 404 No\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n", "connection", 404),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nno size\r\n", "invalid-answer", 200),
    ],
)
@pytest.mark.parametrize("reset", [False, True])
async def test_no_answer_is_tried_again_and_the_next_call_succeeds(
    caller: CallbackSender, reply: bytes, kind: str, status: int, reset: bool
) -> None:
    async with Receiver([then_cut(reply, reset=reset), OK]) as receiver:
        end = await called(caller, a_callback(receiver.url))
        assert isinstance(end.error, dict)
        if not reset:  # which may take away what was sent before it
            assert (end.error["type"], end.http_status) == (kind, status), end
        assert (end.outcome, end.endpoint) == ("retryable_failure", "failure")
        assert (await called(caller, a_callback(receiver.url))).outcome == "succeeded"
        assert len(receiver.received) == 2


@pytest.mark.parametrize("reply", [silence, answer(200, b"x" * 100)[:-50]])
async def test_nothing_whole_until_the_deadline_is_a_timeout(caller: CallbackSender, reply: Any) -> None:
    async def slowly(writer: asyncio.StreamWriter) -> None:
        writer.write(reply)
        await silence(writer)

    async with Receiver([reply if reply is silence else slowly, OK]) as receiver:
        end = await called(caller, a_callback(receiver.url, timeout_s=0.1))
        assert (end.outcome, end.endpoint, end.http_status) == ("retryable_failure", "failure", None if reply is silence else 200)
        assert isinstance(end.error, dict)
        assert end.error["type"] == "timeout" and "after 0.1 s (timeout_s)" in end.error["message"]
        assert (await called(caller, a_callback(receiver.url))).outcome == "succeeded"


@pytest.mark.parametrize("is_complete", [True, False])
async def test_a_job_succeeds_only_once_its_response_has_ended(caller: CallbackSender, is_complete: bool) -> None:
    async with Receiver([then_cut(answer(200, b"x" * 1_000_000)[: None if is_complete else -1])]) as receiver:
        end = await called(caller, a_callback(receiver.url))
    assert end.outcome == ("succeeded" if is_complete else "retryable_failure")
    assert not is_complete or end.result["body"] == "x" * KEPT_BYTES_MAX


async def test_an_endless_response_fails_at_the_size_limit(caller: CallbackSender, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exchange, "BODY_BYTES_MAX", 1_000_000)

    async def endless(writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        while True:
            writer.write(bytes(65_536))
            await writer.drain()

    async with Receiver([endless, OK]) as receiver:
        end = await called(caller, a_callback(receiver.url, timeout_s=60))
        assert (end.outcome, end.error["message"]) == ("retryable_failure", "the response's body exceeds 1,000,000 bytes")
        assert (await called(caller, a_callback(receiver.url))).outcome == "succeeded"


def in_parts(*parts: bytes) -> Any:
    """Return a reply that writes each part separately, and then keeps the connection open."""

    async def reply(writer: asyncio.StreamWriter) -> None:
        for part in parts:
            writer.write(part)
            await asyncio.sleep(0.002)
        await silence(writer)

    return reply


CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


async def test_a_tenant_that_has_used_its_parsing_time_waits_alone(caller: CallbackSender, monkeypatch: pytest.MonkeyPatch) -> None:
    long = in_parts(CHUNKED, *[b"1\r\nx\r\n" * 100] * 20, b"0\r\n\r\n")
    monkeypatch.setattr(exchange, "_PARSE_SLICE_S", 0)
    has_paused, pause = asyncio.Event(), caller._http._pause_parsing
    monkeypatch.setattr(
        caller._http, "_pause_parsing", lambda tenant, _: has_paused.set() or pause(tenant, 3_600 if tenant == "greedy" else 0)
    )

    async with Receiver([in_parts(CHUNKED, b"1\r\nx\r\n")]) as endless, Receiver([long]) as healthy:
        greedy = asyncio.create_task(called(caller, a_callback(endless.url, tenant="greedy", timeout_s=600)))
        await asyncio.wait_for(has_paused.wait(), 30)
        assert (await called(caller, a_callback(healthy.url, timeout_s=30))).outcome == "succeeded"
        assert caller._http._parse_resumes_at_s["greedy"] > time.monotonic() + 3_600 and not greedy.done()
        greedy.cancel()


@pytest.mark.parametrize("whole", [answer(200, b"ok"), answer(204), answer(100) + answer(200, b"ok"), CHUNKED + b"2\r\nok\r\n0\r\n\r\n"])
async def test_bytes_after_a_complete_response_are_ignored(caller: CallbackSender, whole: bytes) -> None:
    async with Receiver() as receiver:
        for at in (0, *range(len(whole) - 8, len(whole))):
            receiver.replies = [in_parts(whole[:at], whole[at:] + b'"}')]
            assert (await called(caller, a_callback(receiver.url))).outcome == "succeeded", at
        assert receiver.connections == len(receiver.received)


async def test_an_invalid_chunk_in_a_later_read_fails_without_waiting_for_the_timeout(caller: CallbackSender) -> None:
    async with Receiver([in_parts(CHUNKED + b"2\r\nok\r\n", b"no size\r\n")]) as receiver:
        assert (await called(caller, a_callback(receiver.url))).error["type"] == "invalid-answer"


@pytest.mark.parametrize(("status", "endpoint"), [(502, "busy"), (503, "busy"), (504, "failure")])
async def test_a_response_with_retry_after_may_have_come_from_the_handler(caller: CallbackSender, status: int, endpoint: str) -> None:
    async with Receiver([answer(status, Retry_After="0")]) as receiver:
        assert (await called(caller, a_callback(receiver.url))).endpoint == endpoint


@pytest.mark.parametrize(
    ("fields", "is_explained"), [({"payload": b"null"}, True), ({}, False), ({"payload": b"null", "method": "GET"}, False)]
)
async def test_the_error_explains_a_400_for_a_null_body(caller: CallbackSender, fields: dict, is_explained: bool) -> None:
    async with Receiver([answer(400)]) as receiver:
        end = await called(caller, a_callback(receiver.url, **fields))
    assert (end.outcome, "try the payload {}" in end.error["message"]) == ("fatal_failure", is_explained)


async def test_a_407_from_our_own_proxy_is_retried() -> None:
    """Without a tunnel the 407 may be the handler's own, so it must not make a probe free."""
    async with Receiver([answer(407)]) as proxy, a_caller((), proxy=proxy.url) as caller:
        for scheme, endpoint in (("http", "alive"), ("https", "unavailable")):
            end = await called(caller, a_callback(f"{scheme}://shop.example/"))
            assert (end.outcome, end.endpoint) == ("retryable_failure", endpoint)
            assert "returned 407" in end.error["message"] and "proxy" in end.error["message"]


async def test_a_compressed_body_stays_as_it_is(caller: CallbackSender) -> None:
    async with Receiver([answer(200, gzip.compress(bytes(10**6)), Content_Encoding="gzip")]) as receiver:
        came = await caller.call(a_callback(receiver.url))
    assert isinstance(came, CallbackHttpResponse) and gzip.decompress(came.body) == bytes(10**6)
    assert receiver.received[0].headers["Accept-Encoding"] == "identity"


async def test_http_1_0_and_a_body_until_the_end_of_the_connection_are_good(caller: CallbackSender) -> None:
    async with Receiver([then_cut(b"HTTP/1.0 200 OK\r\n\r\nall of it")]) as receiver:
        came = await caller.call(a_callback(receiver.url))
    assert isinstance(came, CallbackHttpResponse) and came.body == b"all of it"


@pytest.mark.slow
async def test_no_answer_raises_or_leaves_anything_in_memory(caller: CallbackSender) -> None:
    """Good ones with random damage, and large ones. What raised here would end the executor, and with it the calls of all tenants."""
    rng = random.Random(1)
    wholes = [
        answer(503, b"why", Retry_After="Sat, 03 Jan 2099 04:05:06 +0100", Content_Type="text/plain", Set_Cookie="a=b; Max-Age=1"),
        answer(307, Location="http://a.example/"),
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Type: a/b\r\n\r\n2;x=y\r\nok\r\n0\r\nX: y\r\n\r\n",
    ]
    replies = [
        answer(200, bytes(10 * 2**20)),
        answer(200, X="x" * 2**20),
        answer(200, gzip.compress(bytes(10**7)), Content_Encoding="gzip"),
    ]
    for _ in range(size("DAMAGED_ANSWERS", 30)):
        at = rng.randrange(len(whole := rng.choice(wholes)))
        replies.append(whole[:at] + rng.choice((b"9" * 30, b"\xff", b"\r\n", b"\0", rng.randbytes(2))) + whole[at + rng.randrange(3) :])
    async with Receiver() as receiver:
        tracemalloc.start()
        try:
            for reply in replies:
                receiver.replies = [then_cut(reply)]
                msgspec.json.encode((await called(caller, a_callback(receiver.url, timeout_s=1))).body())
                receiver.replies = [OK]
                assert (await called(caller, a_callback(receiver.url))).outcome == "succeeded", reply[:200]
                receiver.received.clear()
            gc.collect()
            assert tracemalloc.get_traced_memory()[0] < 2**19
        finally:
            tracemalloc.stop()


async def test_a_refused_connection_does_not_keep_the_payload_in_memory(caller: CallbackSender) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}/"
        async with leaving_no_garbage(500_000):
            failure = await caller.call(a_callback(url, payload=msgspec.Raw(b'"%b"' % (b"x" * 1_000_000))))
    assert failure.is_unsent


async def test_a_redirect_is_not_followed(caller: CallbackSender) -> None:
    async with Receiver() as elsewhere, Receiver([answer(307, Location=elsewhere.url)]) as receiver:
        end = await called(caller, a_callback(receiver.url))
    assert isinstance(end.error, dict)
    assert end.error["type"] == "redirect" and elsewhere.url in end.error["message"] and not elsewhere.received


async def test_no_connection_and_no_such_name_are_told_apart(caller: CallbackSender) -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        refused = await caller.call(a_callback(f"http://127.0.0.1:{bound.getsockname()[1]}/"))
    assert isinstance(refused, CallbackTransportFailure) and refused.trouble == "connection" and "Connection refused" in refused.message
    assert refused.is_unsent

    def nobody(_host: str) -> Addresses:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    async with CallbackSender(allowed=(), hosts=CallbackHostSecretCache(""), names=DnsResolver(nobody)) as caller:
        unknown = await caller.call(a_callback("http://shop.example/"))
    assert isinstance(unknown, CallbackTransportFailure) and unknown.trouble == "dns" and "shop.example:80" in unknown.message


async def test_a_connection_that_does_not_come_about_is_given_up_before_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialer, "CONNECT_S", 0.05)
    async with CallbackSender(allowed=(), hosts=CallbackHostSecretCache(""), names=DnsResolver(lambda _: time.sleep(0.3) or ())) as caller:
        came = await caller.call(a_callback("http://shop.example/", timeout_s=30))
    assert came == CallbackTransportFailure("connection", "the connection attempt timed out after 0.05 s", is_unsent=True)


# Connections that are used again


@pytest.mark.parametrize("method", ["POST", "GET"])
async def test_a_call_on_a_connection_that_was_just_closed_is_made_again_on_a_new_one(
    caller: CallbackSender, method: str, monkeypatch
) -> None:
    """Of ten idle connections all are dead: one more call is made, not ten."""
    monkeypatch.setattr(idle_close, "RESENT_WITHIN_S", 600)
    together = asyncio.Barrier(10)

    async def all_at_once(writer: asyncio.StreamWriter) -> None:
        await together.wait()
        writer.write(OK)

    async with Receiver([all_at_once]) as receiver:
        await asyncio.gather(*(caller.call(a_callback(receiver.url)) for _ in range(10)))
        assert receiver.connections == 10
        receiver.replies = [cut, OK]
        receiver.received.clear()
        assert (await called(caller, a_callback(receiver.url, method=method))).outcome == "succeeded"
        assert (len(receiver.received), receiver.connections) == (2, 11)
        assert receiver.received[0].headers["webhook-signature"] == receiver.received[1].headers["webhook-signature"]


@pytest.mark.parametrize("method", ["POST", "GET"])
@pytest.mark.parametrize("reset", [False, True])
@pytest.mark.parametrize(("sent", "within_s"), [(b"", 0), (b"HTTP/1.1 100 Continue\r\n\r\n", 600)], ids=["late", "after 100"])
async def test_a_request_that_may_have_run_is_not_resent(caller: CallbackSender, monkeypatch, method, reset, sent, within_s) -> None:
    monkeypatch.setattr(idle_close, "RESENT_WITHIN_S", within_s)
    async with Receiver([OK, then_cut(sent, reset=reset and not sent), OK]) as receiver:
        await caller.call(a_callback(receiver.url))
        end = await called(caller, a_callback(receiver.url, method=method))
    assert (end.outcome, end.endpoint, len(receiver.received)) == ("retryable_failure", "failure", 2)


async def test_a_busy_target_follows_its_name_to_a_new_address(monkeypatch: pytest.MonkeyPatch, reachable: set[str]) -> None:
    assert connection_limits.REUSED_S[1] + dns.FRESH_S < 60
    monkeypatch.setattr(connection_limits, "REUSED_S", (0, 0))
    monkeypatch.setattr(dns, "FRESH_S", 0)
    reachable.add("127.0.0.2")
    async with Receiver() as old, a_caller(names={"shop.example": ["127.0.0.1", "127.0.0.2"]}) as caller:
        job = a_callback(f"http://shop.example:{old.port}/")
        assert (await called(caller, job)).outcome == "succeeded"
        assert (await called(caller, job)).endpoint == "unavailable", "nothing listens at the new address"
    assert len(old.received) == 1


async def test_connections_have_tcp_keep_alive(caller: CallbackSender) -> None:
    progress = HttpRequestProgress("default")
    async with Receiver() as receiver:
        await caller.call(a_callback(receiver.url), progress)
        assert progress.handler.transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


@pytest.mark.slow
async def test_calls_to_many_hosts_leave_files_to_open_for_the_next() -> None:
    """Each host's connection is kept for a while."""
    names = {f"{number}.example": ["127.0.0.1"] for number in range(300)}
    async with Receiver() as receiver, a_caller(names=names, connections_max=100) as caller:
        for host in names:
            assert (await called(caller, a_callback(receiver.url.replace("127.0.0.1", host)))).outcome == "succeeded"
            assert len(caller.pool._conns) <= 150  # type: ignore[union-attr]
        assert receiver.connections == 300


@pytest.mark.parametrize("method", ["POST", "GET", "PUT"])
async def test_a_new_connection_that_is_closed_without_an_answer_is_a_failure(caller: CallbackSender, method: str) -> None:
    async with Receiver([cut]) as receiver:
        assert (await called(caller, a_callback(receiver.url, method=method))).outcome == "retryable_failure"
        assert len(receiver.received) == 1


async def test_an_answer_that_nobody_asked_for_is_not_the_next_calls(caller: CallbackSender) -> None:
    async def also_later(writer: asyncio.StreamWriter) -> None:
        writer.write(answer(200, b"asked"))
        later.set_result(writer)

    later: asyncio.Future[asyncio.StreamWriter] = asyncio.get_running_loop().create_future()
    async with Receiver([also_later, answer(500)]) as receiver:
        assert (await called(caller, a_callback(receiver.url))).outcome == "succeeded"
        [[(kept, _)]] = caller.pool._conns.values()  # type: ignore[union-attr]
        later.result().write(answer(200, b"not asked"))
        while not kept.should_close:  # noqa: ASYNC110 - aiohttp tells nobody
            await asyncio.sleep(0)
        assert (await called(caller, a_callback(receiver.url))).http_status == 500
        assert receiver.connections == 2


@pytest.mark.parametrize(
    ("head", "again"),
    [
        (b"HTTP/1.1 200 OK\r\n", b"X: %b\r\n" % (b"x" * 1_000)),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n", b"X: %b\r\n" % (b"x" * 1_000)),
        (b"", b"HTTP/1.1 103 Early Hints\r\nX: %b\r\n\r\n" % (b"x" * 1_000)),
        (answer(200), answer(200, b"x" * 1_000)),
    ],
    ids=["headers", "trailers", "hints", "answers"],
)
async def test_a_receiver_that_goes_on_and_on_is_hung_up_on(caller: CallbackSender, head: bytes, again: bytes) -> None:
    """What it sends would be kept until the deadline, or for as long as the connection is."""
    is_idle, ended = asyncio.Event(), asyncio.Event()

    async def flood(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        with closing(writer), suppress(ConnectionError):
            writer.write(head)
            if head == answer(200):
                await is_idle.wait()
            writer.write(again * 100)
            await reader.read()
        ended.set()

    async with await asyncio.start_server(flood, "127.0.0.1") as server, asyncio.timeout(10):
        await caller.call(a_callback(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"))
        is_idle.set()
        await ended.wait()


async def test_half_an_answer_on_a_used_connection_is_a_failure(caller: CallbackSender) -> None:
    async with Receiver([OK, then_cut(b"HTTP/1.1 200")]) as receiver:
        await caller.call(a_callback(receiver.url))
        assert (await called(caller, a_callback(receiver.url))).outcome == "retryable_failure"
        assert len(receiver.received) == 2


# Addresses

LOOPBACK = [
    "127.0.0.1",
    "127.1",
    "127.0.1",
    "2130706433",
    "0x7f000001",
    "0x7f.0.0.1",
    "0177.0.0.1",
    "017700000001",
    "0x7f.1",
    "127.000.000.001",
    "[::1]",
    "[::ffff:127.0.0.1]",
    "[::ffff:7f00:1]",
    "[0:0:0:0:0:ffff:7f00:0001]",
    "[::127.0.0.1]",
    "[64:ff9b::7f00:1]",
    "[2002:7f00:1::]",
    "[fe80::1%25lo]",
    "[::1%25lo]",
    "0",
    "0.0.0.0",
    "[::]",
]
METADATA = ["169.254.169.254", "2852039166", "0xa9fea9fe", "0251.0376.0251.0376", "[::ffff:a9fe:a9fe]", "[fd00:ec2::254]"]


@pytest.mark.parametrize("host", LOOPBACK + METADATA)
async def test_no_spelling_of_an_address_gets_around_the_check(host: str, reachable: set[str]) -> None:
    reachable.clear()
    async with a_caller(()) as caller, Receiver() as receiver:
        end = await called(caller, a_callback(f"http://{host}:{receiver.port}/"))
    assert (end.outcome, end.endpoint) == ("fatal_failure", None)
    assert isinstance(end.error, dict)
    assert end.error["type"] == "address-refused" and "executor.allow_networks" in end.error["message"]
    assert not receiver.connections


@pytest.mark.parametrize("host", LOOPBACK[:10])
async def test_what_the_operator_allows_is_called_however_it_is_spelled(caller: CallbackSender, host: str) -> None:
    async with Receiver() as receiver:
        assert (await called(caller, a_callback(f"http://{host}:{receiver.port}/"))).outcome == "succeeded"
    assert receiver.received[0].headers["Host"] == f"127.0.0.1:{receiver.port}"


async def test_a_name_that_becomes_another_address_is_refused_when_it_does(monkeypatch: pytest.MonkeyPatch) -> None:
    """The answer of each lookup is looked at, not the first one: 127.0.0.2 stands for a public address."""
    monkeypatch.setattr("wheelsched.executor.connections.dns.FRESH_S", 0)
    names = {"shop.example": ["127.0.0.1", "169.254.169.254", "127.0.0.2"]}
    async with Receiver([answer(200, Connection="close")]) as receiver, a_caller(["127.0.0.1/32"], names=names) as caller:
        job = a_callback(f"http://shop.example:{receiver.port}/")
        assert (await called(caller, job)).outcome == "succeeded"
        for address in ("169.254.169.254", "127.0.0.2"):
            refused = await caller.call(job)
            assert isinstance(refused, CallbackTransportFailure) and refused.trouble == "address-refused" and address in refused.message
        assert receiver.received[0].headers["Host"] == f"shop.example:{receiver.port}"
        assert receiver.connections == 1


async def test_of_several_addresses_only_those_allowed_are_dialled() -> None:
    names = {"shop.example": ["10.0.0.1 127.0.0.2 127.0.0.1 192.168.0.1"]}
    async with Receiver() as receiver, a_caller(["127.0.0.1/32"], names=names) as caller:
        assert (await called(caller, a_callback(f"http://shop.example:{receiver.port}/"))).outcome == "succeeded"


async def test_with_a_proxy_names_are_the_proxys_and_literal_addresses_are_still_judged() -> None:
    async with Receiver() as proxy, a_caller((), proxy=proxy.url) as caller:
        assert (await called(caller, a_callback("http://shop.example/a?b"))).outcome == "succeeded"
        assert (await called(caller, a_callback("http://0x7f.1/"))).outcome == "fatal_failure"
    assert [request.path for request in proxy.received] == ["http://shop.example/a?b"]


# Secrets and certificates


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An authority, `ca`; by it `server` and `expired` for 127.0.0.1, `foreign` and `shop` for other hosts, `client`; `own`, by itself."""
    need_openssl()
    folder = tmp_path_factory.mktemp("tls")

    def openssl(*arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=folder, check=True, capture_output=True)

    def make(name: str, *options: str, days: int = 2) -> None:
        """By the authority; its extensions are those of a request that it only signs."""
        openssl(
            "req",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-keyout",
            f"{name}.key",
            "-out",
            f"{name}.csr",
            "-subj",
            f"/CN={name}",
            *options,
        )
        signer = ("-signkey", f"{name}.key") if name in ("ca", "own") else ("-CA", "ca.pem", "-CAkey", "ca.key", "-CAcreateserial")
        openssl("x509", "-req", "-in", f"{name}.csr", "-out", f"{name}.pem", "-days", str(days), "-copy_extensions", "copy", *signer)

    here = ("-addext", "subjectAltName=IP:127.0.0.1")
    make("ca", "-addext", "basicConstraints=critical,CA:TRUE", "-addext", "keyUsage=critical,keyCertSign")
    make("server", *here)
    make("client")
    make("foreign", "-addext", "subjectAltName=DNS:other.example")
    make("shop", "-addext", "subjectAltName=DNS:shop.example")
    make("own", *here)
    make("expired", *here, days=-1)
    return folder


def tls_of(certificates: Path, name: str = "server", *, asks: bool = False) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / f"{name}.pem", certificates / f"{name}.key")
    if asks:
        context.load_verify_locations(certificates / "ca.pem")
        context.verify_mode = ssl.CERT_REQUIRED
    return context


@pytest.fixture
def folder(tmp_path: Path, certificates: Path) -> Path:
    """The folder of 127.0.0.1, of the tenant `default`, with the authority in it."""
    folder = tmp_path / "default" / "127.0.0.1"
    folder.mkdir(parents=True)
    shutil.copy(certificates / "ca.pem", folder / "ca.pem")
    return folder


@pytest.mark.slow
async def test_a_secret_goes_to_its_own_host_over_tls_and_nowhere_else(tmp_path: Path, folder: Path, certificates: Path) -> None:
    (folder / "api-key").write_text("Bearer one\n")
    now_s = [100.0]
    hosts = CallbackHostSecretCache(str(tmp_path), now_s=lambda: now_s[0])
    headers = {"Authorization": secret("api-key")}
    names = {"other.example": ["127.0.0.1"]}
    async with a_caller(hosts=hosts, names=names) as caller, Receiver(tls=tls_of(certificates)) as receiver, Receiver() as plain:
        job = a_callback(receiver.url, headers=headers)
        assert (await called(caller, job)).outcome == "succeeded"
        (folder / "api-key").write_text("Bearer two")
        now_s[0] += 10
        assert (await called(caller, job)).outcome == "succeeded"
        assert [request.headers["Authorization"] for request in receiver.received] == ["Bearer one", "Bearer two"]
        assert receiver.connections == 1
        for elsewhere in (
            a_callback(plain.url, headers=headers),
            a_callback(receiver.url, headers=headers, tenant="other"),
            a_callback(f"https://other.example:{receiver.port}/", headers=headers),
            a_callback(receiver.url, headers={"Authorization": secret("password")}),
            a_callback(receiver.url, headers={"Authorization": secret("ca.pem")}),
        ):
            end = await called(caller, elsewhere)
            assert isinstance(end.error, dict)
            assert (end.outcome, end.endpoint, end.error["type"]) == ("retryable_failure", None, "secret-missing")
        assert len(receiver.received) == 2 and not plain.received


@pytest.mark.slow
async def test_a_401_is_retried_only_if_the_secret_file_has_changed(tmp_path: Path, folder: Path, certificates: Path) -> None:
    (folder / "key").write_text("old")
    hosts = CallbackHostSecretCache(str(tmp_path), now_s=lambda: 100.0)
    async with a_caller(hosts=hosts) as caller, Receiver([answer(401)], tls=tls_of(certificates)) as receiver:
        job = a_callback(receiver.url, headers={"Authorization": secret("key")})
        assert (await called(caller, job)).outcome == "fatal_failure"
        (folder / "key").write_text("new")
        assert [(await called(caller, job)).outcome for _ in range(2)] == ["retryable_failure", "fatal_failure"]
    assert [request.headers["Authorization"] for request in receiver.received] == ["old", "old", "new"]


@pytest.mark.parametrize(
    ("content", "value"),
    [
        (b"Bearer a b", "Bearer a b"),
        (b"a\r\n", "a"),
        (b"x" * 4_096 + b"\n", "x" * 4_096),
        (b"x" * 4_097, None),
        (b"", None),
        (b"\n", None),
        (b"a\nb", None),
        (b"a\n\n", None),
        (b"a\0", None),
        (b"a\x7f", None),
        (b"\xff", None),
    ],
)
def test_a_secret_is_one_line(tmp_path: Path, content: bytes, value: str | None) -> None:
    (tmp_path / "t" / "h").mkdir(parents=True)
    (tmp_path / "t" / "h" / "name").write_bytes(content)
    assert CallbackHostSecretCache(str(tmp_path)).get("t", "h").values.get("name") == value


def test_a_folder_that_cannot_be_read_is_not_taken_for_none_and_is_used_again_once_it_can(tmp_path: Path) -> None:
    now_s = 0.0
    hosts = CallbackHostSecretCache(str(tmp_path), now_s=lambda: now_s)
    folder = tmp_path / "t" / "h"
    folder.parent.mkdir()
    folder.symlink_to(folder)
    assert hosts.get("t", "h").fault
    folder.unlink()
    folder.mkdir()
    (folder / "client.pem").write_text("no certificate")
    now_s = 10.0
    assert hosts.get("t", "h").fault
    (folder / "client.pem").unlink()
    now_s = 20.0
    assert not hosts.get("t", "h").fault


@pytest.mark.parametrize("host", ["..", ".", "", "a/b", "A"])
def test_a_host_leads_nowhere_else(tmp_path: Path, host: str) -> None:
    (tmp_path / "t").mkdir()
    for folder in (tmp_path, tmp_path / "t"):
        (folder / "name").write_text("secret")
    assert not CallbackHostSecretCache(str(tmp_path)).get("t", host).values


@pytest.mark.quick
@pytest.mark.parametrize(
    ("name", "told"), [("expired", "expired"), ("foreign", "not valid for '127.0.0.1'"), ("own", "self-signed"), ("server", "")]
)
async def test_certificates_are_checked(tmp_path: Path, folder: Path, certificates: Path, name: str, told: str) -> None:
    async with a_caller(hosts=CallbackHostSecretCache(str(tmp_path))) as caller, Receiver(tls=tls_of(certificates, name)) as receiver:
        end = await called(caller, a_callback(receiver.url))
        if told:
            assert isinstance(end.error, dict)
            assert (end.outcome, end.endpoint, end.error["type"]) == ("retryable_failure", "unavailable", "tls")
            assert told in end.error["message"]
        else:
            assert end.outcome == "succeeded"
            unknown = await caller.call(a_callback(receiver.url, tenant="other"))
            assert isinstance(unknown, CallbackTransportFailure) and unknown.trouble == "tls", "its authority is another tenant's"


@pytest.mark.slow
@pytest.mark.parametrize("new_loop", [uvloop.new_event_loop, asyncio.new_event_loop], ids=["uvloop", "asyncio"])
@pytest.mark.parametrize("is_complete", [True, False])
@pytest.mark.parametrize(
    "whole", [answer(200, b"x" * 1_000_000), CHUNKED + b"a\r\n0123456789\r\n" * 20_000 + b"0\r\n\r\n"], ids=["length", "chunks"]
)
def test_a_long_response_over_tls_is_read_although_the_receiver_has_closed(
    tmp_path: Path, folder: Path, certificates: Path, whole: bytes, is_complete: bool, new_loop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The executor runs on uvloop, whose TLS layer drops unread data when the connection closes."""
    monkeypatch.setattr(exchange, "_PARSE_SLICE_S", 0)

    def reply(listener: socket.socket) -> None:
        with tls_of(certificates, "server").wrap_socket(listener.accept()[0], server_side=True) as connection:
            request = b""
            while not request.endswith(b"\r\n\r\n"):
                request += connection.recv(4_096)
            connection.sendall(whole if is_complete else whole[:-8])

    async def story() -> CallbackOutcomeReport:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(60)
            job = a_callback(f"https://127.0.0.1:{listener.getsockname()[1]}/", method="GET", timeout_s=60)
            async with a_caller(hosts=CallbackHostSecretCache(str(tmp_path))) as caller:
                return (await asyncio.gather(called(caller, job), asyncio.to_thread(reply, listener)))[0]

    with asyncio.Runner(loop_factory=new_loop) as runner:
        end = runner.run(story())
    assert (end.outcome, end.has_timed_out) == ("succeeded" if is_complete else "retryable_failure", False)


async def test_who_speaks_no_tls_is_said_to(caller: CallbackSender) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(65_536)
        await then_cut(OK)(writer)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        came = await caller.call(a_callback(f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}/"))
    assert isinstance(came, CallbackTransportFailure) and came.trouble == "tls" and "not permitted" not in came.message


@pytest.mark.parametrize("is_ahead", [False, True])
async def test_through_a_proxy_tls_is_spoken_with_the_receiver(is_ahead: bool, tmp_path: Path, folder: Path, certificates: Path) -> None:
    """CONNECT: the proxy sees a name and a port, and passes bytes on."""
    asked = []

    async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while part := await reader.read(65_536):
            writer.write(part)
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked.append((await reader.readuntil(b"\r\n\r\n")).split(b"\r\n")[0])
        onward = await asyncio.open_connection("127.0.0.1", receiver.port)
        writer.write(b"HTTP/1.1 200 Connected\r\n\r\n")
        await asyncio.gather(pipe(reader, onward[1]), pipe(onward[0], writer))

    shutil.copytree(folder, tmp_path / "default" / "shop.example")
    async with Receiver(tls=tls_of(certificates, "shop")) as receiver, await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        address = f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        async with a_caller((), hosts=CallbackHostSecretCache(str(tmp_path)), proxy=address) as caller:
            if is_ahead:
                receiver.tls.set_alpn_protocols(["http/1.1"])
                assert await caller.connect_ahead(ExpectedCall("default", "https://shop.example:443"), 30) is not None
            for _ in range(2):
                assert (await called(caller, a_callback("https://shop.example/a"))).outcome == "succeeded"
    assert asked == [b"CONNECT shop.example:443 HTTP/1.1"]


async def test_a_certificate_of_ours_is_shown_to_the_host_that_asks_for_it(tmp_path: Path, folder: Path, certificates: Path) -> None:
    hosts = CallbackHostSecretCache(str(tmp_path))
    async with a_caller(hosts=hosts) as caller, Receiver(tls=tls_of(certificates, asks=True)) as receiver:
        assert (await called(caller, a_callback(receiver.url))).endpoint == "failure"
        (folder / "client.pem").write_bytes((certificates / "client.pem").read_bytes() + (certificates / "client.key").read_bytes())
        hosts.forget()
        for _ in range(3):
            assert (await called(caller, a_callback(receiver.url))).outcome == "succeeded"
            hosts.forget()
        assert receiver.connections == 1, "files that are the same keep their connections"
        for rubbish in (b"", b"rubbish"):
            (folder / "ca.pem").write_bytes(rubbish)
            hosts.forget()
            end = await called(caller, a_callback(receiver.url))
            assert isinstance(end.error, dict) and end.error["type"] == "secret-missing", "never the system's authorities instead"


async def test_an_authority_without_key_usage_is_trusted_under_the_defaults_of_python_3_13(
    tmp_path: Path, folder: Path, certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def strict_context(create: Any = ssl.create_default_context, **options: Any) -> ssl.SSLContext:
        context = create(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict_context)
    plain = ["openssl", "req", "-x509", "-key", "ca.key", "-subj", "/CN=ca", "-out", str(folder / "ca.pem")]
    await asyncio.to_thread(subprocess.run, plain, cwd=certificates, check=True, capture_output=True)
    async with a_caller(hosts=CallbackHostSecretCache(str(tmp_path))) as caller, Receiver(tls=tls_of(certificates)) as receiver:
        assert (await called(caller, a_callback(receiver.url))).outcome == "succeeded"


@pytest.mark.parametrize(
    "name",
    ["aiohttp.connector.BaseConnector._get", "aiohttp.client_proto.ResponseHandler.set_response_params"],
    ids=["connector", "handler"],
)
async def test_no_call_is_made_with_an_aiohttp_that_lacks_a_private_name(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.delattr(name)
    with pytest.raises(RuntimeError, match=f"has changed {name.rpartition('.')[2]};"):
        await a_caller().__aenter__()


async def test_a_job_may_ask_for_a_content_coding(caller: CallbackSender) -> None:
    async with Receiver() as receiver:
        await caller.call(a_callback(receiver.url, headers={"accept-encoding": "gzip"}))
    assert [value for name, value in receiver.received[0].headers.items() if name.lower() == "accept-encoding"] == ["gzip"]


@pytest.mark.slow
async def test_certificates_and_keys_may_have_a_byte_order_mark_and_crlf(tmp_path: Path, folder: Path, certificates: Path) -> None:
    for name, parts in {"ca.pem": ["ca.pem"], "client.pem": ["client.pem", "client.key"]}.items():
        (folder / name).write_text("".join((certificates / part).read_text() for part in parts), "utf-8-sig", newline="\r\n")
    async with a_caller(hosts=CallbackHostSecretCache(str(tmp_path))) as caller, Receiver(tls=tls_of(certificates, asks=True)) as receiver:
        assert (await called(caller, a_callback(receiver.url))).outcome == "succeeded"
