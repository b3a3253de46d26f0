"""Who changed what: one entry for each call that did, and none for others."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import ADMIN, Callers, open_callers
from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.api.routes import ROUTES
from wheelsched.model.audit import KEPT_MS

SCHEDULE = {"cron": "0 9 * * *", "job_template": {"queue": "mail", "payload": "a secret"}}
# (method, path, body, object on record): in this order, each changes something. `*`: of the answer before it.
CALLS: list[tuple[str, str, Any, str]] = [
    ("PUT", "/v1/queues/mail", {"max_concurrency": 3}, "mail"),
    ("PATCH", "/v1/queues/mail", {"lease_s": 30}, "mail"),
    ("POST", "/v1/queues/mail:pause", None, "mail"),
    ("POST", "/v1/queues/mail:resume", None, "mail"),
    ("PUT", "/v1/queues/unused", {"max_concurrency": 3}, "unused"),
    ("DELETE", "/v1/queues/unused", None, "unused"),
    ("POST", "/v1/schedules", {"name": "a"} | SCHEDULE, "a"),
    ("PUT", "/v1/schedules/b", SCHEDULE, "b"),
    ("PATCH", "/v1/schedules/b", {"cron": "0 10 * * *"}, "b"),
    ("POST", "/v1/schedules/b:pause", None, "b"),
    ("POST", "/v1/schedules/b:resume", None, "b"),
    ("POST", "/v1/schedules/b:backfill", {"from": "2026-01-01T00:00:00Z", "to": "2026-01-03T00:00:00Z"}, "b"),
    ("DELETE", "/v1/schedules/b", None, "b"),
    ("POST", "/v1/schedules:batch", {"schedules": [{"name": "c"} | SCHEDULE, {"name": "d"} | SCHEDULE]}, "2 schedules"),
    ("POST", "/v1/jobs/DEAD:redrive", None, "DEAD"),
    ("POST", "/v1/jobs/*:clear", None, "*"),
    ("POST", "/v1/jobs/DEAD:discard", None, "DEAD"),
    ("POST", "/v1/queues/mail/dead-letters:redrive", {"all": True, "limit": 1}, "mail"),
    ("POST", "/v1/queues/mail/dead-letters:discard", {"all": True}, "mail"),
    ("PUT", "/v1/sinks/s", {"url": "https://example.org/", "headers": {"X": "a secret"}}, "s"),
    ("DELETE", "/v1/sinks/s", None, "s"),
    ("POST", "/v1/jobs:redrive", {"filter": {"queue": "mail"}}, "1 jobs"),
    ("POST", "/v1/jobs:discard", {"filter": {"queue": "mail"}}, "1 jobs"),
    ("POST", "/v1/jobs:run", {"filter": {"schedule": "c"}}, "1 jobs"),
    ("POST", "/v1/jobs:cancel", {"filter": {"schedule": "d"}}, "1 jobs"),
    ("POST", "/v1/signing-secrets:rotate", None, ""),
    ("POST", "/v1/tokens", {"name": "t", "scopes": ["read"]}, "*"),
    ("POST", "/v1/tokens/*:rotate", None, "*"),
    ("DELETE", "/v1/tokens/*", None, "*"),
    ("PUT", "/v1/tenants/new", {"weight": 3}, "new"),
    ("PATCH", "/v1/tenants/new", {"weight": 4}, "new"),
    ("DELETE", "/v1/tenants/new", None, "new"),
    ("POST", "/v1/time-zones:reload", None, "ZONES"),
    ("POST", "/v1/clock:advance", {"by_s": 1}, ""),
    ("POST", "/v1/backups", {"path": "FOLDER"}, "BACKUP"),
    ("POST", "/v1/cluster:compact", None, "COMPACTION"),
]
# The first needs a target that was called, the others a cluster.
ELSEWHERE = {"callbacks_reset", "cluster_add_node", "cluster_remove_node", "cluster_drain_node", "cluster_transfer", "backups_release_hold"}
ELSEWHERE |= {"cluster_promote", "cluster_rewind"}
REPEATED = {"PUT", "POST /v1/queues/mail:pause", "POST /v1/queues/mail:resume"}  # once more, they change nothing


async def entries(callers: Callers, **options: Any) -> list[Any]:
    found: list[Any] = (await callers.ok("GET", "/v1/audit", **options))["entries"]
    return found


async def dead_jobs(callers: Callers, count: int) -> list[str]:
    for _ in range(count):
        await callers.ok("POST", "/v1/jobs", {"queue": "mail"}, tenant="acme")
    claimed = (await callers.ok("POST", "/v1/queues/mail:claim", {"max": count}, tenant="acme"))["jobs"]
    for job in claimed:
        await callers.ok("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "fatal_failure"}, tenant="acme")
    return [job["job_id"] for job in claimed]


@pytest.mark.slow
async def test_each_call_that_changes_something_leaves_one_entry(tmp_path: Path) -> None:
    tested = set()
    async with open_callers(tmp_path) as callers:
        last = ""
        for method, path, body, thing in CALLS:
            before = len(await entries(callers))
            if path.endswith((":redrive", ":discard")):
                last = (await dead_jobs(callers, 1))[0]
                before = len(await entries(callers))
            if path.endswith(":clear"):
                last = (await callers.ok("POST", "/v1/jobs", {"queue": "flows", "tasks": {"a": {}}}, tenant="acme"))["job_id"]
                await callers.ok("DELETE", f"/v1/jobs/{last}", tenant="acme")
            path, named = path.replace("DEAD", last).replace("*", last), thing.replace("DEAD", last).replace("*", last)
            body = {"path": str(tmp_path / "backup")} if body == {"path": "FOLDER"} else body
            called = await callers.call(method, path, body, tenant="acme")
            assert called.status < 300, (path, called)
            last = called.json.get("token_id", last) if called.text else last
            found = await entries(callers)
            assert len(found) == before + 1, path
            entry = found[0]
            tested.add(entry["action"])
            if thing not in ("ZONES", "BACKUP", "COMPACTION"):
                assert entry["object"] == (last if path == "/v1/tokens" else named), path
            assert entry["actor"] == {"token_id": None, "name": "admin-file"}
            assert "a secret" not in str(entry)
            if method == "PUT" or f"{method} {path}" in REPEATED:
                assert (await callers.call(method, path, body, tenant="acme")).status < 300
                assert len(await entries(callers)) == before + 1, f"{path} changed nothing the second time"
        assert not [entry for entry in await entries(callers) if entry["action"] not in {route.operation_id for route in ROUTES}]
    assert tested | ELSEWHERE == {route.action for route in ROUTES if route.action}


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_changes_of_the_cluster_leave_one_each(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3") as cluster:
        n1 = cluster.nodes["n1"]
        leader = next(group["leader"] for group in (await call(n1, "GET", "/v1/cluster"))["groups"] if group["group"] == "0")
        other = next(name for name in cluster.nodes if name != leader)
        await call(n1, "POST", "/v1/cluster/groups/0:transfer", {"to": other})
        await call(n1, "POST", "/v1/cluster/nodes", {"id": "n4", "http": "127.0.0.1:9", "peer": "127.0.0.1:10"})
        await call(n1, "POST", "/v1/cluster/nodes/n2:drain")
        await call(n1, "DELETE", "/v1/cluster/nodes/n4")
        found = (await call(cluster.nodes["n3"], "GET", "/v1/audit"))["entries"]
        assert [(entry["action"], entry["object"]) for entry in found] == [
            ("cluster_remove_node", "n4"),
            ("cluster_drain_node", "n2"),
            ("cluster_add_node", "n4"),
            ("cluster_transfer", "0"),
        ]
        assert all(entry["actor"] is None and entry["tenant"] is None for entry in found)


async def test_a_tenant_sees_its_own(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        tokens = {tenant: await callers.token("admin", tenant=tenant) for tenant in ("acme", "bolt")}
        for number in range(5):
            for tenant, token in tokens.items():
                await callers.ok("PUT", f"/v1/schedules/{tenant}-{number}", SCHEDULE, token=token)
        for tenant, token in tokens.items():
            found = await entries(callers, token=token)
            assert [entry["object"] for entry in found[:5]] == [f"{tenant}-{number}" for number in (4, 3, 2, 1, 0)]
            assert {entry["tenant"] for entry in found} == {tenant}
            assert found[0]["actor"]["name"] == "admin" and found[0]["actor"]["token_id"].startswith("tok_")
            assert await entries(callers, tenant=tenant) == found
            seen, page = [], await callers.ok("GET", "/v1/audit?limit=2", token=token)
            while seen := seen + page["entries"]:
                if page["next_cursor"] is None:
                    break
                page = await callers.ok("GET", f"/v1/audit?limit=2&cursor={page['next_cursor']}", token=token)
            assert seen == found
        everything = await callers.ok("GET", "/v1/audit?limit=1000")
        assert {entry["tenant"] for entry in everything["entries"]} == {"acme", "bolt", None}
        actor = found[0]["actor"]["token_id"]
        assert len((await callers.ok("GET", f"/v1/audit?actor={actor}&action=schedules_put"))["entries"]) == 5
        assert (await callers.call("GET", "/v1/audit", token=await callers.token("operate"))).status == 403


async def test_entries_go_after_ninety_days(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        await callers.ok("PUT", "/v1/queues/old", {"max_concurrency": 1})
        first = (await entries(callers))[0]["at"]
        await callers.node.advance(s=KEPT_MS / 2_000)
        await callers.ok("PUT", "/v1/queues/newer", {"max_concurrency": 1})
        assert len(await entries(callers)) == 4
        assert [entry["object"] for entry in (await callers.ok("GET", f"/v1/audit?from={first}&to=2026-02-01T00:00:00Z"))["entries"]] == [
            "old",
            "bolt",
            "acme",
        ]
        await callers.node.advance(s=KEPT_MS / 2_000 + 1)
        await callers.ok("PUT", "/v1/queues/newest", {"max_concurrency": 1})
        assert [entry["object"] for entry in await entries(callers)] == ["newest", "newer"]


async def test_a_refused_call_leaves_none(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        before = await entries(callers)
        for method, path, body in (
            ("PUT", "/v1/queues/mail", {"max_concurrency": -3}),
            ("DELETE", "/v1/schedules/none", None),
            ("DELETE", "/v1/tokens/tok_0123456789abcdef0123", None),
            ("POST", "/v1/queues/mail/dead-letters:discard", {"all": True}),
            ("POST", "/v1/targets:reset", {"target": "https://nobody.example"}),
            ("PUT", "/v1/queues/mail", b"[" * 5_000),
        ):
            await callers.call(method, path, body, token=ADMIN)
        assert await entries(callers) == before
