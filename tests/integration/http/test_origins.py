"""Who may knock: calls for pages of other sites, and names that were made to point here. All over the real server."""

from __future__ import annotations

import pytest

from tests.harness.serving import ServedNode, Serving, serving
from wheelsched.api.routes import ROUTES

pytestmark = pytest.mark.slow

JOB = b'{"queue":"mail"}'


def node_with(**http: tuple[str, ...]) -> ServedNode:
    return ServedNode({"http": http})


async def status_of(api: Serving, method: str, target: str, *lines: str, body: bytes = b"") -> int:
    """Of a request with these header lines and no others."""
    wire = await api.wire()
    size = [f"Content-Length: {len(body)}"] if body else []
    wire.send("\r\n".join((f"{method} {target} HTTP/1.1", *lines, *size, "\r\n")).encode() + body)
    answer = await wire.answer(is_head=method == "HEAD")
    if answer.status == 403 and method != "HEAD":
        assert answer.json["code"] == "forbidden" and "add it" in answer.json["detail"]
    return answer.status


@pytest.mark.parametrize(
    "lines",
    [
        ["Sec-Fetch-Site: cross-site", "Origin: https://evil.example"],
        ["Sec-Fetch-Site: cross-site"],
        ["Sec-Fetch-Site: same-site", "Origin: http://localhost:3000"],
        ["Sec-Fetch-Site: cross-site", "Origin: null"],
        ["Sec-Fetch-Site: none", "Sec-Fetch-Site: cross-site"],
        ["Origin: https://evil.example"],
        ["Origin: null"],
        ["Origin:"],
        ["Origin: http://localhost:8080", "Origin: https://evil.example"],
        ["Origin: http://localhost"],
        ["Origin: http://localhost:80800"],
        ["Origin: http://localhost:8080.evil.example"],
        ["Origin: http://localhost:8080@evil.example"],
    ],
)
async def test_a_page_of_another_site_changes_nothing(lines: list[str]) -> None:
    async with serving() as api:
        assert await status_of(api, "POST", "/v1/jobs", "Host: localhost:8080", *lines, body=JOB) == 403
        assert api.node.proposals == 0
        assert await status_of(api, "GET", "/v1/jobs", "Host: localhost:8080", *lines) == 200


async def test_every_call_that_changes_something_is_closed_to_other_sites() -> None:
    """With and without a body; what is wrong with the call otherwise is not told."""
    async with serving() as api:
        for route in ROUTES:
            if route.method != "GET":
                path = route.path.replace("{", "").replace("}", "")
                for body in (b"", b"{", JOB):
                    lines = ("Host: localhost:8080", "Sec-Fetch-Site: cross-site", "Content-Type: text/plain")
                    assert await status_of(api, route.method, path, *lines, body=body) == 403, route
        assert api.node.proposals == 0


async def test_what_is_not_there_is_told_to_anybody() -> None:
    async with serving() as api:
        for method, path, status in (("POST", "/nope", 404), ("PUT", "/v1/jobs", 405), ("OPTIONS", "/v1/jobs", 405)):
            assert await status_of(api, method, path, "Host: evil.example", "Sec-Fetch-Site: cross-site") == status


