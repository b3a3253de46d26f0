"""HTTP itself: paths, methods, headers, sizes, and what comes down a raw socket."""

from __future__ import annotations

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.harness.serving import NOW_MS, ServedNode, serving
from tests.harness.skips import compiled_or_skip
from wheelsched.api import connection
from wheelsched.client import AsyncClient
from wheelsched.core.limits import REQUEST_BYTES_MAX


@pytest.mark.parametrize(
    "path",
    [
        "/",
        "/nope",
        "/v1",
        "/v1/",
        "/v1/job",
        "/v1/jobs/a/b",
        "/v1/jobs/a:nope",
        "/v1/jobs/a/b/c",
        "//v1/jobs",
        "/V1/jobs",
        "/v1/queues/a/b",
    ],
)
async def test_an_unknown_path_is_a_404(path: str) -> None:
    async with serving() as api:
        answer = await api.call("GET", path)
        assert (answer.status, answer.json["code"]) == (404, "not-found")


@pytest.mark.parametrize(
    ("method", "path", "allow"),
    [
        ("PUT", "/v1/jobs", "GET, HEAD, POST"),
        ("POST", "/v1/jobs/x", "DELETE, GET, HEAD, PATCH"),
        ("GET", "/v1/jobs/x:run", "POST"),
        ("POST", "/v1/queues/x", "DELETE, GET, HEAD, PATCH, PUT"),
        ("GET", "/v1/queues/x:claim", "POST"),
        ("OPTIONS", "/v1/claims", "POST"),
        ("POST", "/livez", "GET, HEAD"),
        ("TRACE", "/v1/jobs:batch", "POST"),
    ],
)
async def test_a_wrong_method_is_a_405_with_allow(method: str, path: str, allow: str) -> None:
    async with serving() as api:
        answer = await api.call(method, path)
        assert (answer.status, answer.json["code"], answer.headers["allow"]) == (405, "method-not-allowed", allow)


async def test_head_is_get_without_a_body() -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.request("HEAD", "/v1/jobs")
        head = await wire.answer(is_head=True)
        wire.request("GET", "/v1/jobs")
        got = await wire.answer()
        assert head.status == 200 and head.headers["content-length"] == str(len(got.body))


@pytest.mark.parametrize(
    ("content_type", "status"),
    [
        ("application/json", 201),
        ("application/json; charset=utf-8", 201),
        ('Application/JSON;charset="UTF-8"', 201),
        ("application/json; charset=latin-1", 415),
        ("text/plain", 415),
        ("application/x-www-form-urlencoded", 415),
        ("", 415),
        ("application/merge-patch+json", 415),
    ],
)
async def test_media_types(content_type: str, status: int) -> None:
    async with serving() as api:
        answer = await api.call("POST", "/v1/jobs", {"queue": "mail"}, Content_Type=content_type)
        assert answer.status == status
        if status == 415:
            assert answer.json["code"] == "unsupported-media-type"


async def test_a_body_without_a_media_type_is_json_and_none_is_compressed() -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.request("POST", "/v1/jobs", b'{"queue":"mail"}')
        assert (await wire.answer()).status == 201
        assert (await api.call("POST", "/v1/jobs", b"\x1f\x8b", Content_Encoding="gzip")).status == 415


@pytest.mark.parametrize(
    ("accept", "status"),
    [
        ("*/*", 200),
        ("application/json", 200),
        ("application/*", 200),
        ("text/html, */*;q=0.1", 200),
        ("text/html", 406),
        ("application/xml", 406),
        ("application/json;q=0", 406),
        ("*/*, application/json;q=0", 406),
        ("*/*;q=0, application/json", 200),
        ("", 200),
        ("APPLICATION/JSON;v=1", 200),
        ("text/html;q=x,*/*;q=0.0", 406),
    ],
)
async def test_accept(accept: str, status: int) -> None:
    async with serving() as api:
        answer = await api.call("GET", "/v1/jobs", Accept=accept)
        assert answer.status == status
        if status == 406:
            assert answer.json["code"] == "not-acceptable"
        assert (await api.call("GET", "/livez", Accept=accept)).status == 200


