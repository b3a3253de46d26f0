"""When OAuth tokens are requested, reused and dropped, in virtual time."""

import asyncio
import json
from itertools import cycle

import pytest
from msgspec.structs import replace

from wheelsched.executor.oauth import OAuthTokenCache, TokenUnavailable
from wheelsched.executor.oauth_clients import OAuthClient, parse_client
from wheelsched.executor.oauth_rules import CallBegins, ReceiverResponded
from wheelsched.executor.outcomes import CallbackHttpResponse

pytestmark = pytest.mark.virtual_time
KEY, CLIENT = ("default", "shop.example", "api"), OAuthClient("https://login.example/token", "jobs", "secret")


class Issuer:
    """Issues the tokens "1", "2" and so on, each after 0.1 s."""

    def __init__(self, **fields):
        self.fields, self.count, self.status = fields, 0, 200
        self.delay_s, self.retry_after = 0.1, ()
        self.cache = OAuthTokenCache(self._send)

    async def _send(self, _tenant, _client):
        self.count += 1
        body = json.dumps({"access_token": str(self.count), "token_type": "BEARER", **self.fields})
        return await asyncio.sleep(self.delay_s, CallbackHttpResponse(self.status, body.encode(), retry_after=self.retry_after))

    async def get(self, after_s=0, route="/", is_last_attempt=False):
        await asyncio.sleep(after_s)
        return await self.cache.get(KEY, CLIENT, call=CallBegins(route, is_last_attempt))

    def respond(self, token, status=401, route="/", retries_403=False):
        self.cache.on_response(KEY, ReceiverResponded(token, route, status, retries_403))


@pytest.mark.parametrize(("fields", "use_s"), [({"expires_in": 20}, 18), ({"expires_in": "20"}, 18), ({}, 300), ({"expires_in": 0}, 300)])
async def test_calls_share_a_token_for_most_of_its_lifetime(fields, use_s):
    issuer = Issuer(**fields)
    assert await asyncio.gather(*map(issuer.get, (0, 0, use_s - 0.01, use_s + 0.01, use_s + 0.02))) == list("11122")


async def test_tenants_hosts_names_and_changed_files_do_not_share_tokens():
    cache = Issuer().cache
    keys = [KEY, *((*KEY[:index], "other", *KEY[index + 1 :]) for index in range(3))]
    assert [await cache.get(key, CLIENT) for key in keys * 2] == list("12341234")
    assert await cache.get(KEY, replace(CLIENT, client_secret="rotated")) == "5"


async def test_a_401_drops_only_the_token_that_was_sent_and_at_most_once_a_second():
    issuer = Issuer()
    await issuer.get()
    for after_s, rejected, expected in ((0, "1", "2"), (0, "2", "2"), (2, "1", "2"), (0, "2", "3")):
        await asyncio.sleep(after_s)
        issuer.respond(rejected)
        assert await issuer.get() == expected


async def test_a_call_that_gives_up_does_not_cancel_the_shared_request():
    issuer = Issuer()
    asyncio.get_running_loop().call_later(0.05, asyncio.create_task(issuer.get()).cancel)
    assert await issuer.get(0.01) == "1"


async def test_a_failure_is_remembered_for_a_second():
    issuer = Issuer()
    issuer.status = 503
    for after_s in (0, 0.9):
        with pytest.raises(TokenUnavailable, match="returned 503"):
            await issuer.get(after_s)
        issuer.status = 200
    assert await issuer.get(0.2) == "2"


@pytest.mark.parametrize(("needed_in_s", "status", "token"), [(10, 200, "1"), (19, 200, "2"), (19, 503, "1")])
async def test_fetching_ahead_replaces_only_a_token_that_would_expire(needed_in_s, status, token):
    issuer = Issuer(expires_in=20)
    await issuer.get()
    issuer.status = status
    issuer.cache.fetch_ahead(KEY, CLIENT, needed_in_s)
    assert await issuer.get(0.2) == token


async def test_a_token_that_cannot_be_renewed_is_used_until_it_expires():
    issuer = Issuer(expires_in=100)
    await issuer.get()
    issuer.status = 503
    assert [await issuer.get(after_s) for after_s in (91, 0.5, 6, 0.1)] == list("1111")
    assert issuer.count == 3
    with pytest.raises(TokenUnavailable):
        await issuer.get(2.5)


async def test_a_rejected_token_is_not_used_during_an_outage():
    issuer = Issuer(expires_in=100)
    issuer.respond(await issuer.get())
    issuer.status = 503
    with pytest.raises(TokenUnavailable):
        await issuer.get()


