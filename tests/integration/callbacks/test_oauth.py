"""Callbacks that need an OAuth token from a faulty token server. `tests/e2e/test_callback_credentials.py` has a real one."""

import asyncio
import json
from base64 import b64decode
from contextlib import asynccontextmanager
from functools import partial

import pytest

from tests.harness import calling as scripted
from tests.integration.callbacks.test_connect_ahead import HOST, Shop, expected, until
from tests.integration.callbacks.test_executor import silence
from tests.support.receivers import OK, a_callback, answer, secret
from wheelsched.core.schemas.executor import CallbackForecast
from wheelsched.executor.connections import connect_ahead
from wheelsched.executor.outcomes import end_of
from wheelsched.model.states import Outcome
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome

pytestmark = pytest.mark.slow
TOKEN, CLIENT_SECRET = "token-" + "0123456789" * 600, "hush+ :%é"
report_of = partial(end_of, "lease", retry_on=(), now_s=0, jitter=0)


def json_answer(status=200, **fields):
    return answer(status, json.dumps(fields).encode())


ISSUED = json_answer(access_token=TOKEN, token_type="Bearer")


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    shop = Shop(tmp_path_factory.mktemp("shop"))
    (shop.folder / "default" / HOST / "oauth2").mkdir()
    return shop


@asynccontextmanager
async def gateway(shop, issued=ISSUED, reply=OK, name="api", **changes):
    """Yield a sender, the token server and the receiver."""
    async with shop.receiver(issued, issued) as issuer, shop.receiver(reply) as receiver, shop.sender(["127.0.0.1/32"]) as sender:
        client = {"token_url": f"{expected(issuer).url}/token?v=2", "client_id": "jobs:1", "client_secret": CLIENT_SECRET}
        (shop.folder / "default" / HOST / f"oauth2/{name}.json").write_text(json.dumps(client | changes))
        yield sender, issuer, receiver


async def call(sender, receiver, header="Authorization", name="api", timeout_s=60):
    return report_of(await sender.call(a_callback(expected(receiver).url, headers={header: secret(name)}, timeout_s=timeout_s)))


async def test_concurrent_calls_share_one_unsigned_token_request(shop):
    async with gateway(shop, params={"scope": "a b&c"}) as (sender, issuer, receiver):
        await asyncio.gather(*(call(sender, receiver) for _ in range(3)))
    (request,) = issuer.received
    assert (request.method, request.path, request.body) == ("POST", "/token?v=2", b"grant_type=client_credentials&scope=a+b%26c")
    assert b64decode(request.headers["Authorization"].removeprefix("Basic ")) == b"jobs%3A1:hush%2B%20%3A%25%C3%A9"
    assert not [name for name in request.headers if name.lower().startswith(("webhook", "wheelsched"))]
    assert [each.headers["Authorization"] for each in receiver.received] == [f"Bearer {TOKEN}"] * 3


FAULTS = {
    "a rejection": (json_answer(401, error="invalid_client", error_description=CLIENT_SECRET), "returned 401 invalid_client"),
    "an echo as the code": (json_answer(400, error="hush"), "returned 400"),
    "a redirect": (answer(307, Location="/hush"), "returned 307"),
    "no HTTP": (b"hush\r\n\r\n", "not valid HTTP"),
    "no JSON": (answer(200, b"hush\xff"), "without a valid bearer token"),
    "another type": (json_answer(access_token="hush", token_type="mac"), "without a valid bearer token"),
    "a line break": (json_answer(access_token="hush\r\nX: 1"), "without a valid bearer token"),
    "too long": (json_answer(access_token="hush" * 20_000), "without a valid bearer token"),
}


@pytest.mark.parametrize(("issued", "ending"), FAULTS.values(), ids=FAULTS)
async def test_a_token_server_s_fault_counts_as_unavailable_and_is_not_quoted(shop, issued, ending):
    async with gateway(shop, issued) as (sender, issuer, receiver):
        end = await call(sender, receiver)
    assert (end.outcome, end.endpoint, end.error["type"]) == ("retryable_failure", "unavailable", "token")
    assert end.error["message"].endswith(ending) and "hush" not in repr(end)
    assert (len(issuer.received), receiver.connections) == (1, 0)


@pytest.mark.parametrize(
    ("changes", "header", "words"),
    [
        ({}, "X-Key", "only in the Authorization header"),
        ({"token_url": f"http://{HOST}/hush"}, "Authorization", "must be an https URL"),
        ({"hush": 1}, "Authorization", "unknown field"),
        ({"params": {"grant_type": "password"}}, "Authorization", "must not include"),
    ],
)
async def test_nothing_is_sent_with_an_invalid_file_or_in_another_header(shop, changes, header, words):
    async with gateway(shop, **changes) as (sender, issuer, receiver):
        error = (await call(sender, receiver, header)).error
    assert error["type"] == "secret-missing" and words in error["message"] and "hush" not in repr(error)
    assert issuer.connections == receiver.connections == 0