async def test_request_ids_are_echoed_or_made() -> None:
    async with serving() as api:
        assert (await api.call("GET", "/livez", X_Request_Id="abc-1")).headers["x-request-id"] == "abc-1"
        made = set()
        for bad in ("", "a b", "x" * 129, "\u00fc"):
            made.add((await api.call("GET", "/livez", X_Request_Id=bad)).headers["x-request-id"])
        assert len(made) == 4 and all(re.fullmatch(r"req_[0-9a-f]{16}", text) for text in made)
        missing = await api.call("GET", "/nope", X_Request_Id="abc-2")
        assert missing.json["request_id"] == missing.headers["x-request-id"] == "abc-2"
        answer = await api.call("GET", "/livez")
        assert answer.headers["x-content-type-options"] == "nosniff" and answer.headers["date"] == "Fri, 15 Jan 2027 08:00:00 GMT"


async def test_unknown_query_parameters_are_named() -> None:
    async with serving() as api:
        for method, path in (("POST", "/v1/jobs?dry_run=1"), ("GET", "/v1/queues/a?x="), ("GET", "/status?x=1"), ("GET", "/v1/clock?x")):
            answer = await api.call(method, path, {"queue": "a"} if method == "POST" else None)
            assert answer.status == 400 and answer.pointers[0] == "?" + re.split("[=?]", path)[1]
        assert (await api.call("GET", "/livez?probe=1")).status == 200


