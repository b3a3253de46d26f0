"""A request whose If-Match or If-None-Match is false gets 412 and changes nothing."""

from __future__ import annotations

import asyncio

import pytest

from tests.harness.serving import serving
from wheelsched.api.routes import ROUTES

SCHEDULE = {"every_s": 600, "job_template": {"queue": "mail"}}
NAMED_CHANGES = [route for route in ROUTES if route.method != "GET" and "{" in route.path]


@pytest.mark.quick
@pytest.mark.parametrize("route", NAMED_CHANGES, ids=lambda route: f"{route.method} {route.path}")
@pytest.mark.parametrize("condition", [{"If_Match": '"v77"'}, {"If_None_Match": "*"}], ids=str)
async def test_every_change_to_a_named_resource_honours_a_false_precondition(route, condition):
    async with serving() as api:
        job = await api.create(delay_s=600)
        await api.call("PUT", "/v1/schedules/a", SCHEDULE)
        await api.call("PUT", "/v1/sinks/a", {"url": "http://127.0.0.1:1/"})
        names = {"job_id": job["job_id"], "queue": "mail", "schedule": "a", "sink": "a", "tenant": "default"}
        path = route.path.format(**names, lease_token="t", node="n", group="0", token_id="t")
        body = SCHEDULE if "/schedules/" in path and route.method == "PUT" else {} if route.body else None
        answer = await api.call(route.method, path, body, **condition)
        assert (answer.status, answer.json["code"]) == (412, "version-mismatch"), answer.body
        for unchanged in (f"/v1/jobs/{job['job_id']}", "/v1/schedules/a"):
            assert (await api.call("GET", unchanged)).headers["etag"] == '"v1"'


async def test_true_preconditions_let_the_change_through():
    async with serving() as api:
        job = await api.create(delay_s=600)
        assert (await api.call("POST", f"/v1/jobs/{job['job_id']}:run", If_Match='"v1"')).json["status"] == "QUEUED"
        assert (await api.call("PUT", "/v1/queues/mail", {}, If_Match="*")).status == 200
        assert (await api.call("PUT", "/v1/schedules/a", SCHEDULE, If_None_Match="*")).status == 201
        assert (await api.call("PUT", "/v1/schedules/a", SCHEDULE | {"every_s": 60}, If_Match="*", If_None_Match='"v9"')).status == 200
        assert (await api.call("DELETE", "/v1/schedules/a", If_None_Match='W/"v2"')).status == 412
        wire = await api.wire()
        wire.send(b'DELETE /v1/schedules/a HTTP/1.1\r\nHost: a\r\nIf-Match: "v7"\r\nIf-Match: "v2"\r\n\r\n')
        assert (await wire.answer()).status == 204


async def test_a_missing_schedule_is_not_created_by_if_match_and_is_404_to_other_changes():
    async with serving() as api:
        assert (await api.call("PUT", "/v1/schedules/a", SCHEDULE, If_Match="*")).status == 412
        assert (await api.call("PATCH", "/v1/schedules/a", {}, If_Match="*")).status == 404
        assert (await api.call("DELETE", "/v1/schedules/a", If_Match='"v1"')).status == 404


async def test_only_one_of_several_concurrent_creates_with_if_none_match_succeeds():
    async with serving() as api:
        puts = [api.call("PUT", "/v1/schedules/a", SCHEDULE | {"every_s": every_s}, If_None_Match="*") for every_s in range(60, 68)]
        assert sorted(answer.status for answer in await asyncio.gather(*puts)) == [201] + [412] * 7


async def test_a_weak_tag_is_explained():
    async with serving() as api:
        job = await api.create(delay_s=600)
        await api.call("PUT", "/v1/schedules/a", SCHEDULE)
        for path in (f"/v1/jobs/{job['job_id']}", "/v1/schedules/a"):
            answer = await api.call("PATCH", path, {}, If_Match='W/"v1"')
            assert answer.status == 412 and "weak tag" in answer.json["detail"] and answer.json["detail"].endswith('send "v1"')
