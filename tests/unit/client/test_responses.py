"""The blocking client's shortcut for a response's head gives the same results as `http.client`."""

import http.client
import io
from types import SimpleNamespace

import pytest

from wheelsched.client.responses import Response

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


def test_a_response_that_is_cut_off_anywhere_is_read_alike():
    for end in range(len(ORDINARY) + 1):
        assert read(Response, ORDINARY[:end]) == read(http.client.HTTPResponse, ORDINARY[:end])


def test_an_ordinary_response_skips_the_email_parser(monkeypatch):
    monkeypatch.delattr(http.client, "parse_headers")
    assert read(Response, ORDINARY) == (201, "Created", ["1", "a: b ", None], False, b"{}")
