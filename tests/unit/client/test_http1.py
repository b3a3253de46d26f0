"""Writing requests and reading responses, without sockets. `tests/fuzz/request_parsers.py` also runs `check_any_bytes`."""

import http.client
import io
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wheelsched import __version__
from wheelsched.client.http1 import HEAD_BYTES_MAX, InvalidResponse, RequestWriter, ResponseReader
from wheelsched.client.transport import Request
from wheelsched.core.urls import parse_address

OK = b"HTTP/1.1 200 OK\r\n"
SIZED = OK + b"Content-Length: 2\r\nRetry-After: 1\r\n\r\n{}"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\nretry-after:  1 \r\n\r\n1;a=b\r\n{\r\n1\r\n}\r\n0\r\nRetry-After: 9\r\n\r\n"
# Each response, with what it is read as: the status, its Retry-After, the body, and whether the connection stays open.
RESPONSES = {
    SIZED: (200, "1", b"{}", True),
    CHUNKED: (200, "1", b"{}", True),
    b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Hints\r\nRetry-After: 9\r\n\r\n" + SIZED: (200, "1", b"{}", True),
    b"HTTP/1.1 204 No Content\r\n\r\n": (204, None, b"", True),
    b"HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n": (304, None, b"", True),
    b"HTTP/1.1 503\r\nContent-Length: 0\r\nEmpty:\r\nConnection: Close\r\n\r\n": (503, None, b"", False),
    b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\n{}": (200, None, b"{}", False),
    OK + b"Upgrade: h2\r\nConnection: Upgrade\r\nContent-Length: 2\r\n\r\n{}": (200, None, b"{}", True),  # as Apache sends it
    OK + b"Retry-After: \xe9\r\n\r\nuntil the end": (200, "é", b"until the end", False),
}


def read(*pieces, method="POST", reader=None):
    """Feed the pieces and then the end of the stream. Return the response as `RESPONSES` describes it, or `InvalidResponse`."""
    reader = reader or ResponseReader()
    reader.expect(method)
    try:
        status, headers, body = next(filter(None, map(reader.feed, [*filter(None, pieces), b""])))
    except InvalidResponse:
        return InvalidResponse
    return status, headers.get("Retry-After"), body, reader.stays_open


def cut(data, positions):
    ends = sorted(position % (len(data) + 1) for position in positions)
    return [data[start:end] for start, end in zip([0, *ends], [*ends, len(data)], strict=True)]


def head_of(url="http://localhost:8080", method="POST", target="/v1/jobs", body=b"{}", headers=None):
    return RequestWriter(parse_address(url)).head(Request(method, target, body, headers or {}, 1, is_claim=False)).decode()


def test_a_request_has_its_prefix_credentials_headers_and_length():
    assert head_of("http://u:p@localhost:8080/a b", target="/v1/a%2Fb?c=%s", headers={"Authorization": "other", "A%s": "%s é"}) == (
        "POST /a%20b/v1/a%2Fb?c=%s HTTP/1.1\r\nHost: localhost:8080\r\n"
        f"User-Agent: wheelsched-python/{__version__}\r\nAccept: application/json, application/problem+json\r\n"
        "Accept-Encoding: identity\r\nAuthorization: Basic dTpw\r\nA%s: %s é\r\nContent-Length: 2\r\n\r\n"
    )


@pytest.mark.parametrize(
    ("url", "host"),
    [
        ("http://localhost:80", "localhost"),
        ("https://localhost", "localhost"),
        ("https://localhost:80", "localhost:80"),
        ("http://[fe80::1%25lo]:8080", "[fe80::1]:8080"),
        ("http://bücher.localhost", "xn--bcher-kva.localhost"),
    ],
)
def test_the_host_header_names_the_address(url, host):
    assert f"\r\nHost: {host}\r\n" in head_of(url)


def test_a_caller_can_replace_a_default_header_but_not_the_framing():
    head = head_of(headers={"host": "a", "accept": "b", "Content-Length": "9", "transfer-encoding": "chunked"}).lower()
    assert head.count("\nhost:") == head.count("\naccept:") == 1
    assert head.endswith("\r\nhost: a\r\naccept: b\r\ncontent-length: 2\r\n\r\n")


def test_only_a_read_without_a_body_has_no_length():
    assert "Content-Length" not in head_of(method="GET", body=None)
    assert "Content-Length: 0\r\n" in head_of(body=None)


@pytest.mark.parametrize(
    "options",
    [
        *({"target": target} for target in ("/a b", "/a\r\n", "/é", "/\0")),
        *({"method": method} for method in ("", "GET /", "GET\n")),
        *({"headers": {name: "a"}} for name in ("", "a:b", "a b", "a\n", "é")),
        *({"headers": {"A": value}} for value in ("secret\r\nb: c", "secret\n", "secret\0")),
    ],
)
def test_text_that_would_change_the_message_is_rejected_without_showing_a_value(options):
    with pytest.raises(ValueError, match=r"^(?!.*secret)"):
        head_of(**options)


@pytest.mark.parametrize("data", RESPONSES)
def test_a_response_is_read_alike_wherever_it_is_split(data):
    for position in range(len(data)):
        assert read(*cut(data, [position])) == RESPONSES[data]
    assert read(*cut(data, range(len(data)))) == RESPONSES[data]


