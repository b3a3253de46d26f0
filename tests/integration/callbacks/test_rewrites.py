"""The queue setting `callback_rewrites`: what a rule matches, who may set it, and when it applies."""

import asyncio
import json

import msgspec
import pytest

from tests.harness.callers import open_callers
from tests.harness.calling import DOWN, open_calling
from tests.harness.http import call, open_api
from tests.harness.serving import serving
from tests.integration.callbacks.test_api import create, executor
from wheelsched.api.executor_api import ExecutorRequestHandler
from wheelsched.core.limits import ERROR_BYTES_MAX
from wheelsched.core.schemas.callback_rewrites import rewrite_target
from wheelsched.core.schemas.callbacks import StoredCallbackTarget
from wheelsched.executor.outcomes import CallbackHttpResponse, end_of, record_rewrite

RULE = {"from": "https://api.example.com", "to": "https://new.example/v2"}


@pytest.mark.parametrize(
    ("old", "new", "url", "expected"),
    [
        ("https://a/v1", "https://b/v2", "HTTPS://A:443/v1/x%2Fy/?q=/v1?", "https://b/v2/x%2Fy/?q=/v1?"),
        ("https://a/v1", "https://b", "https://a/v1?q", "https://b?q"),
        ("https://a/v1", "https://b", "https://a/v1//c/@d", "https://b//c/@d"),
        ("https://a/v1/", "https://b/", "https://a/v1/x", "https://b/x"),
        ("https://a/", "https://b/v2", "https://a", "https://b/v2"),
        ("https://a/paid", "https://a/paid/", "https://a/paid", "https://a/paid/"),
        ("https://a/hooks", "https://a/hooks/v2", "https://a/hooks/v2/paid", "https://a/hooks/v2/paid"),
        ("https://a/hooks", "https://a/hooks/v2", "https://a/hooks/v20", "https://a/hooks/v2/v20"),
        ("https://a/hooks", "https://b/hooks/v2", "https://a/hooks/v2", "https://b/hooks/v2/v2"),
        ("https://a/hooks/v2", "https://a/hooks", "https://a/hooks/v2/paid", "https://a/hooks/paid"),
        *(
            ("https://a/v1", "https://b", url, url)
            for url in ("https://a/v10", "https://a/V1", "https://a:8/v1", "http://a/v1", "https://a.c/v1", "https://a?/v1")
        ),
    ],
)
def test_a_rule_matches_an_origin_and_whole_path_segments(old, new, url, expected):
    assert rewrite_target(StoredCallbackTarget(url), ((old, new, ()),)).url == expected


def test_only_the_first_matching_rule_is_applied():
    rules = tuple((f"http://{old}", f"http://{new}", ()) for old, new in ("xy", "ab", "bc", "ad"))
    assert rewrite_target(StoredCallbackTarget("http://a/"), rules).url == "http://b/"


def test_an_error_has_room_for_the_new_origin():
    record_rewrite(report := end_of("t", CallbackHttpResponse(500, b"x" * 5_000), retry_on=(), now_s=0, jitter=0), "https://b:443")
    assert (report.error["rewritten_to"], len(msgspec.json.encode(report.error))) == ("https://b:443", ERROR_BYTES_MAX)


async def test_invalid_rules_are_rejected_with_their_place():
    async with serving() as api:
        for rules, place in (
            ([RULE, RULE | {"to": "HTTP://b"}], "/1/to"),
            ([RULE | {"to": "https://b/?q"}], "/0/to"),
            ([RULE | {"from": "https://u:p@a"}], "/0/from"),
            ([RULE | {"from": "https://a/v1/*"}], "/0/from"),
            ([RULE | {"to": "https://b/*"}], "/0/to"),
            ([{"to": "https://b"}], "/0/from"),
            ([{"from": "http://a", "to": "http://b", "secret_headers": {"X": "key"}}], "/0/to"),
            ([RULE | {"secret_headers": {"Host": "key"}}], "/0/secret_headers/Host"),
            ([RULE | {"secret_headers": {"X": "oauth2/api.json"}}], "/0/secret_headers/X"),
            ([RULE | {"secret_headers": {"X": "a", "x": "b"}}], "/0/secret_headers/x"),
            ([RULE | {"secret_headers": {"_authorization": "a"}}], "/0/secret_headers/_authorization"),
            ([RULE] * 21, ""),
            ([RULE | {"to": "https://b/" + "x" * 1_000}] * 20, ""),
        ):
            response = await api.call("PUT", "/v1/queues/q", {"callback_rewrites": rules})
            assert (response.status, [fault["pointer"] for fault in response.json["errors"]]) == (400, [f"/callback_rewrites{place}"])


@pytest.mark.parametrize("private", [False, True])
async def test_a_change_needs_read_and_operate_and_is_audited_in_full(tmp_path, private):
    settings = {"private": private, "callback_rewrites": [RULE | {"from": "https://a" + "/x" * 1_000}, RULE]}
    async with open_callers(tmp_path) as callers:

        async def put(body, *scopes, **options):
            return (await callers.call("PUT", "/v1/queues/q", body, token=await callers.token(*scopes, **options))).status

        assert await put({"private": private}, "operate") == 200
        assert await put(settings, "operate") == await put(settings, "read") == 403
        assert await put(settings, "read", "operate", queues=["other"]) == 403
        assert await put(settings, "read", "operate") == 200
        newest = (await callers.ok("GET", "/v1/audit", tenant="acme"))["entries"][0]
        assert (newest["actor"]["name"], json.loads(newest["detail"])) == ("read-operate", settings)
        assert await put(settings | {"lease_s": 9}, "operate") == 200
        assert (await callers.call("DELETE", "/v1/queues/q", token=await callers.token("operate"))).status == 403
        assert (await put({}, "operate"), await put({}, "admin")) == (403, 200)


async def test_a_call_keeps_the_url_for_which_it_took_its_slot(monkeypatch):
    signing_keys = ExecutorRequestHandler._keys_for_claim

    async def remove_rules(handler, jobs):
        await api.call("PUT", "/v1/queues/hooks", {})
        return await signing_keys(handler, jobs)

    monkeypatch.setattr(ExecutorRequestHandler, "_keys_for_claim", remove_rules)
    async with serving() as api, executor(api) as socket:
        await api.call("GET", "/v1/signing-secrets?host=new.example")
        await create(api, target={"headers": {"authorization": "revoked", "X": "1"}})
        await api.call("PUT", "/v1/queues/hooks", {"callback_rewrites": [RULE | {"secret_headers": {"Authorization": "api"}}]})
        (job,) = await socket.claim()
        assert job["target"]["url"] == "https://new.example/v2/paid?x=%2F"
        assert job["target"]["headers"] == {"X": "1", "Authorization": {"secret": "api"}}


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_parked_jobs_move_at_once_and_then_wait_for_the_new_host_s_breaker():
    async with open_calling(lambda *_: DOWN) as calling:
        open_api(calling.node)
        job_ids = await calling.create("old.example", count=100)
        await asyncio.sleep(20)
        await call(calling.node, "PUT", "/v1/queues/q", {"callback_rewrites": [{"from": "http://old.example", "to": "http://new.example"}]})
        await asyncio.sleep(0.5)
        assert not calling.target("old.example").parked
        assert calling.target("new.example").parked.count > 50
        why = await call(calling.node, "GET", f"/v1/jobs/job_{job_ids[50].hex()}/waiting")
        assert "the circuit breaker for http://new.example:80 is open" in str(why)