@pytest.mark.parametrize(
    "lines",
    [
        ["Host: localhost:8080"],
        ["Host: localhost:8080", "Sec-Fetch-Site: same-origin", "Origin: http://localhost:8080"],
        ["Host: localhost:8080", "Sec-Fetch-Site: none"],
        # A proxy that names the node by its address: the browser knows better than `Host`.
        ["Host: 127.0.0.1:8080", "Sec-Fetch-Site: same-origin", "Origin: https://jobs.example.org"],
        ["Host: 10.0.0.1:8080", "Origin: http://10.0.0.1:8080"],
        ["Host: Scheduler", "Origin: http://scheduler"],
        ["Host: scheduler", "Origin: https://scheduler:443"],
        ["Host: [::1]:8080", "Origin: http://[::1]:8080"],
        ["Host: [fd00::1]", "Origin: http://[fd00::1]"],
    ],
)
async def test_who_is_no_browser_or_stays_on_its_own_site_may_call(lines: list[str]) -> None:
    async with serving() as api:
        assert await status_of(api, "POST", "/v1/jobs", *lines, body=JOB) == 201


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost", 200),
        ("LOCALHOST:8080", 200),
        ("localhost.", 200),
        ("scheduler:8080", 200),
        ("", 200),
        ("127.0.0.1:8080", 200),
        ("10.0.0.1", 200),
        ("[::1]", 200),
        ("[::1]:8080", 200),
        ("[::ffff:127.0.0.1]:8080", 200),
        ("jobs.example.org", 200),
        ("Jobs.Example.ORG:8443", 200),
        ("jobs.example.org.", 200),
        ("jobs.example.org.:80", 200),
        ("rebound.example", 403),
        ("rebound.example:8080", 403),
        ("rebound.example.", 403),
        ("REBOUND.example", 403),
        ("127.0.0.1.rebound.example", 403),
        ("xjobs.example.org", 403),
        ("a.jobs.example.org", 403),
        ("x:1@rebound.example", 403),
        ("1.2.3", 403),
        ("localhost.rebound.example:8080", 403),
    ],
)
async def test_a_name_that_the_node_does_not_know_is_refused(host: str, status: int) -> None:
    async with serving(node_with(host_names=("jobs.example.org",))) as api:
        for method, path in (("GET", "/v1/jobs"), ("HEAD", "/v1/jobs"), ("GET", "/metrics"), ("GET", "/livez")):
            for _ in range(2):
                assert await status_of(api, method, path, f"Host: {host}") == status


async def test_the_host_of_an_absolute_target_counts() -> None:
    async with serving() as api:
        assert await status_of(api, "GET", "http://rebound.example/v1/jobs", "Host: localhost") == 403
        assert await status_of(api, "GET", "http://localhost:8080/v1/jobs", "Host: rebound.example") == 200
        assert await status_of(api, "POST", "http://a:1/v1/jobs", "Host: b", "Origin: http://b", body=JOB) == 403


async def test_a_request_without_a_host_is_from_no_browser() -> None:
    """HTTP/1.0; HTTP/1.1 has to name one."""
    async with serving() as api:
        for lines, status in ((b"", 201), (b"Origin: http://evil.example\r\n", 403), (b"Sec-Fetch-Site: cross-site\r\n", 403)):
            wire = await api.wire()
            wire.send(b"POST /v1/jobs HTTP/1.0\r\nContent-Length: 16\r\n" + lines + b"\r\n" + JOB)
            assert (await wire.answer()).status == status


async def test_pages_of_an_allowed_origin_may_call_and_read() -> None:
    tools = "https://tools.example.org"
    async with serving(node_with(allowed_origins=(tools, "http://localhost:5173"))) as api:
        for origin in (tools, "http://localhost:5173"):
            asked = await api.call("OPTIONS", "/v1/jobs", Origin=origin, Access_Control_Request_Method="POST")
            assert (asked.status, asked.headers["access-control-allow-origin"]) == (204, origin)
            assert "POST" in asked.headers["access-control-allow-methods"]
            assert "Idempotency-Key" in asked.headers["access-control-allow-headers"]
            made = await api.call("POST", "/v1/jobs", JOB, Origin=origin, Sec_Fetch_Site="cross-site")
            assert (made.status, made.headers["access-control-allow-origin"]) == (201, origin)
            assert "Location" in made.headers["access-control-expose-headers"]
            refused = await api.call("POST", "/v1/jobs", {}, Origin=origin, Sec_Fetch_Site="cross-site")
            assert (refused.status, refused.headers["access-control-allow-origin"]) == (400, origin)
        for other in ("http://tools.example.org", f"{tools}:8443", f"{tools}.evil.example", "null", f"{tools}, {tools}"):
            asked = await api.call("OPTIONS", "/v1/jobs", Origin=other, Access_Control_Request_Method="POST")
            assert asked.status == 405 and "access-control-allow-origin" not in asked.headers
            made = await api.call("POST", "/v1/jobs", JOB, Origin=other, Sec_Fetch_Site="cross-site")
            assert made.status == 403 and "access-control-allow-origin" not in made.headers
            assert "access-control-allow-origin" not in (await api.call("GET", "/v1/jobs", Origin=other)).headers