def test_one_reader_takes_one_response_after_another():
    reader = ResponseReader()
    for data, expected in [*RESPONSES.items()] * 2:
        if expected[-1]:
            assert read(data, reader=reader) == expected


@pytest.mark.parametrize("data", [SIZED, CHUNKED])
def test_a_response_that_is_cut_off_anywhere_is_invalid(data):
    assert {read(data[:end]) for end in range(len(data))} == {InvalidResponse}


@pytest.mark.parametrize(
    "data",
    [
        b"SSH-2.0-OpenSSH\r\n",
        b"HTTP/1.1 100 Continue\r\n\r\n",
        b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n" + SIZED,
        OK + b"Content-Length: -1\r\n\r\n",
        OK + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n{}",
        OK + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        OK + b"Transfer-Encoding: chunked\r\n\r\nx\r\n",
    ],
)
def test_an_ambiguous_or_foreign_response_is_invalid(data):
    assert read(data) is InvalidResponse


@pytest.mark.parametrize("extra", [b"HTTP/1.1 408 Timeout\r\nRetry-After: 9\r\nContent-Length: 1\r\n\r\nx", b"HTTP/1.1 2", b"rubbish"])
def test_bytes_after_a_response_change_nothing_but_end_the_connection(extra):
    assert read(SIZED + extra) == (200, "1", b"{}", False)


def test_the_response_to_a_head_request_has_no_body():
    assert read(SIZED[:-2], method="HEAD")[:3] == (200, "1", b"")


@pytest.mark.parametrize("piece_bytes", [1_000, 10 * HEAD_BYTES_MAX])
def test_a_head_may_fill_its_limit_but_not_exceed_it(piece_bytes):
    def read_with_head_of(size):
        data = (OK + b"Content-Length: 2\r\nA: ").ljust(size - 4, b"a") + b"\r\n\r\n{}"
        return read(*cut(data, range(0, len(data), piece_bytes)))

    assert read_with_head_of(HEAD_BYTES_MAX) == (200, None, b"{}", True)
    assert read_with_head_of(HEAD_BYTES_MAX + 1) is InvalidResponse


@pytest.mark.parametrize(
    ("start", "repeated"),
    [
        (OK, b"A: b\r\n"),
        (b"HTTP/1.1 200 ", b"a"),
        (b"", b"HTTP/1.1 100 Continue\r\n\r\n"),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n1;", b"a"),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\nA: ", b"a"),
    ],
)
def test_endless_headers_are_rejected_before_the_stream_ends(start, repeated):
    reader = ResponseReader()
    reader.expect("GET")
    with pytest.raises(InvalidResponse, match="65536 bytes of headers"):
        reader.feed(start + repeated * (2 * HEAD_BYTES_MAX // len(repeated)))


def test_the_limit_does_not_apply_to_a_body_or_the_sum_of_its_framing():
    data = OK + b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\na\r\n" * 30_000 + b"0\r\n\r\n"
    assert read(data) == (200, None, b"a" * 30_000, True)


@pytest.mark.parametrize("kind", [KeyboardInterrupt, RuntimeError])
def test_an_exception_from_a_signal_handler_passes_through_the_parser(kind):
    class Interrupted(ResponseReader):
        def on_headers_complete(self):
            raise kind

    with pytest.raises(kind):
        read(SIZED, reader=Interrupted())


def check_any_bytes(data, positions):
    """Assert that `data` gives a response or `InvalidResponse`, and the same one however it is split."""
    whole, split = read(data), read(*cut(data, positions))
    assert whole is split is InvalidResponse or whole[:3] == split[:3]


@given(
    st.sampled_from([*RESPONSES]),
    st.lists(st.tuples(st.integers(0, 200), st.integers(0, 20), st.binary(max_size=4) | st.sampled_from([b"\r\n", b" ", b":", SIZED]))),
    st.lists(st.integers(0, 400)),
)
def test_damaged_responses_are_read_alike_however_they_are_split(data, edits, positions):
    for start, length, inserted in edits:
        data = data[:start] + inserted + data[start + length :]
    check_any_bytes(data, positions)


@given(
    st.sampled_from([200, 201, 404, 503]),
    st.lists(st.binary(min_size=1), max_size=4),
    st.sampled_from([b"Content-Length", b"transfer-encoding", None]),
    st.sampled_from([b"", b"Connection: close\r\n", b"RETRY-AFTER: 3\r\n"]),
    st.lists(st.integers(0, 400)),
)
def test_valid_responses_are_read_as_the_standard_library_reads_them(status, chunks, framing, field, positions):
    body = b"".join(chunks)
    if framing == b"Content-Length":
        field += b"%b: %d\r\n" % (framing, len(body))
    elif framing:
        field += framing + b": chunked\r\n"
        body = b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in [*chunks, b""])
    data = b"HTTP/1.1 %d Reason\r\n%b\r\n%b" % (status, field, body)
    model = http.client.HTTPResponse(SimpleNamespace(makefile=lambda _: io.BytesIO(data)))
    model.begin()
    assert read(*cut(data, positions)) == (model.status, model.headers["Retry-After"], model.read(), not model.will_close)
