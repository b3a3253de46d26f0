"""A request that passes the parser by is what the parser would have made of it, and ends at the same byte."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from aiohttp.base_protocol import BaseProtocol
from aiohttp.http_parser import HttpRequestParser
from multidict import CIMultiDict

from tests.harness.skips import compiled_or_skip
from wheelsched.client import auto_batch

native: Any = compiled_or_skip("heads")

HEAD = b"POST /v1/q-a_B.1:x HTTP/1.1\r\nhost: n:1\r\nContent-Length: 12\r\nConnection: Keep-Alive\r\nAuthorization: Bearer ~!\r\n\r\n"


def is_taken(head: bytes) -> bool:
    """Fails where it is, and the parser reads it otherwise."""
    if (found := native.read_head(head)) is None:
        return False
    method, target, headers, start, end = found
    whole, loop = head.ljust(end, b"x")[:end], asyncio.get_running_loop()
    ((message, body), (following, _)), _, _ = HttpRequestParser(BaseProtocol(loop), loop, 1 << 20).feed_data(whole + HEAD)
    assert (message.method, message.path, message.headers, message.should_close) == (method, target, CIMultiDict(headers), False)
    assert (b"".join(body._buffer) if end > start else b"", following.method) == (whole[start:], "POST")
    return True


@pytest.mark.slow
@pytest.mark.parametrize("head", [HEAD, b"GET /v1/jobs?label=a%3Db&n=1 HTTP/1.1\r\nHost: n\r\n\r\n"], ids=["post", "get"])
async def test_any_byte_changed_added_or_left_out(head: bytes) -> None:
    assert is_taken(head)
    for place in range(len(head)):
        assert not is_taken(head[:place])
        for byte in (b"", *(bytes((number,)) for number in range(256))):
            is_taken(head[:place] + byte + head[place:])
            is_taken(head[:place] + byte + head[place + 1 :])


@pytest.mark.parametrize("method", [b"GET", b"PUT", b"PATCH", b"DELETE"])
async def test_each_method_of_the_api_is_taken_with_its_body(method: bytes) -> None:
    assert is_taken(HEAD.replace(b"POST", method))


@pytest.mark.parametrize(
    "line",
    [b"Transfer-Encoding: chunked", b"content-length: 0", b"Expect: 100-continue", b"Upgrade: h2c", b" folded", b"Accept: " + b"x" * 5_000],
)
def test_what_has_a_say_in_how_a_request_is_read_is_left_to_the_parser(line: bytes) -> None:
    assert native.read_head(HEAD[:-2] + line + b"\r\n\r\n") is None


@pytest.mark.parametrize(("usual", "other"), [(b"Keep-Alive", b"close"), (b"12", b"9" * 20), (b"12", b""), (b"host: n:1\r\n", b"")])
def test_and_so_are_other_values(usual: bytes, other: bytes) -> None:
    assert native.read_head(HEAD.replace(usual, other)) is None


async def test_the_batches_that_the_sdk_makes_of_concurrent_creates_are_taken() -> None:
    lines = "".join(f"{name}: {value}\r\n" for name, value in auto_batch._HEADERS.items())
    assert is_taken(HEAD[:-2] + lines.encode() + b"\r\n")