DAYS = {
    "one URL": [(401, "/")],
    "many URLs": [(401, f"/{number}") for number in range(100)],
    "beside a healthy URL": [(200, "/good"), (401, "/")],
    "among other errors": [(502, "/"), (401, "/")],
    "retried 403s among successes": [(200, "/"), (403, "/")],
}


@pytest.mark.slow
@pytest.mark.parametrize(("lifetime_s", "dying_count"), [(900, 0), (900, 50), (86_400, 0), (86_400, 50)])
@pytest.mark.parametrize("responses", DAYS.values(), ids=DAYS)
async def test_a_day_of_rejections_makes_few_token_requests_and_a_revocation_is_still_repaired(responses, lifetime_s, dying_count):
    issuer = Issuer(expires_in=lifetime_s)
    last_attempts = range(0, 101 * dying_count, 101)
    for number, (after_s, response) in enumerate(zip([0.5] * 1_200 + [20] * 4_290, cycle(responses))):
        issuer.respond(await issuer.get(after_s, response[1], number in last_attempts), *response, retries_403=True)
    print(f"{issuer.count} token requests")
    assert 90 <= issuer.count <= 120 + dying_count
    for _ in range(5):
        issuer.respond(token := await issuer.get(2), 200, "/good")
        issuer.respond(token, 401, "/good")
        assert await issuer.get() != token


async def reject_for_100_seconds(issuer):
    for _ in range(100):
        issuer.respond(token := await issuer.get(1))
    return token


async def test_a_token_that_was_rejected_during_the_pause_is_not_sent_after_it():
    issuer = Issuer(expires_in=86_400)
    rejected = await reject_for_100_seconds(issuer)
    assert await issuer.get() == rejected != await issuer.get(100)


@pytest.mark.parametrize("route", ["/", "/not-called-before"])
async def test_a_last_attempt_gets_a_new_token_after_each_outage(route):
    issuer = Issuer(expires_in=86_400)
    for _ in range(3):
        rejected = await reject_for_100_seconds(issuer)
        token = await issuer.get(0, route, is_last_attempt=True)
        assert token != rejected
        issuer.respond(token, 200, route)
        issuer.respond(token, 200)


async def test_every_last_attempt_in_an_outage_gets_a_new_token():
    issuer = Issuer(expires_in=86_400)
    tokens = [await reject_for_100_seconds(issuer)]
    for _ in range(10):
        tokens.append(await issuer.get(1, is_last_attempt=True))
        issuer.respond(tokens[-1])
    assert len(set(tokens)) == len(tokens)


async def test_a_flood_of_last_attempts_costs_at_most_a_token_a_second():
    issuer, loop = Issuer(expires_in=86_400), asyncio.get_running_loop()
    end_s = loop.time() + 30
    while loop.time() < end_s:
        issuer.respond(await issuer.get(0.05, is_last_attempt=True))
    assert 20 < issuer.count <= 31


async def test_a_healthy_route_leaves_the_extra_token_for_the_route_that_needs_it():
    issuer = Issuer(expires_in=86_400)
    issuer.respond(rejected := await reject_for_100_seconds(issuer), 200, "/good")
    assert await issuer.get(0, "/good", is_last_attempt=True) == rejected != await issuer.get(is_last_attempt=True)


async def test_a_healthy_route_keeps_its_token_when_the_pause_ends_while_the_token_server_is_down():
    issuer = Issuer(expires_in=86_400)
    issuer.respond(token := await reject_for_100_seconds(issuer), 200, "/good")
    issuer.status = 503
    assert await issuer.get(100, "/good") == token


async def test_a_renewal_is_unfinished_until_it_succeeds():
    issuer = Issuer(expires_in=200)
    await issuer.get()
    issuer.status = 503
    assert await issuer.get(181) == "1" and issuer.cache.is_renewing(KEY)
    issuer.status = 200
    await issuer.get(2)
    assert await issuer.get(1) == "3" and not issuer.cache.is_renewing(KEY)


async def test_a_401_that_uses_no_attempt_drops_the_token_despite_the_pause():
    issuer = Issuer(expires_in=86_400)
    rejected = await reject_for_100_seconds(issuer)
    issuer.cache.on_response(KEY, ReceiverResponded(rejected, "/", 401, overtook_renewal=True))
    assert await issuer.get() != rejected