async def test_request_sizes_are_bounded_inclusively() -> None:
    async with serving() as api:
        body = b'{"queue":"mail"}'
        for size, status in ((REQUEST_BYTES_MAX, 201), (REQUEST_BYTES_MAX + 1, 413)):
            answer = await api.call("POST", "/v1/jobs", body + b" " * (size - len(body)))
            assert answer.status == status
        assert answer.json["code"] == "payload-too-large"
        wire = await api.wire()
        wire.send(b"POST /v1/jobs HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
        for _ in range(17):
            wire.send(b"10000\r\n" + b" " * 65_536 + b"\r\n")
        assert (await wire.answer()).status == 413


async def test_headers_are_bounded_inclusively() -> None:
    async with serving() as api:
        for over, status in ((0, 200), (1, 413), (5_000, 413), (100_000, 413)):
            wire = await api.wire()
            lines = b"Host: test\r\nX-Pad: \r\nX-More: 1\r\n"
            pad = b"x" * (16_384 - len(lines) + over)
            wire.send(b"GET /livez HTTP/1.1\r\nHost: test\r\nX-Pad: " + pad + b"\r\nX-More: 1\r\n\r\n")
            answer = await wire.answer()
            assert answer.status == status, (over, answer.body)
            if status == 413:
                assert answer.json["code"] == "payload-too-large" and await wire.end() == b""


@pytest.mark.parametrize(
    "lines",
    [
        b"nonsense\r\n\r\n",
        b"GET\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost : a\r\n\r\n",
        b"GET /livez HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"GET /livez HTTP/1.1\r\nHost: a\r\nContent-Length: x\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
        b"GET /li vez HTTP/1.1\r\nHost: a\r\n\r\n",
        b"POST /v1/jobs HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: a\r\nX: a\x00b\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: a\r\n folded: 1\r\n\r\n",
        b"POST /v1/jobs HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nxyz\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    ],
)
async def test_lines_that_are_no_request_are_a_400_and_a_close(lines: bytes) -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.send(lines)
        answer = await wire.answer()
        assert (answer.status, answer.headers["connection"]) == (400, "close"), answer.body
        assert answer.json["code"] == "invalid-request"
        rest = await wire.end()
        assert rest == b"" or rest.startswith(b"HTTP/1.1 400"), rest
        assert (await api.call("GET", "/livez")).status == 200


async def test_pipelined_requests_are_answered_in_order() -> None:
    async with serving() as api:
        wire = await api.wire()
        for n in range(100):
            wire.request("POST", "/v1/jobs", b'{"queue":"mail","payload":%d}' % n)
        wire.request("GET", "/nope")
        for n in range(100):
            assert (await wire.answer()).json["payload"] == n
        assert (await wire.answer()).status == 404
        wire.send(b"garbage\r\n\r\n")
        assert (await wire.answer()).status == 400
        assert await wire.end() == b""


@pytest.mark.parametrize(
    ("begun", "status"),
    [
        (b"GET /livez HTTP/1.1\r\nHost: test\r\n", 413),
        (b"POST /v1/jobs HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n", 400),
    ],
    ids=["headers", "trailers"],
)
async def test_lines_without_an_end_are_not_collected(begun: bytes, status: int) -> None:
    async with serving() as api, asyncio.timeout(10):
        wire = await api.wire()
        wire.send(begun + b"X: %b\r\n" % (b"x" * 8_000) * 100)
        answer = await wire.answer()
        assert answer.status == status and "exceed the limit of 16384 bytes" in answer.json["detail"]


async def test_little_is_read_of_what_waits_behind_a_long_poll() -> None:
    job = b'{"queue":"mail"%b}' % (b" " * 200_000)
    async with serving() as api, asyncio.timeout(20):
        wire = await api.wire()
        wire.request("POST", "/v1/queues/other:claim", b'{"wait_s":20}')
        for _ in range(20):
            wire.request("POST", "/v1/jobs", job)
        for _ in range(50):  # as many turns of the loop, in which it could read on
            await api.call("GET", "/livez")
        assert max(len(each._messages) for each in api.server._connections) <= 4
        await api.call("POST", "/v1/jobs", {"queue": "other"})
        assert [(await wire.answer()).status for _ in range(21)] == [200] + [201] * 20


@pytest.mark.parametrize("name", [b"Authorization", b"Wheelsched-Tenant"])
async def test_who_calls_is_said_once(name: bytes) -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.send(b'POST /v1/jobs HTTP/1.1\r\nHost: test\r\n%bContent-Length: 13\r\n\r\n{"queue":"q"}' % ((name + b": default\r\n") * 2))
        assert (await wire.answer()).status == 400


@pytest.mark.parametrize("other", [b"", b"X-Odd: 1\r\n"], ids=["plain", "not plain"])
async def test_a_body_that_comes_later_and_looks_like_a_request_is_none(other: bytes) -> None:
    inner = b'POST /v1/jobs HTTP/1.1\r\nHost: test\r\nContent-Length: 16\r\n\r\n{"queue":"mail"}'
    head = b"POST /v1/jobs HTTP/1.1\r\nHost: test\r\n%bContent-Length: %d\r\n\r\n" % (other, len(inner))
    async with serving() as api:
        wire = await api.wire()
        for pieces, status in (([inner], 201), ([head, inner], 400), ([inner], 201), ([head[:10], inner], 400)):
            for piece in pieces:
                wire.send(piece)
                await api.call("GET", "/healthz")  # by then it has been read
            assert (await wire.answer()).status == status
        assert len((await api.call("GET", "/v1/jobs")).json["jobs"]) == 2


async def test_a_read_does_not_take_a_connection_off_the_fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    compiled_or_skip("heads")
    parsed = []
    monkeypatch.setattr(connection, "_fault_of_headers", lambda message: parsed.append(message.method))
    create = b'POST /v1/jobs HTTP/1.1\r\nHost: test\r\nContent-Length: 16\r\n\r\n{"queue":"mail"}'
    listing = b"GET /v1/jobs?queue=mail HTTP/1.1\r\nHost: test\r\n\r\n"
    async with serving() as api:
        wire = await api.wire()
        for request, status in ((listing, 200), (create, 201), (create.replace(b"POST", b"PUT"), 405)):
            wire.send(request)
            assert (await wire.answer()).status == status
        assert parsed == []
        wire.send(listing.replace(b"Host", b"X-Odd: 1\r\nHost"))
        assert len((await wire.answer()).json["jobs"]) == 1
        assert parsed == ["GET"]


async def test_the_requests_of_a_producer_and_a_worker_take_the_fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    compiled_or_skip("heads")
    parsed = []
    monkeypatch.setattr(connection, "_fault_of_headers", lambda message: parsed.append(message.path))
    async with serving() as api, AsyncClient(f"http://127.0.0.1:{api.server.port}") as client:
        await client.queues.set("mail", retention_s=60)
        await client.jobs.create("mail")
        (job,) = await client.claim("mail", slots=4, enforces_timeouts=True)
        await client.complete(job.lease_token)
        assert (await client.jobs.get(job.job_id)).status == "SUCCEEDED"
    assert parsed == []


async def test_a_half_closed_connection_is_answered() -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.request("POST", "/v1/jobs", b'{"queue":"mail"}')
        wire.request("GET", "/v1/jobs")
        wire.writer.write_eof()
        assert (await wire.answer()).status == 201
        assert len((await wire.answer()).json["jobs"]) == 1
        assert await wire.end() == b""


@pytest.mark.parametrize("tail", [b"Content-Length: 100\r\n\r\n{}", b"Transfer-Encoding: chunked\r\n\r\n5\r\n{}"])
async def test_a_body_that_ends_early_creates_nothing(tail: bytes) -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.send(b"POST /v1/jobs HTTP/1.1\r\nHost: a\r\n" + tail)
        wire.writer.write_eof()
        answer = await wire.answer()
        assert answer.status == 400 and await wire.end() == b""
        assert api.node.proposals == 0


async def test_a_body_in_pieces_and_chunks_is_put_together() -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.send(b"POST /v1/jobs HTTP/1.1\r\nHost: a\r\nContent-Length: 16\r\nExpect: 100-continue\r\n\r\n")
        assert (await wire.answer()).status == 100
        for byte in b'{"queue":"mail"}':
            wire.send(bytes((byte,)))
            await wire.writer.drain()
        assert (await wire.answer()).status == 201
        wire.send(b'POST /v1/jobs HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n{"q\r\nd\r\nueue":"mail"}\r\n0\r\n\r\n')
        assert (await wire.answer()).status == 201


async def test_connections_are_kept_or_closed_as_asked() -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.request("GET", "/livez", Connection="close")
        assert (await wire.answer()).headers["connection"] == "close"
        assert await wire.end() == b""
        old = await api.wire()
        old.send(b"GET /livez HTTP/1.0\r\n\r\n")
        assert (await old.answer()).headers["connection"] == "close" and await old.end() == b""
        kept = await api.wire()
        for _ in range(2):
            kept.send(b"GET /livez HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
            assert (await kept.answer()).headers["connection"] == "keep-alive"
        absolute = await api.wire()
        absolute.send(b"GET http://a/livez HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        assert (await absolute.answer()).status == 200


async def test_a_request_that_does_not_arrive_and_an_idle_connection_are_ended() -> None:
    """By the server's sweep, its deadlines moved into the past."""
    async with serving() as api:
        slow, idle, busy = await api.wire(), await api.wire(), await api.wire()
        slow.send(b"GET /livez HTTP/1.1\r\nHost:")
        idle.request("GET", "/livez")
        await idle.answer()
        busy.request("POST", "/v1/queues/mail:claim", b'{"wait_s":60}')
        await api.node.waiting.wait()
        now_s = asyncio.get_running_loop().time()
        for item in api.server._connections:
            if item.deadline_s:
                left_s = item.deadline_s - now_s
                assert left_s <= connection.IDLE_S
                item.deadline_s = 1e-9
        api.server._sweep()
        assert await slow.end() == b"" and await idle.end() == b""
        await api.create()
        assert len((await busy.answer()).json["jobs"]) == 1


async def test_a_slow_body_is_refused() -> None:
    async with serving() as api:
        api.server.arrive_s = 0.0
        wire = await api.wire()
        wire.send(b"POST /v1/jobs HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\n{")
        answer = await wire.answer()
        assert answer.status == 400 and "did not arrive" in answer.json["detail"] and await wire.end() == b""


async def test_large_bodies_have_a_bound_together_until_they_are_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sixty importers at once would else fill the memory. Who announces too much is told before it is sent; small calls go on, and
    so do other tenants."""
    monkeypatch.setattr(connection, "BODIES_BYTES_MAX", 2_000_000)
    batch = json.dumps({"jobs": [{"queue": "mail", "payload": "x" * 60_000}] * 10}).encode()
    lines = b"POST /v1/jobs:batch HTTP/1.1\r\nHost: a\r\n%b\r\nExpect: 100-continue\r\n\r\n"
    head = lines % (b"Content-Length: %d" % len(batch))
    node, proposed, go_on = ServedNode(), asyncio.Event(), asyncio.Event()

    async def hold(commands: object) -> None:
        proposed.set()
        await go_on.wait()

    node.before_propose = hold
    async with serving(node) as api:
        first, second, chunked, other = [await api.wire() for _ in range(4)]
        for wire in (first, second):  # to announce a body takes no room
            wire.send(head)
            assert (await wire.answer()).status == 100
        await api.call("PUT", "/v1/tenants/other", {})
        first.send(batch)
        await proposed.wait()  # whole, and not on disk yet
        chunked.send(lines % b"Transfer-Encoding: chunked" + b"%x\r\n%b\r\n0\r\n\r\n" % (len(batch), batch))
        assert [(await chunked.answer()).status for _ in range(2)] == [100, 503]
        third = await api.wire()
        third.send(head)
        answer = await third.answer()
        assert (answer.status, answer.json["code"], answer.headers["retry-after"]) == (503, "unavailable", "1")
        other.send(head.replace(b"Host:", b"Wheelsched-Tenant: other\r\nHost:"))
        assert (await other.answer()).status == 100
        assert (await api.call("POST", "/v1/queues/mail:claim", {})).status == 200
        go_on.set()
        assert (await first.answer()).status == 200
        gone = await api.wire()
        gone.send(head)
        assert (await gone.answer()).status == 100
        gone.writer.write_eof()
        assert (await gone.answer()).status == 400
        assert not api.server.body_bytes


async def test_connections_beyond_the_bound_are_answered_503() -> None:
    node = ServedNode({"http": {"connections_max": 2}})
    async with serving(node) as api:
        first, second, third = await api.wire(), await api.wire(), await api.wire()
        for wire in (first, second):
            wire.request("GET", "/livez")
            assert (await wire.answer()).status == 200
        third.request("GET", "/v1/queues")
        answer = await third.answer()
        assert (answer.status, answer.json["code"], answer.headers["retry-after"]) == (503, "unavailable", "1")
        assert await third.end() == b""
        first.close()
        while api.server.statistics().connections > 1:
            second.request("GET", "/livez")
            await second.answer()
        assert (await api.call("GET", "/v1/queues")).status == 200
        assert api.server.statistics().refused_connections == 1


@pytest.mark.slow
async def test_draining_lets_calls_under_way_end() -> None:
    node = ServedNode()
    go_on, arrived = asyncio.Event(), asyncio.Event()

    async def hold(commands: object) -> None:
        arrived.set()
        await go_on.wait()

    node.before_propose = hold
    async with serving(node) as api:
        idle, last, busy = await api.wire(), await api.wire(), await api.wire()
        for wire in (idle, last):
            wire.request("GET", "/readyz")
            assert (await wire.answer()).status == 200
        busy.request("POST", "/v1/jobs", b'{"queue":"mail"}')
        await arrived.wait()
        draining = asyncio.get_running_loop().create_task(api.server.drain(10))
        await asyncio.sleep(0)
        last.request("GET", "/livez")  # on its way when the drain began
        answer = await last.answer()
        assert (answer.status, answer.headers["connection"]) == (200, "close")
        assert await idle.end() == b""
        assert not draining.done()
        go_on.set()
        answer = await busy.answer()
        assert (answer.status, answer.headers["connection"]) == (201, "close")
        await draining


# --- probes, metrics, time ------------------------------------------------------------------------------------------------------


async def test_probes_and_status() -> None:
    async with serving() as api:
        assert (await api.call("GET", "/livez")).json == {"status": "ok"}
        assert (await api.call("GET", "/readyz")).json == {"ready": True, "reasons": []}
        api.node.reasons = ("store not writable",)
        answer = await api.call("GET", "/readyz")
        assert (answer.status, answer.json) == (503, {"ready": False, "reasons": ["store not writable"]})
        assert (await api.call("GET", "/status")).json["node"] == "n1"


async def test_metrics_tell_calls_by_route_and_status() -> None:
    async with serving() as api:
        await api.create()
        await api.call("POST", "/v1/jobs", {})
        await api.call("GET", "/nope")
        answer = await api.call("GET", "/metrics")
        text = answer.body.decode()
        assert answer.headers["content-type"].startswith("text/plain") and "\nwheelsched_jobs_created_total 1.0\n" in text
        assert 'wheelsched_http_requests_total{method="POST",path="/v1/jobs",status="201"} 1.0\n' in text
        assert 'wheelsched_http_requests_total{method="POST",path="/v1/jobs",status="400"} 1.0\n' in text
        assert 'wheelsched_http_requests_total{method="",path="",status="404"} 1.0\n' in text
        names = {family.name for family in text_string_to_metric_families(text)}
        assert {"wheelsched_http_requests", "wheelsched_http_request_seconds", "wheelsched_http_connections"} <= names


async def test_time_travel() -> None:
    async with serving() as api:
        job = await api.create(delay_s=3600)
        assert (await api.call("GET", "/v1/clock")).json == {"now": "2027-01-15T08:00:00Z"}
        assert (await api.call("POST", "/v1/clock:advance", {"by_s": 3600})).json == {"now": "2027-01-15T09:00:00Z"}
        assert (await api.call("GET", f"/v1/jobs/{job['job_id']}")).json["status"] == "QUEUED"
        assert (await api.call("POST", "/v1/clock:advance", {"to": "2027-01-15T09:00:00.5Z"})).json == {"now": "2027-01-15T09:00:00.500Z"}
        bad: list[Any] = [
            {},
            {"by_s": 1, "to": "2028-01-15T08:00:00Z"},
            {"by_s": -1},
            {"to": "2027-01-15T08:00:00Z"},
            {"to": "soon"},
            {"by_s": 1e300},
        ]
        for body in bad:
            assert (await api.call("POST", "/v1/clock:advance", body)).status == 400, body
        assert api.node.clock.wall_ms() == NOW_MS + 3_600_500


async def test_a_real_clock_does_not_travel() -> None:
    async with serving(ServedNode(virtual=False)) as api:
        for method, path, body in (("GET", "/v1/clock", None), ("POST", "/v1/clock:advance", {"by_s": 1})):
            answer = await api.call(method, path, body)
            assert (answer.status, answer.json["code"]) == (404, "not-found")


@pytest.mark.parametrize("path", ["/v1/audit", "/v1/jobs"])
async def test_a_range_that_ends_at_the_epoch_is_empty(path: str) -> None:
    async with serving() as api:
        await api.create()
        await api.call("POST", "/v1/queues/mail:pause")
        answer = await api.call("GET", f"{path}?to=1970-01-01T00:00:00Z")
    assert answer.status == 200 and not any(answer.json.values())


async def test_http_1_0_gets_no_interim_response() -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.send(b"POST /v1/jobs HTTP/1.0\r\nExpect: 100-continue\r\nContent-Length: 16\r\n\r\n")
        await api.call("GET", "/livez")  # by now the server waits for the body
        wire.send(b'{"queue":"mail"}')
        assert (await wire.answer()).status == 201


async def test_http_1_0_with_chunks_ends_its_connection() -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.send(
            b'POST /v1/jobs HTTP/1.0\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n10\r\n{"queue":"mail"}\r\n0\r\n\r\n'
        )
        assert (await wire.answer()).headers["connection"] == "close" and await wire.end() == b""


@pytest.mark.parametrize("path", ["/v1/queues/a%2Db/dead%2dletters:discard", "/v1/%71ueues/a-b/dead-letters%3Adiscard"])
async def test_escapes_that_change_no_meaning_are_accepted(path: str) -> None:
    async with serving() as api:
        await api.create(queue="a-b")
        assert (await api.call("POST", path, {"all": True})).json == {"discarded": 0}
        assert len((await api.call("POST", "/v1/queues/a-b%3aclaim", {"wait_s": 5})).json["jobs"]) == 1
        assert (await api.call("GET", "/v1/dead%2Dletters")).status == 200
        assert (await api.call("GET", "/v1/queues/a%252Db")).status == 400


@pytest.mark.parametrize("body_comes_later", [False, True])
@pytest.mark.parametrize("behind", [b"", b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n"], ids=["alone", "pipelined"])
async def test_an_offer_of_http_2_ends_the_connection_only_if_a_request_behind_it_was_lost(behind: bytes, body_comes_later: bool) -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.send(b"POST /v1/jobs HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: h2c\r\nContent-Length: 16\r\n\r\n")
        if body_comes_later:
            await api.call("GET", "/livez")
        wire.send(b'{"queue":"mail"}' + behind)
        answer = await wire.answer()
        assert (answer.status, answer.headers.get("connection")) == (201, "close" if behind else None)
        if not behind:
            wire.request("GET", "/livez")
            assert (await wire.answer()).status == 200


async def test_several_accept_lines_are_one_list() -> None:
    async with serving() as api:
        wire = await api.wire()
        wire.send(b"GET /v1/queues HTTP/1.1\r\nHost: a\r\nAccept: text/html\r\nAccept: application/json\r\n\r\n")
        assert (await wire.answer()).status == 200


async def test_a_compressed_blob_is_rejected(tmp_path: Path) -> None:
    async with serving(ServedNode({"blobs": {"url": tmp_path.as_uri()}})) as api:
        assert (await api.call("POST", "/v1/blobs", b"bytes", Content_Encoding="gzip")).status == 415
        assert (await api.call("POST", "/v1/blobs", b"bytes", Content_Encoding="identity")).status == 201


@pytest.mark.parametrize(
    ("prefix", "start"),
    [("/sched", "/sched"), ("/a/b/", "/a/b"), ("/", ""), ("//example.org", ""), ("https://example.org", ""), ("/\\a", "")],
)
async def test_location_starts_with_the_prefix_that_a_proxy_names(prefix: str, start: str) -> None:
    async with serving() as api:
        answer = await api.call("POST", "/v1/jobs", {"queue": "mail"}, X_Forwarded_Prefix=prefix)
        assert answer.headers["location"] == f"{start}/v1/jobs/{answer.json['job_id']}"


async def test_a_traceparent_of_a_later_version_is_kept_as_version_00() -> None:
    fields = "-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    async with serving() as api:
        for given in (f"01{fields}-more", f"01{fields}", f"01{fields}more", f"00{fields}-more"):
            await api.call("POST", "/v1/jobs", {"queue": "mail"}, traceparent=given)
        assert [job.get("traceparent") for job in await api.claim(max=100)] == [f"00{fields}", f"00{fields}", None, None]


@pytest.mark.parametrize("name", ["_buffer_paused", "_pause_reading_for_buffer", "_drain_helper"])
async def test_a_node_does_not_start_with_an_aiohttp_that_lacks_a_private_name(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(connection.BaseProtocol, name)
    with pytest.raises(connection.UnsupportedAiohttp, match=f"{name}.*pip install aiohttp=="):
        connection.check_aiohttp(asyncio.get_running_loop())


def test_the_start_up_check_covers_every_private_name_and_names_the_lowest_allowed_aiohttp() -> None:
    used = set(re.findall(r"self\.(_\w+)", Path(connection.__file__).read_text()))
    assert used & set(vars(connection.BaseProtocol)) == set(connection._PRIVATE_NAMES)
    assert f'"aiohttp>={connection.AIOHTTP_LOWEST},' in (Path(__file__).parents[3] / "pyproject.toml").read_text()


@pytest.mark.parametrize("codings", [b"gzip, chunked", b"gzip\r\nTransfer-Encoding: chunked"])
async def test_a_transfer_coding_other_than_chunked_is_rejected(codings: bytes, tmp_path: Path) -> None:
    async with serving(ServedNode({"blobs": {"url": tmp_path.as_uri()}})) as api:
        wire = await api.wire()
        wire.send(b"POST /v1/blobs HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: %b\r\n\r\n1\r\nx\r\n0\r\n\r\n" % codings)
        assert (await wire.answer()).status == (400 if b"\n" in codings else 501)


@pytest.mark.parametrize(("http", "idle_s"), [({}, 75), ({"behind_proxy": True}, 620), ({"behind_proxy": True, "idle_s": 900}, 900)])
async def test_an_idle_connection_outlasts_that_of_a_load_balancer(http: dict[str, Any], idle_s: float) -> None:
    async with serving(ServedNode({"http": http})) as api:
        wire = await api.wire()
        wire.request("GET", "/livez")
        before_s = asyncio.get_running_loop().time()
        await wire.answer()
        (idle,) = api.server._connections
        assert before_s + idle_s <= idle.deadline_s <= asyncio.get_running_loop().time() + idle_s
