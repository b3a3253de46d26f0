"""Small POSTs bypass aiohttp's session, and behave as they do through it."""

from __future__ import annotations

import gzip

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from wheelsched.client import AsyncClient, plain_requests
from wheelsched.client.transport import Repeat
from wheelsched.core.errors import OutcomeUnknown


@pytest.fixture(params=["plain", "session"])
def is_plain(request, monkeypatch):
    monkeypatch.setattr(plain_requests, "IS_SUPPORTED", request.param == "plain")
    return request.param == "plain"


async def test_both_ways_send_the_same_request_over_one_connection(is_plain, monkeypatch):
    async def handle(request):
        seen.append((request.raw_path, dict(request.headers), await request.read(), request.transport))
        return web.Response(body=gzip.compress(b"[1]"), headers={"Content-Encoding": "gzip"})

    seen, through_session, send = [], [], aiohttp.ClientSession._request
    monkeypatch.setattr(aiohttp.ClientSession, "_request", lambda *args, **kwargs: through_session.append(1) or send(*args, **kwargs))
    async with RawTestServer(handle) as server, AsyncClient(str(server.make_url("/prefix")), token="secret") as client:
        assert [await client.request("POST", "/v1/a%2Fb", b"{}") for _ in range(2)] == [b"[1]"] * 2
    path, headers, body, connection = seen[0]
    assert (path, body, seen[1]) == ("/prefix/v1/a%2Fb", b"{}", (path, headers, body, connection))
    assert (headers["Authorization"], headers["Content-Length"]) == ("Bearer secret", "2")
    assert set(headers) == {"Accept", "Accept-Encoding", "Authorization", "Content-Length", "Content-Type", "Host", "User-Agent"}
    assert len(through_session) == (0 if is_plain else 2)


@pytest.mark.usefixtures("is_plain")
async def test_a_load_balancers_cookie_is_sent_back():
    async def handle(request):
        seen.append(request.headers.get("Cookie"))
        return web.Response(headers={"Set-Cookie": "node=2"})

    seen = []
    async with RawTestServer(handle) as server, AsyncClient(f"http://localhost:{server.port}") as client:
        for _ in range(2):
            await client.request("POST", "/v1/jobs", b"{}")
    assert seen == [None, "node=2"]


@pytest.mark.usefixtures("is_plain")
@pytest.mark.parametrize("sent", [b"", b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n[1", b"not HTTP\r\n\r\n"])
async def test_a_broken_response_is_an_unknown_outcome(sent):
    async def handle(request):
        request.transport.write(sent)
        request.transport.close()
        return web.Response()

    async with RawTestServer(handle) as server, AsyncClient(str(server.make_url(""))) as client:
        with pytest.raises(OutcomeUnknown):
            await client._transport.call("POST", "/v1/jobs", body=b"{}", repeat=Repeat.NEVER)
