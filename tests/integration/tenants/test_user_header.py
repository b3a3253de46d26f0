"""`Wheelsched-User`: a proxy that holds a token names the person for whom it acts."""

from __future__ import annotations

import pytest

from tests.harness.callers import open_callers

ADA = {"Wheelsched_User": "ada@example.org"}


async def test_the_person_and_the_token_are_recorded_for_that_request_only(tmp_path):
    async with open_callers(tmp_path) as callers:
        made = await callers.ok("POST", "/v1/tokens", {"name": "sso", "tenant": "acme", "scopes": ["admin"]})
        token = made["token"]
        job = await callers.ok("POST", "/v1/jobs", {"queue": "q"}, token=token)
        await callers.ok("POST", "/v1/queues/q:pause", token=token)
        await callers.ok("POST", "/v1/queues/q:resume", token=token, **ADA)
        await callers.ok("POST", "/v1/queues/r:pause", token=token)
        await callers.ok("POST", "/v1/jobs:cancel", {"job_ids": [job["job_id"]]}, token=token, **ADA)
        actors = [entry["actor"] for entry in (await callers.ok("GET", "/v1/audit", token=token))["entries"]]
        names = [actor["name"] for actor in actors if actor["token_id"] == made["token_id"]]
        assert sorted(names) == ["ada@example.org via sso"] * 2 + ["sso"] * 2
        for actor, count in (("ada@example.org", 2), ("sso", 4), ("ada", 0)):
            assert len((await callers.ok("GET", f"/v1/audit?actor={actor}", token=token))["entries"]) == count
        events = (await callers.ok("GET", f"/v1/jobs/{job['job_id']}/events", token=token))["events"]
        assert events[-1]["actor"] == "ada@example.org via sso"


async def test_the_header_grants_nothing(tmp_path):
    async with open_callers(tmp_path) as callers:
        token = await callers.token("read", queues=["mail"])
        assert (await callers.call("GET", "/v1/queues", token=None, **ADA)).status == 401
        assert (await callers.call("POST", "/v1/queues/mail:pause", token=token, **ADA)).status == 403
        assert (await callers.call("GET", "/v1/queues/pay", token=token, **ADA)).status == 403
        session = await callers.ok("GET", "/v1/session", token=token, **ADA)
        assert (session["user"], session["scopes"], session["queues"]) == ("ada@example.org", ["read"], ["mail"])


@pytest.mark.parametrize("user", ["", "ada via admin", "ada\u202e", "a" * 255])
async def test_a_name_that_could_disguise_an_entry_is_rejected(tmp_path, user):
    async with open_callers(tmp_path) as callers:
        called = await callers.call("POST", "/v1/queues/q:pause", Wheelsched_User=user)
        assert called.status == 400 and "1 to 254 printable characters without spaces" in called.json["detail"]