async def test_a_success_of_the_route_that_rejected_tokens_ends_the_pause():
    issuer = Issuer()
    for _ in range(100):
        issuer.respond(await issuer.get(1))
    issuer.respond(token := await issuer.get(1), 204)
    issuer.respond(token)
    assert await issuer.get() != token


@pytest.mark.parametrize(("retry_after", "wait_s"), [("30", 30), ("86400", 60)])
async def test_a_token_server_s_retry_after_is_honoured_for_up_to_a_minute(retry_after, wait_s):
    issuer = Issuer()
    issuer.status, issuer.retry_after = 429, [retry_after]
    for after_s in (0, wait_s - 1):
        with pytest.raises(TokenUnavailable, match="returned 429"):
            await issuer.get(after_s)
        issuer.status = 200
        issuer.cache.fetch_ahead(KEY, CLIENT, 100)
    assert await issuer.get(1.1) == "2"


async def test_a_renewal_that_hangs_continues_in_the_background_until_the_token_is_about_to_expire():
    issuer = Issuer(expires_in=200)
    await issuer.get()
    issuer.status, issuer.delay_s = 504, 10
    for after_s, timeout_s, wait_s in ((181, 0.2, 0.06), (0, 60, 3), (1, 5, 0.001), (8.5, 5, 0.001)):
        await asyncio.sleep(after_s)
        assert await asyncio.wait_for(issuer.cache.get(KEY, CLIENT, timeout_s), wait_s) == "1"
    await asyncio.sleep(0.001)  # The last call returned before its background request had started.
    assert issuer.count == 3
    with pytest.raises(TokenUnavailable):
        await issuer.get(5)


async def test_calls_wait_for_a_slow_renewal_because_it_may_revoke_their_token():
    issuer = Issuer(expires_in=200)
    await issuer.get()
    issuer.delay_s = 2.5
    assert await asyncio.gather(*map(issuer.get, (181, 182, 183))) == list("222")


@pytest.mark.parametrize("cause", ["403", "SIGHUP"])
async def test_a_valid_token_is_used_until_it_can_be_replaced(cause):
    issuer = Issuer(expires_in=200)
    token = await issuer.get()
    issuer.status = 503
    if cause == "403":
        issuer.respond(token, 403, retries_403=True)
    else:
        issuer.cache.renew_all()
    assert await issuer.get() == token
    issuer.status = 200
    await issuer.get(2)
    assert await issuer.get(1) == "3"


async def test_a_revocation_is_repaired_although_only_a_broken_route_has_used_the_token():
    issuer = Issuer(expires_in=3_600)
    for number in range(100):
        issuer.respond(token := await issuer.get(1), *((200, "/good") if number == 5 else (401, "/broken")))
    issuer.respond(token, 401, "/good")
    assert await issuer.get() != token


@pytest.mark.parametrize("token_type", ["BearerToken", None])
async def test_other_names_for_a_bearer_token_are_accepted(token_type):
    assert await Issuer(token_type=token_type, expires_in="1799").get() == "1"


@pytest.mark.parametrize(
    ("field", "code"),
    [
        *(("error", code) for code in ("invalid_target", "invalid_dpop_proof", "invalid_resource", "too_many_requests")),
        ("errorCode", "invalid_client"),
        ("ErrorCode", "invalid_client"),
    ],
)
async def test_a_provider_s_error_code_is_reported(field, code):
    issuer = Issuer(**{"error": {}, field: code})
    issuer.status = 400
    with pytest.raises(TokenUnavailable, match=f"returned 400 {code}$"):
        await issuer.get()


FILE = b'{"token_url": "https://login.example", "client_id": "jobs", "client_secret": "hush"}'
BAD_FILES = {
    "not UTF-8": FILE.decode().encode("utf-16"),
    "not valid JSON": FILE.replace(b"}", b",}"),
    "check its quotes": b"[" * 16_000,
    "JSON object with token_url": b'"hush"',
    "client_id is missing": FILE.replace(b"client_id", b"clientId"),
    "client_id must be a string": FILE.replace(b'"jobs"', b"17"),
    "auth_method must be": FILE.replace(b"}", b', "auth_method": ["hush"]}'),
    "unknown field": FILE.replace(b"}", b', "hush": ""}'),
    "params must be an object of strings": FILE.replace(b"}", b', "params": {"scope": ["hush"]}}'),
}


@pytest.mark.parametrize("words", BAD_FILES)
async def test_the_error_for_a_bad_file_names_the_mistake_and_quotes_nothing(words):
    with pytest.raises(ValueError, match=words) as raised:
        parse_client(BAD_FILES[words])
    assert "hush" not in str(raised.value)
