"""What the executor decides without a connection: addresses, what an answer means, whose name is looked up next."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator
from ipaddress import IPv4Address, ip_address, ip_network
from pathlib import Path

import pytest

from wheelsched.core.limits import BACKOFF_S_MAX, ERROR_BYTES_MAX
from wheelsched.core.tokens import secret_of, tokens_of
from wheelsched.executor.connections.address_policy import may_be_called, networks
from wheelsched.executor.connections.dns import Addresses, DnsResolver
from wheelsched.executor.host_secrets import VALUE_BYTES_MAX, CallbackHostSecretCache
from wheelsched.executor.outcomes import KEPT_BYTES_MAX, CallbackHttpResponse, CallbackTransportFailure, end_of, retry_after

REFUSED_V4 = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "168.63.129.16/32",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.0.2.0/24",
    "192.88.99.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "224.0.0.0/3",
]
EMBEDDINGS = ["{}", "::ffff:{}", "::{}", "64:ff9b::{}"]


@pytest.mark.parametrize("text", REFUSED_V4)
def test_each_ipv4_range_is_refused_from_its_first_to_its_last_address(text: str) -> None:
    network = ip_network(text)
    first, last = int(network.network_address), int(network.broadcast_address)
    for number in (first - 1, first, (first + last) // 2, last, last + 1):
        if not 0 <= number < 2**32:
            continue
        address = IPv4Address(number)
        for embedding in EMBEDDINGS:
            assert may_be_called(embedding.format(address)) == (not first <= number <= last), embedding.format(address)
        assert may_be_called(f"2002:{number >> 16:x}:{number & 0xFFFF:x}::1") == (not first <= number <= last)


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("2000::/3", True, False),
        ("2001::/23", False, True),
        ("2001:db8::/32", False, True),
        ("3fff::/20", False, True),
        ("fc00::/7", False, False),
        ("fe80::/10", False, False),
        ("ff00::/8", False, False),
        ("100::/64", False, False),
        ("64:ff9b:1::/48", False, False),
    ],
)
def test_each_ipv6_range_from_its_first_to_its_last_address(text: str, inside: bool, outside: bool) -> None:
    network = ip_network(text)
    first, last = int(network.network_address), int(network.broadcast_address)
    assert [may_be_called(str(ip_address(number))) for number in (first, last)] == [inside, inside]
    assert last + 1 == 2**128 or may_be_called(str(ip_address(last + 1))) == outside


def test_what_is_allowed_is_allowed_in_every_form_and_nothing_beside_it() -> None:
    allowed = networks(["10.1.0.0/16", "fd00::/8", "::1/128"])
    for address in ("10.1.2.3", "::ffff:10.1.2.3", "64:ff9b::a01:203", "2002:a01:203::", "fd00::5", "::1", "8.8.8.8"):
        assert may_be_called(address, allowed)
    for address in ("10.2.0.0", "::ffff:10.2.0.0", "fc00::1", "::2", "127.0.0.1", "2606:4700::1%1"):
        assert not may_be_called(address, allowed)


# Answers

NOW_S = 1_767_413_106.007  # Sat, 03 Jan 2026 04:05:06 GMT


@pytest.mark.parametrize(
    ("values", "wait_s"),
    [
        (["90"], 90),
        ([" 1 "], 1),
        (["99999999"], BACKOFF_S_MAX),
        (["9" * 5_000], BACKOFF_S_MAX),
        (["Sat, 03 Jan 2026 04:06:36 GMT"], 90),
        (["Saturday, 03-Jan-26 04:06:36 GMT"], 90),
        (["Sat Jan  3 04:06:36 2026"], 90),
        ([], None),
        (["0"], None),
        (["-5"], None),
        (["1.5"], None),
        ([""], None),
        (["90", "90"], None),
        (["soon"], None),
        (["٣"], None),
        (["Sat, 03 Jan 2026 04:05:06 GMT"], None),
        (["Sat, 03 Jan 2026"], None),
        (["1e3"], None),
        (["nan"], None),
        (["Sat, 99 Jan 9999 99:99:99 GMT"], None),
        ([f"Sat, 03 Jan {'9' * 20} 04:05:06 GMT"], None),
        ([f"Sat, 03 Jan 2026 04:05:06 +{'9' * 20}"], None),
    ],
)
def test_retry_after(values: list[str], wait_s: int | None) -> None:
    assert retry_after(values, now_s=NOW_S) == wait_s


@pytest.mark.parametrize("status", [403, 404, 408, 409, 413, 429, 500, 503])
def test_any_error_with_retry_after_is_retried_after_that_time_and_up_to_a_tenth_more(status: int) -> None:
    ends = [end_of("att", CallbackHttpResponse(status, retry_after=["90"]), retry_on=(), now_s=NOW_S, jitter=jitter) for jitter in (0, 1)]
    assert [end.retry_after_s for end in ends] == [90, pytest.approx(99)]
    assert {(end.outcome, end.endpoint) for end in ends} == {("retryable_failure", "failure" if status == 500 else "busy")}


@pytest.mark.parametrize(("status", "retry_after", "outcome"), [(403, ["0"], "retryable"), (403, [], "fatal"), (302, ["9"], "fatal")])
def test_only_an_error_with_retry_after_is_retried_because_of_it(status: int, retry_after: list[str], outcome: str) -> None:
    end = end_of("att", CallbackHttpResponse(status, retry_after=retry_after), retry_on=(), now_s=NOW_S, jitter=0)
    assert (end.outcome, end.retry_after_s) == (f"{outcome}_failure", None)


def test_a_success_keeps_the_first_part_of_its_body_as_text() -> None:
    def kept(body: bytes) -> str:
        result = end_of("att", CallbackHttpResponse(201, body, "text/plain"), retry_on=(), now_s=NOW_S, jitter=0).result
        assert result["http_status"] == 201 and result["content_type"] == "text/plain"
        return str(result["body"])

    assert kept(b"a\xffb") == "a\ufffdb"
    assert kept(b"caf\xc3") == "caf\ufffd"
    assert kept("é".encode() * KEPT_BYTES_MAX) == "é" * (KEPT_BYTES_MAX // 2)
    assert kept(b"x" + "é".encode() * KEPT_BYTES_MAX) == "x" + "é" * (KEPT_BYTES_MAX // 2 - 1), "no half of a character at the end"


@pytest.mark.parametrize("body", [b"x" * 9_999, b"\0" * 9_999, "é".encode() * 5_000, b'"' * 9_999, b"\xff" * 9_999])
def test_an_error_with_its_body_fits_into_what_is_kept_of_it(body: bytes) -> None:
    end = end_of("att", CallbackHttpResponse(500, body), retry_on=(), now_s=NOW_S, jitter=0)
    size = len(json.dumps(end.error, ensure_ascii=False, separators=(",", ":")).encode())
    assert ERROR_BYTES_MAX - 8 <= size <= ERROR_BYTES_MAX


@pytest.mark.parametrize(
    ("trouble", "outcome", "endpoint"),
    [
        ("timeout", "retryable_failure", "failure"),
        ("connection", "retryable_failure", "failure"),
        ("tls", "retryable_failure", "failure"),
        ("dns", "retryable_failure", "failure"),
        ("invalid-answer", "retryable_failure", "failure"),
        ("address-refused", "fatal_failure", None),
        ("secret-missing", "retryable_failure", None),
    ],
)
def test_no_answer_means(trouble: str, outcome: str, endpoint: str | None) -> None:
    end = end_of("att", CallbackTransportFailure(trouble, "why"), retry_on=(), now_s=NOW_S, jitter=0)  # type: ignore[arg-type]
    assert (end.outcome, end.endpoint, end.error) == (outcome, endpoint, {"type": trouble, "message": "why"})
    said = end.body()
    assert "http_status" not in said and said.get("endpoint") == endpoint
    assert said["outcome"] == ("timed_out" if trouble == "timeout" else outcome)


# Names


class HangingNames:
    """Lookups that end when the test says so; `begun` in the order in which they were started."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.begun: asyncio.Queue[str] = asyncio.Queue()
        self.gates: dict[str, threading.Event] = {}
        self.names = DnsResolver(self._look_up, threads=8)

    def _look_up(self, host: str) -> Addresses:
        self.gates[host] = gate = threading.Event()
        self.loop.call_soon_threadsafe(self.begun.put_nowait, host)
        assert gate.wait(30)
        return ((2, "192.0.2.1"),)


