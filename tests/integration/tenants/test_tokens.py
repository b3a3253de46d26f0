"""Tokens at work: who may name which tenant and which queue, how a token ends, and what is seen of it."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import ADMIN, Callers, open_callers
from wheelsched.api.context.fair_queue import ITEMS_MAX
from wheelsched.core.errors import Unavailable
from wheelsched.model import keys
from wheelsched.node.status import node_status

JOB = {"queue": "mail"}
NIGHTLY = {"cron": "0 3 * * *", "job_template": {"queue": "mail"}}


async def status(callers: Callers, method: str, path: str, body: Any = None, **options: Any) -> int:
    return (await callers.call(method, path, body, **options)).status


# Tenants


async def test_a_cluster_token_names_its_tenant_and_a_tenants_token_has_one(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        own = await callers.token("read", "produce")
        await callers.ok("POST", "/v1/jobs", JOB, tenant="acme")
        for options, jobs in (({"token": own}, 1), ({"token": own, "tenant": "acme"}, 1), ({"tenant": "acme"}, 1), ({}, 0)):
            assert len((await callers.ok("GET", "/v1/jobs", **options))["jobs"]) == jobs, options
        assert await status(callers, "GET", "/v1/jobs", tenant="nobody") == 404
        other, nobody = [await callers.call("GET", "/v1/jobs", token=own, tenant=tenant) for tenant in ("bolt", "nobody")]
        assert other.status == 403 and other.text == nobody.text


async def test_nothing_but_reading_in_the_clusters_own_tenant(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        assert await status(callers, "PUT", "/v1/tenants/system") == 400
        assert await status(callers, "DELETE", "/v1/tenants/system") == 400
        assert await status(callers, "DELETE", "/v1/tenants/default") == 400
        assert await status(callers, "POST", "/v1/jobs", JOB, tenant="system") == 400


async def test_without_tokens_several_tenants_can_be_tried(tmp_path: Path) -> None:
    async with open_callers(tmp_path, auth={"mode": "none"}) as callers:
        await callers.ok("POST", "/v1/jobs", JOB, token=None, tenant="acme")
        assert len((await callers.ok("GET", "/v1/jobs", token=None, tenant="acme"))["jobs"]) == 1
        assert (await callers.ok("GET", "/v1/jobs", token="whatever"))["jobs"] == []


async def test_metrics_and_status_may_be_open(tmp_path: Path) -> None:
    async with open_callers(tmp_path, http={"open_metrics": True}) as callers:
        for path, expected in (("/metrics", 200), ("/status", 200), ("/v1/queues", 401)):
            assert await status(callers, "GET", path, token=None) == expected


# Queues


async def test_a_token_with_queues_is_kept_to_them(tmp_path: Path) -> None:
    """What it names and may not is 403; what is of another queue is not there."""
    async with open_callers(tmp_path) as callers:
        limited = await callers.token("produce", "work", "read", "operate", queues=["mail", "report-*"])
        job_id = {}
        for queue in ("mail", "bills"):
            job_id[queue] = (await callers.ok("POST", "/v1/jobs", {"queue": queue, "delay_s": 60}, tenant="acme"))["job_id"]
            await callers.ok("PUT", f"/v1/schedules/{queue}", {"job_template": {"queue": queue}}, tenant="acme")
        bills = {"cron": "0 3 * * *", "job_template": {"queue": "bills"}}
        calls: list[tuple[str, str, Any, int]] = [
            ("POST", "/v1/jobs", {"queue": "mail"}, 201),
            ("POST", "/v1/jobs", {"queue": "report-7"}, 201),
            ("POST", "/v1/jobs", {"queue": "report"}, 403),
            ("POST", "/v1/jobs", {"queue": "bills"}, 403),
            ("GET", f"/v1/jobs/{job_id['mail']}", None, 200),
            ("GET", f"/v1/jobs/{job_id['bills']}", None, 404),
            ("GET", f"/v1/jobs/{job_id['bills']}/events", None, 404),
            ("PATCH", f"/v1/jobs/{job_id['bills']}", {"priority": "bulk"}, 404),
            ("DELETE", f"/v1/jobs/{job_id['bills']}", None, 404),
            ("POST", f"/v1/jobs/{job_id['bills']}:run", None, 404),
            ("POST", f"/v1/jobs/{job_id['bills']}:discard", None, 404),
            ("GET", "/v1/jobs", None, 403),
            ("GET", "/v1/jobs?queue=mail", None, 200),
            ("GET", "/v1/jobs?queue=bills", None, 403),
            ("GET", "/v1/queues/mail", None, 200),
            ("GET", "/v1/queues/bills", None, 403),
            ("PUT", "/v1/queues/bills", {}, 403),
            ("POST", "/v1/queues/bills:claim", {}, 403),
            ("POST", "/v1/claims", {"queues": ["mail"]}, 200),
            ("POST", "/v1/claims", {"queues": ["mail", "bills"]}, 403),
            ("GET", "/v1/schedules", None, 403),
            ("GET", "/v1/schedules?queue=mail", None, 200),
            ("GET", "/v1/schedules/mail", None, 200),
            ("GET", "/v1/schedules/bills", None, 404),
            ("GET", "/v1/schedules/bills/runs", None, 404),
            ("POST", "/v1/schedules/bills/runs", {}, 404),
            ("POST", "/v1/schedules/bills:pause", None, 404),
            ("DELETE", "/v1/schedules/bills", None, 404),
            ("PATCH", "/v1/schedules/bills", {"cron": "@daily"}, 404),
            ("PUT", "/v1/schedules/bills", NIGHTLY, 403),
            ("PUT", "/v1/schedules/another", NIGHTLY, 201),
            ("PUT", "/v1/schedules/another", bills, 403),
            ("PATCH", "/v1/schedules/another", {"job_template": {"queue": "bills"}}, 403),
            ("POST", "/v1/schedules", {"name": "third", **bills}, 403),
            ("POST", "/v1/schedules:preview", bills, 403),
            ("GET", "/v1/forecast", None, 403),
            ("GET", "/v1/tenants/acme", None, 403),
        ]
        for method, path, body, expected in calls:
            called = await callers.call(method, path, body, token=limited)
            assert called.status == expected, f"{method} {path}: {called}"
            if expected == 404 and "jobs" in path:
                missing = await callers.call(method, path.replace(job_id["bills"], "job_" + "0" * 32), body, token=limited)
                assert missing.text.replace("job_" + "0" * 32, job_id["bills"]) == called.text
        both = {"jobs": [{"queue": "bills"}, {"queue": "mail"}]}
        results = (await callers.ok("POST", "/v1/jobs:batch", both, token=limited))["results"]
        assert [result["status"] for result in results] == [403, 201]
        both = {"schedules": [{"name": "bills", **NIGHTLY}, {"name": "fourth", **bills}, {"name": "fifth", **NIGHTLY}]}
        results = (await callers.ok("POST", "/v1/schedules:batch", both, token=limited))["results"]
        assert [result["status"] for result in results] == [403, 403, 201]
        queues = (await callers.ok("GET", "/v1/queues", token=limited))["queues"]
        assert [queue["name"] for queue in queues] == ["mail", "report-7"]


async def test_a_tenant_that_has_too_many_queues_takes_none_from_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.services.queues.QUEUES_OF_TENANT_MAX", 3)
    async with open_callers(tmp_path) as callers:
        for tenant in ("acme", "bolt"):
            for number in range(3):
                assert await status(callers, "POST", "/v1/jobs", {"queue": f"q{number}"}, tenant=tenant) == 201
        refused = await callers.call("POST", "/v1/jobs", {"queue": "q3"}, tenant="acme")
        assert (refused.status, refused.json["quota"]) == (429, "queues") and "Retry-After" in refused.headers
        assert await status(callers, "POST", "/v1/jobs", {"queue": "q0"}, tenant="acme") == 201


# What there is to know of tokens


async def test_a_token_is_shown_once_and_listed_by_what_it_may(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        made = await callers.ok("POST", "/v1/tokens", {"name": "shop", "scopes": ["read", "produce"], "tenant": "acme"})
        assert len(made.pop("token")) == 4 + 43
        assert made == {
            "token_id": made["token_id"],
            "name": "shop",
            "tenant": "acme",
            "scopes": ["produce", "read"],
            "queues": None,
            "created_at": made["created_at"],
            "expires_at": None,
            "last_used_at": None,
        }
        await callers.token("work", tenant="bolt")
        await callers.token("read", tenant=None)
        admin = await callers.token("admin")

        async def names(**options: Any) -> list[Any]:
            return sorted(str(token["tenant"]) for token in (await callers.ok("GET", "/v1/tokens", **options))["tokens"])

        assert await names() == ["None", "acme", "acme", "bolt"]
        assert await names(tenant="bolt") == ["bolt"]
        assert await names(token=admin) == ["acme", "acme"]
        assert await status(callers, "GET", "/v1/tokens", tenant="nobody") == 404
        pages, cursor = [], ""
        while cursor is not None:
            page = await callers.ok("GET", "/v1/tokens?limit=1" + (f"&cursor={cursor}" if cursor else ""))
            pages += page["tokens"]
            cursor = page["next_cursor"]
        assert len({token["token_id"] for token in pages}) == len(pages) == 4


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"scopes": []}, 400),
        ({"scopes": ["read", "read"]}, 400),
        ({"scopes": ["all"]}, 400),
        ({"scopes": ["admin"], "queues": ["mail"]}, 400),
        ({"queues": ["*mail"]}, 400),
        ({"queues": ["*"]}, 201),
        ({"queues": []}, 400),
        ({"expires_at": "2020-01-01T00:00:00Z"}, 400),
        ({"name": "two words"}, 400),
        ({"tenant": "nobody"}, 404),
        ({"tenant": "system"}, 400),
        ({"tenant": None}, 201),
    ],
)
async def test_what_a_new_token_may_be(tmp_path: Path, fields: dict[str, Any], expected: int) -> None:
    async with open_callers(tmp_path) as callers:
        called = await callers.call("POST", "/v1/tokens", {"name": "t", "scopes": ["read"]} | fields)
        assert called.status == expected, called


async def test_a_tenants_token_is_told_at_once_that_a_call_is_not_for_tenants(tmp_path: Path) -> None:
    """And not first that it lacks a scope, which would not help."""
    async with open_callers(tmp_path) as callers:
        called = await callers.call("GET", "/v1/cluster", token=await callers.token("produce"))
        assert called.status == 403 and "needs a cluster token" in called.json["detail"]


async def test_who_names_no_scope_is_told_which_there_are(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        called = await callers.call("POST", "/v1/tokens", {"name": "t", "scopes": ["all"]})
        assert "expected one of produce, work, read, operate, admin" in called.json["detail"]


async def test_a_tenants_admin_makes_and_takes_tokens_of_its_tenant_alone(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        admin = await callers.token("admin")
        theirs = await callers.ok("POST", "/v1/tokens", {"name": "t", "scopes": ["read"], "tenant": "bolt"})
        for tenant, expected in (("acme", 201), ("bolt", 403), (None, 403)):
            assert await status(callers, "POST", "/v1/tokens", {"name": "t", "scopes": ["read"], "tenant": tenant}, token=admin) == expected
        own = await callers.ok("POST", "/v1/tokens", {"name": "t", "scopes": ["read"]}, token=admin)
        assert own["tenant"] == "acme"
        for token_id, expected in ((theirs["token_id"], 404), (own["token_id"], 204), (own["token_id"], 404)):
            assert await status(callers, "DELETE", f"/v1/tokens/{token_id}", token=admin) == expected
        assert await status(callers, "DELETE", f"/v1/tokens/{theirs['token_id']}") == 204, "without a tenant a cluster token names any"


async def test_a_rotated_token_goes_on_beside_the_new_one(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        old = await callers.ok("POST", "/v1/tokens", {"name": "w", "scopes": ["read"], "tenant": "acme"})
        new = await callers.ok("POST", f"/v1/tokens/{old['token_id']}:rotate", {"overlap_s": 60})
        assert (new["name"], new["scopes"], new["tenant"], new["expires_at"]) == ("w", ["read"], "acme", None)
        assert new["token_id"] != old["token_id"]
        for elapsed_s, expected in ((0, 200), (59, 200), (1, 401)):
            await callers.node.advance(s=elapsed_s)
            assert await status(callers, "GET", "/v1/jobs", token=old["token"]) == expected
            assert await status(callers, "GET", "/v1/jobs", token=new["token"]) == 200
        listed = (await callers.ok("GET", "/v1/tokens"))["tokens"]
        assert [token["token_id"] for token in listed] == [new["token_id"]], "one that has expired is gone"


async def test_the_hour_of_the_last_use_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def busy(_command: object) -> None:
        raise Unavailable("the node has more to do than it can")

    async with open_callers(tmp_path) as callers:
        token = await callers.token("read")

        async def used() -> Any:
            callers.node.node.access.report_uses()
            await callers.node.node.replicas.wait_idle()
            return (await callers.ok("GET", "/v1/tokens"))["tokens"][0]["last_used_at"]

        assert await used() is None
        await callers.ok("GET", "/v1/jobs", token=token)
        with monkeypatch.context() as patch:
            patch.setattr(callers.node.node.access, "_propose_later", busy)
            assert await used() is None
        assert await used() == "2026-01-03T04:00:00Z"
        await callers.node.advance(s=3_000)
        await callers.ok("GET", "/v1/jobs", token=token)
        assert await used() == "2026-01-03T04:00:00Z"
        await callers.node.advance(s=600)
        await callers.ok("GET", "/v1/jobs", token=token)
        assert await used() == "2026-01-03T05:00:00Z"


# Their end


async def test_a_long_poll_ends_with_its_token_and_its_jobs_go_back_uncounted(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        worker = await callers.ok("POST", "/v1/tokens", {"name": "w", "scopes": ["work"], "tenant": "acme"})
        polls = [
            asyncio.create_task(callers.call("POST", f"/v1/queues/{queue}:claim", {"wait_s": 60}, token=token))
            for queue, token in (("mail", worker["token"]), ("mail", worker["token"]), ("bills", ADMIN))
        ]
        while node_status(callers.node.node)["waiters"] < 3:  # noqa: ASYNC110  # each turn of the loop takes the claims further
            await asyncio.sleep(0)
        await callers.ok("DELETE", f"/v1/tokens/{worker['token_id']}")
        job = await callers.ok("POST", "/v1/jobs", JOB, tenant="acme")
        assert [(await poll).status for poll in polls[:2]] == [401, 401]
        await callers.node.node.replicas.wait_idle()
        seen = await callers.ok("GET", f"/v1/jobs/{job['job_id']}", tenant="acme")
        assert (seen["status"], seen["attempt"]) == ("QUEUED", 0)
        assert not polls[2].done()
        await callers.ok("POST", "/v1/jobs", {"queue": "bills"})
        assert len((await polls[2]).json["jobs"]) == 1


async def test_a_long_poll_may_end_for_two_reasons_at_once(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        worker = await callers.ok("POST", "/v1/tokens", {"name": "w", "scopes": ["work"], "tenant": "acme"})
        poll = asyncio.create_task(callers.call("POST", "/v1/queues/mail:claim", {"wait_s": 60}, token=worker["token"]))
        while not node_status(callers.node.node)["waiters"]:  # noqa: ASYNC110  # as above
            await asyncio.sleep(0)
        await callers.ok("DELETE", f"/v1/tokens/{worker['token_id']}")
        access = callers.node.node.access
        for _ in range(3):
            access.end_polls(access.polls)
            callers.api.shared.end_polls()
        assert (await poll).status == 401 and not access.polls


async def test_a_call_that_waits_for_its_turn_has_none_without_its_token(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        token = await callers.ok("POST", "/v1/tokens", {"name": "t", "scopes": ["produce"], "tenant": "acme"})
        turns = callers.api.shared.work_queue
        assert turns.enter("bolt", 2 * ITEMS_MAX)
        waiting = asyncio.create_task(callers.call("POST", "/v1/jobs", JOB, token=token["token"]))
        while not turns.waiting_count:  # noqa: ASYNC110  # as above
            await asyncio.sleep(0)
        await callers.node.while_running(callers.node.node.tenants.revoke_token("", token["token_id"]))
        assert not waiting.done()
        turns.leave("bolt", 2 * ITEMS_MAX)
        assert (await waiting).status == 401


async def test_a_token_that_leaves_the_file_is_good_no_more(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        other = "another-admin-token-of-32-characters-or-more"
        (tmp_path / "admin-token").write_text(f"{ADMIN}\r\n\r\n{other}\r\n")
        await callers.node.node.files.reload()
        assert await status(callers, "GET", "/v1/jobs", token=other) == await status(callers, "GET", "/v1/jobs") == 200
        (tmp_path / "admin-token").write_text(other)
        await callers.node.node.files.reload()
        assert await status(callers, "GET", "/v1/jobs") == 401
        assert await status(callers, "GET", "/v1/jobs", token=other) == 200


async def test_tokens_outlive_a_restart(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        token, revoked = await callers.token("read"), await callers.ok("POST", "/v1/tokens", {"name": "t", "scopes": ["read"]})
        await callers.ok("DELETE", f"/v1/tokens/{revoked['token_id']}")
        await callers.node.crash_and_restart()
        again = Callers(callers.node)
        assert await status(again, "GET", "/v1/jobs", token=token) == 200
        assert await status(again, "GET", "/v1/jobs", token=revoked["token"]) == 401


# What is secret


async def test_no_token_is_in_a_row_a_log_or_an_answer_but_the_first(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    async with open_callers(tmp_path) as callers:
        made = await callers.ok("POST", "/v1/tokens", {"name": "t", "scopes": ["produce", "read", "operate"], "tenant": "acme"})
        secrets = [made["token"], ADMIN]
        told = []
        for token in (*secrets, made["token"] + "x"):
            for method, path, body in (
                ("POST", "/v1/jobs", JOB),
                ("POST", "/v1/jobs", b"{"),
                ("GET", "/status", None),
                ("GET", "/metrics", None),
                ("GET", "/v1/tokens", None),
                ("DELETE", "/v1/tokens/nothing", None),
                ("PUT", "/v1/schedules/nightly", NIGHTLY),
            ):
                told.append(repr(await callers.call(method, path, body, token=token)))
        rows = [row for family in keys.FAMILIES for row in callers.node.store.scan(family, b"", b"", 10_000)]
    seen = "\n".join((*told, capsys.readouterr().out, capsys.readouterr().err, caplog.text, repr(rows)))
    assert "node_loaded" in seen and len(rows) > 5
    for secret in secrets:
        assert secret not in seen and secret.removeprefix("wst_") not in seen