@pytest.mark.parametrize(("host", "words"), [("127.0.0.2", "not a public address"), ("127.0.0.1", "certificate was rejected")])
async def test_the_token_server_s_own_address_and_certificate_are_checked(shop, host, words):
    other = shop.receiver(ISSUED)
    other.host = host
    async with other, gateway(shop, token_url=other.url) as (sender, _, receiver):
        end = await call(sender, receiver)
    assert (end.outcome, end.error["type"], other.received) == ("retryable_failure", "token", [])
    assert words in end.error["message"]


async def test_a_plain_secret_of_the_same_name_comes_first(shop):
    (shop.folder / "default" / HOST / "both").write_text("plain")
    async with gateway(shop, name="both") as (sender, issuer, receiver):
        await call(sender, receiver, name="both")
    assert (receiver.received[0].headers["Authorization"], issuer.connections) == ("plain", 0)


async def test_a_401_is_retried_with_a_new_token(shop):
    async with gateway(shop, reply=answer(401)) as (sender, issuer, receiver):
        assert [(await call(sender, receiver)).outcome for _ in range(2)] == ["retryable_failure", "succeeded"]
    assert len(issuer.received) == 2


@pytest.mark.parametrize(("retry_on", "outcome", "token_count"), [([], "fatal_failure", 1), ([403], "retryable_failure", 2)])
async def test_a_403_drops_the_token_only_if_it_is_retried(shop, retry_on, outcome, token_count):
    async with gateway(shop, reply=answer(403)) as (sender, issuer, receiver):
        job = a_callback(expected(receiver).url, headers={"Authorization": secret("api")}, retry_on=retry_on, timeout_s=60)
        end = report_of(await sender.call(job), retry_on=retry_on)
        await sender.call(job)
    assert (end.outcome, len(issuer.received)) == (outcome, token_count) and "SIGHUP" in end.error["message"]


@pytest.mark.parametrize(
    "reply",
    [answer(200, TOKEN.encode(), Content_Type=TOKEN), answer(302, Location=f"/?{TOKEN}"), TOKEN.encode() + b"\r\n\r\n"],
    ids=["body", "redirect", "no HTTP"],
)
async def test_a_token_that_the_receiver_echoes_is_masked(shop, reply):
    async with gateway(shop, reply=reply) as (sender, _, receiver):
        stored = repr(await call(sender, receiver))
    assert "****" in stored and "0123456789" not in stored


@pytest.mark.parametrize(
    ("header", "value", "status", "stored"),
    [
        ("Authorization", "Bearer 12345678", 401, "got ********"),
        ("Authorization", "Bearer 12345678", 200, "got ********"),
        ("X-Project-Key", "12345678", 200, "got 12345678"),
        ("X-Account", "12345678", 403, "got ********"),
        ("X-Api-Key", "1234567", 403, "got 12345678"),
    ],
)
async def test_an_echoed_secret_file_is_masked_unless_it_may_be_ordinary_data(shop, header, value, status, stored):
    (shop.folder / "default" / HOST / "plain").write_text(value)
    async with shop.receiver(answer(status, b"got 12345678")) as receiver, shop.sender() as sender:
        end = await call(sender, receiver, header, "plain")
    assert (receiver.received[0].headers[header], (end.error or end.result)["body"]) == (value, stored)


async def test_a_forecast_fetches_the_token(shop, monkeypatch):
    async with gateway(shop) as (sender, issuer, receiver):
        forecasts = asyncio.Queue()
        forecasts.put_nowait([CallbackForecast(1, 0, 60, 0, 1, [expected(receiver, secret="api")])])
        monkeypatch.setattr(connect_ahead, "wait_forecasts", lambda *_: forecasts.get())
        ahead = asyncio.create_task(connect_ahead.ConnectAhead(sender, print).run(None))
        await until(lambda: issuer.received)
        assert (await call(sender, receiver)).outcome == "succeeded"
        ahead.cancel()
    assert len(issuer.received) == 1


@pytest.mark.parametrize("outage_s", [360, pytest.param(3_600, marks=pytest.mark.soak)])
def test_an_outage_of_the_token_server_kills_no_job_and_delays_no_other_host(shop, outage_s):
    """A node in virtual time gets the report that the real sender makes while the token server hangs."""

    async def fail():
        async with gateway(shop, silence) as (sender, _, receiver):
            end = await call(sender, receiver, timeout_s=0.2)
            assert (await sender.call(a_callback(expected(receiver).url, timeout_s=60))).status == 200
        assert end.error["type"] == "token"
        return scripted.Answer(0.2, CircuitBreakerCallOutcome[end.endpoint.upper()], Outcome[end.body()["outcome"].upper()], -1, "token")

    async def outlast(failure):
        async with scripted.open_calling(lambda host, _, now_s: failure if host == HOST and now_s < outage_s else scripted.OK) as calling:
            jobs = await calling.create(HOST, count=12, max_attempts=2)
            await asyncio.sleep(outage_s / 2)
            others = await calling.create("other.example", count=5)
            await asyncio.sleep(0.2)
            assert await calling.statuses(others) == {"SUCCEEDED": 5}
            await asyncio.sleep(outage_s / 2 + 20)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 12}

    scripted.on_virtual_loop(outlast(asyncio.run(fail())))