@pytest.fixture
async def hanging() -> AsyncIterator[HangingNames]:
    hanging = HangingNames()
    yield hanging
    hanging.names.close()
    while hanging.gates:
        hanging.gates.popitem()[1].set()


async def test_a_tenant_whose_names_hang_leaves_room_for_others(hanging: HangingNames) -> None:
    def ask(tenant: str, count: int) -> list[asyncio.Task[Addresses]]:
        return [asyncio.create_task(hanging.names.addresses(tenant, f"{tenant}{number}")) for number in range(count)]

    async def begun(count: int) -> list[str]:
        return sorted([await hanging.begun.get() for _ in range(count)])

    asked = ask("a", 10)
    assert await begun(3) == ["a0", "a1", "a2"], "a third of eight"
    asked += ask("b", 10)
    assert await begun(2) == ["b0", "b1"], "a third of the rest"
    hanging.gates["a1"].set()
    assert await asked[1] == ((2, "192.0.2.1"),)
    asked += ask("c", 1)
    assert await begun(1) == ["c0"], "what became free is the newcomer's, for it holds none"
    hanging.gates["a0"].set()
    assert await begun(1) == ["a3"]
    for task in asked:
        task.cancel()


async def test_a_name_that_answered_before_does_not_wait_behind_those_that_may_never(
    hanging: HangingNames, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("wheelsched.executor.connections.dns.FRESH_S", 0)
    good = asyncio.ensure_future(hanging.names.addresses("a", "good"))
    hanging.gates[await hanging.begun.get()].set()
    await good
    hung = [asyncio.ensure_future(hanging.names.addresses("a", f"a{number}")) for number in range(9)]
    for _ in range(3):
        await hanging.begun.get()
    good = asyncio.ensure_future(hanging.names.addresses("a", "good"))
    assert await hanging.begun.get() == "good", "while all of them still hang"
    hanging.gates["good"].set()
    assert await good
    for task in hung:
        task.cancel()


async def test_one_lookup_answers_all_who_ask_and_for_a_while(hanging: HangingNames) -> None:
    asked = [asyncio.ensure_future(hanging.names.addresses("a", "shop")) for _ in range(5)]
    hanging.gates[await hanging.begun.get()].set()
    asked[0].cancel()
    assert await asyncio.gather(*asked[1:]) == [((2, "192.0.2.1"),)] * 4
    assert await hanging.names.addresses("a", "shop") == ((2, "192.0.2.1"),)
    assert hanging.begun.empty()
    other = asyncio.ensure_future(hanging.names.addresses("b", "shop"))
    hanging.gates[await hanging.begun.get()].set()
    await other


async def test_a_lookup_costs_the_same_however_many_tenants_are_waiting() -> None:
    class Tenant(str):
        __slots__ = ()
        visit_count = 0

        def __hash__(self) -> int:
            Tenant.visit_count += 1
            return super().__hash__()

    names = DnsResolver(lambda _: ((2, "127.0.0.1"),), threads=4)
    await asyncio.gather(*(names.addresses(Tenant(number), "a.example") for number in range(300)))
    names.close()
    assert Tenant.visit_count < 300 * 50


@pytest.mark.parametrize("line_end", ["", "\n", "\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_secret_has_the_same_value_however_an_editor_saved_it(tmp_path: Path, encoding: str, line_end: str) -> None:
    values = {"short": "x" * 32, "longest": "x" * VALUE_BYTES_MAX}
    (folder := tmp_path / "tenant" / "a.example").mkdir(parents=True)
    for name, value in (values | {"too-long": "x" * (VALUE_BYTES_MAX + 1)}).items():
        (folder / name).write_bytes((value + line_end).encode(encoding))
    assert CallbackHostSecretCache(str(tmp_path)).get("tenant", "a.example").values == values
    content = (folder / "short").read_bytes()
    assert tokens_of(content) == (secret_of(content).decode(),) == (values["short"],)


@pytest.mark.parametrize("count_every_response", [False, True])
@pytest.mark.parametrize(
    ("status", "took_s", "is_exempt"), [(502, 1, True), (502, 1.01, False), (503, 0, True), (503, 9, True), (500, 0, False)]
)
def test_which_responses_spare_a_probe_its_attempt(status: int, took_s: float, is_exempt: bool, count_every_response: bool) -> None:
    end = end_of(
        "t", CallbackHttpResponse(status), retry_on=(), now_s=0, jitter=0, took_s=took_s, count_every_response=count_every_response
    )
    assert (end.endpoint == "unavailable") is (is_exempt and not count_every_response)
