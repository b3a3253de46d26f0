"""The blocking client's shortcuts for requests and responses give the same results as `http.client`."""

import http.client
import io
import socket
from types import SimpleNamespace

import pytest

from wheelsched.client.blocking_transport import _Connection
from wheelsched.client.responses import Response
from wheelsched.client.transport import Request

ORDINARY = b"HTTP/1.1 201 Created\r\ncontent-LENGTH: 2\r\nRetry-After: 1\r\nretry-after: 2\r\nX-Request-Id: a: b \r\n\r\n{}next"
LENGTH = b"Content-Length: 2\r\n"


def read(kind, data, method="POST"):
    response = kind(SimpleNamespace(makefile=lambda _: io.BufferedReader(io.BytesIO(data))), method=method)
    try:
        response.begin()
        headers = [response.headers.get(name) for name in ("Retry-After", "x-request-id", "Missing")]
        return response.status, response.reason, headers, response.will_close, response.read()
    except http.client.HTTPException as error:
        return type(error)


def post(response, *, is_plain, host="localhost:8080", target="/v1/jobs", headers=None, body=b"{}"):
    """Return what a POST sends over a pair of sockets, and what it makes of `response`."""
    near, far = socket.socketpair()
    with near, far:
        far.sendall(response)
        far.shutdown(socket.SHUT_WR)
        (connected := http.client.HTTPConnection(host)).sock = near
        connection = _Connection(connected, "/prefix")
        if not is_plain:
            connection._plain_head, connected.response_class = lambda *_: None, http.client.HTTPResponse
        request = Request("POST", target, body, {"Accept-Encoding": "identity", **(headers or {})}, 60, is_claim=False)
        try:
            (status, received, content), stays_open = connection.exchange(request, request.headers, None)
        except (http.client.HTTPException, ValueError) as error:
            return type(error)
        return far.recv(65_536), status, [received.get(name) for name in ("Retry-After", "x-request-id", "Missing")], content, stays_open


@pytest.mark.parametrize(
    "options",
    [
        *({"host": host} for host in ("localhost", "localhost:80", "[::1]:8080", "bücher.localhost")),
        *({"target": target} for target in ("/a?b=%20", "/a b", "/a\r\n", "/é")),
        *({"headers": {"Idempotency-Key": value}} for value in ("a b", "", "é", "a\r\nb: c", 7, b"x")),
        *({"headers": {name: "2"}} for name in ("Host", "Content-Length", "a:b")),
        *({"body": body} for body in (None, b"", b"\xff")),
    ],
)
def test_a_post_is_written_alike(options):
    assert post(ORDINARY, is_plain=True, **options) == post(ORDINARY, is_plain=False, **options)


def test_an_ordinary_post_skips_the_standard_library(monkeypatch):
    monkeypatch.delattr(http.client.HTTPConnection, "request")
    monkeypatch.setattr(Response, "begin", None)
    assert post(ORDINARY.removesuffix(b"next"), is_plain=True)[1:] == (201, ["1", "a: b ", None], b"{}", True)


@pytest.mark.parametrize("method", ["POST", "HEAD"])
@pytest.mark.parametrize("status", [b"1.1 200 OK", b"1.1 204 None", b"1.1 304 Same", b"1.1 404 ", b"1.1 503", b"1.0 200 OK", b"1.1 100 Go"])
def test_unusual_responses_are_read_alike(method, status):
    for fields in (
        b"",
        LENGTH,
        LENGTH + b"Content-Length: 1\r\n",
        LENGTH + b"Connection: Close\r\n",
        LENGTH + b"Transfer-Encoding: chunked\r\n",
        LENGTH + b"X-Request-Id:  a\r\n b\r\n",
        LENGTH + b"X-Request-Id: \xe9\r\n",
        LENGTH + b"X-Request-Id: %b\r\n" % (b"a" * 10_000),
        LENGTH * 99,
        LENGTH * 100,
        b"Content-Length: -1\r\n",
        b"Content-Length: 999\r\n",
    ):
        data = b"HTTP/%b\r\n%b\r\n2\r\n{}\r\n0\r\n\r\n" % (status, fields)
        assert read(Response, data, method) == read(http.client.HTTPResponse, data, method), data
        for sent in (data, data[:-10]) if method == "POST" else ():
            assert post(sent, is_plain=True) == post(sent, is_plain=False), sent


def test_a_response_that_is_cut_off_anywhere_is_read_alike():
    for end in range(len(ORDINARY) + 1):
        assert read(Response, ORDINARY[:end]) == read(http.client.HTTPResponse, ORDINARY[:end])
        assert post(ORDINARY[:end], is_plain=True) == post(ORDINARY[:end], is_plain=False)


def test_an_ordinary_response_skips_the_email_parser(monkeypatch):
    monkeypatch.delattr(http.client, "parse_headers")
    assert read(Response, ORDINARY) == (201, "Created", ["1", "a: b ", None], False, b"{}")
