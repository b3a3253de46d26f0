"""HTTP targets: what their URLs, headers and timeouts may be, and what a URL is known by."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import UNSET

from wheelsched.core.errors import InvalidRequest
from wheelsched.core.schemas.callbacks import decode_target, host_of, origin_of, store_target
from wheelsched.core.schemas.jobs import HttpTarget
from wheelsched.core.schemas.problem import Fault
from wheelsched.core.schemas.strict_json import decode, encode


def faults_of(*, job_timeout_s: float | None = None, **members: Any) -> list[Fault]:
    """What is wrong with a target; `url` is good unless it is given."""
    target = decode(HttpTarget, encode({"type": "http", "url": "https://api.example.com/", **members}))
    faults: list[Fault] = []
    store_target(target, UNSET if job_timeout_s is None else job_timeout_s, faults)
    return faults


@pytest.mark.parametrize(
    ("url", "name", "host"),
    [
        ("https://api.example.com/v1?x=%2F", "https://api.example.com:443", "api.example.com"),
        ("HTTP://API.Example.COM", "http://api.example.com:80", "api.example.com"),
        ("http://127.0.0.1:9000/", "http://127.0.0.1:9000", "127.0.0.1"),
        ("http://host?only=query", "http://host:80", "host"),
        ("https://xn--bcher-kva.example:8443/a/b", "https://xn--bcher-kva.example:8443", "xn--bcher-kva.example"),
        ("http://[2001:DB8:0:0::1]:80/", "http://[2001:db8::1]:80", "2001:db8::1"),
        ("http://[fe80::1%25eth0]/", "http://[fe80::1%eth0]:80", "fe80::1%eth0"),
        ("http://0x7f.1/", "http://0x7f.1:80", "0x7f.1"),
        ("http://my_service:1/a@b:c", "http://my_service:1", "my_service"),
    ],
)
def test_a_url_is_known_by_scheme_host_and_port(url: str, name: str, host: str) -> None:
    assert origin_of(url) == (name, host)


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("/relative", "not an absolute URL"),
        ("ftp://host/", "not an absolute URL"),
        ("http:/host/", "not an absolute URL"),
        ("http://", "invalid host or port"),
        ("http:///path", "invalid host or port"),
        ("http://user:secret@host/", "user name or password"),
        ("http://host/#part", "fragment"),
        ("http://good.example\\@bad.example/", "backslash"),
        ("http://host:/", "invalid host or port"),
        ("http://host:99999/", "port 99999"),
        ("http://host:0/", "port 0"),
        ("http://host:80:80/", "invalid host or port"),
        ("http://ho st/", "visible ASCII"),
        ("http://host/\n", "visible ASCII"),
        ("http://bücher.example/", "xn--"),
        ("http://127.0.0.1\uff0e/", "visible ASCII"),
        ("http://[::1/", "invalid host or port"),
        ("http://[1::2::3]/", "IPv6"),
        ("http://%31%32%37.0.0.1/", "invalid host or port"),
    ],
)
def test_a_url_that_others_might_read_otherwise_is_refused(url: str, why: str) -> None:
    (fault,) = faults_of(url=url)
    assert fault["pointer"] == "/target/url"
    assert why in fault["detail"]


@pytest.mark.parametrize(
    "name",
    [
        "Host",
        "Content-Length",
        "Transfer-Encoding",
        "Connection",
        "Upgrade",
        "TE",
        "Trailer",
        "Expect",
        "Idempotency-Key",
        "traceparent",
        "tracestate",
        "webhook-id",
        "Webhook-Anything",
        "Wheelsched-Job-Id",
    ],
)
def test_headers_of_the_call_itself_cannot_be_set(name: str) -> None:
    (fault,) = faults_of(headers={name: "x"})
    assert fault["pointer"] == f"/target/headers/{name}"


@pytest.mark.parametrize(
    ("headers", "why"),
    [
        ({"X-One": "1", "x-one": "2"}, "more than once"),
        ({"X One": "1"}, "has an invalid name"),
        ({"": "1"}, "has an invalid name"),
        ({"X": "a\r\nY: b"}, "visible ASCII"),
        ({"X": "é"}, "visible ASCII"),
        ({"Authorization": {"secret": "client.pem"}}, ".pem"),
        ({"Authorization": {"secret": "../key"}}, "starting with a letter"),
        ({"X": "a" * 8_192}, "the limit is 8192"),
    ],
)
def test_headers_that_cannot_be_sent_are_refused(headers: dict[str, Any], why: str) -> None:
    (fault,) = faults_of(headers=headers)
    assert why in fault["detail"]


def test_headers_are_text_or_a_secret_s_name() -> None:
    assert not faults_of(headers={"Authorization": {"secret": "api-key"}, "X-Colon": "a:b", "Accept": "text/plain; q=0.5"})
    assert not faults_of(headers={f"X-{number}": "1" for number in range(32)})
    for headers in ({f"X-{number}": "1" for number in range(33)}, {"X": 1}, {"X": {"secret": "a", "other": "b"}}):
        with pytest.raises(InvalidRequest, match="headers"):
            faults_of(headers=headers)


def test_a_header_given_twice_in_one_case_is_refused() -> None:
    body = b'{"type": "http", "url": "http://host/", "headers": {"X": "1", "X": "2"}}'
    with pytest.raises(InvalidRequest, match=r"headers/X is given more than once"):
        decode(HttpTarget, body)


@pytest.mark.parametrize("members", [{"retry_on": [399]}, {"retry_on": [500]}, {"retry_on": [409] * 21}, {"method": "HEAD"}, {"url": ""}])
def test_values_out_of_their_bounds_are_refused(members: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest, match=next(iter(members))):
        faults_of(**members)


def test_the_timeout_is_one_value_in_either_place() -> None:
    target = HttpTarget(url="http://host/", timeout_s=5)
    assert store_target(target, UNSET, [])[1] == 5
    assert store_target(target, 5.0, [])[1] == 5
    assert store_target(HttpTarget(url="http://host/"), 7.0, [])[1] == 7
    assert store_target(HttpTarget(url="http://host/"), UNSET, [])[1] == 30
    assert {fault["pointer"] for fault in faults_of(timeout_s=5, job_timeout_s=6)} == {"/timeout_s", "/target/timeout_s"}


def test_what_is_stored_is_what_was_given() -> None:
    url = "https://host/a%2Fb?sig=%2B"
    stored, _ = store_target(HttpTarget(url=url, method="PUT", headers={"X": "1"}, retry_on=[409, 423]), UNSET, [])
    target = decode_target(stored)
    assert (target.url, target.method, target.headers, target.retry_on) == (url, "PUT", {"X": "1"}, [409, 423])


def test_a_secret_header_needs_an_https_url():
    (fault,) = faults_of(url="HTTP://a.example/", headers={"X-Plain": "a", "X-Key": {"secret": "key"}})
    assert "use an https URL" in str(fault)


@pytest.mark.parametrize("text", ["127.0.0.1:9000", "api.example.com:443"])
def test_a_host_with_a_port_is_told_to_omit_it(text):
    with pytest.raises(ValueError, match="omit the scheme, port and path"):
        host_of(text)
