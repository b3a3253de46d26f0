"""A tenant that is deleted: nobody knows it any more, and nothing of it is left."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.callers import Callers, open_callers
from tests.harness.checks import check_audit
from wheelsched.core.schemas.callbacks import origin_of
from wheelsched.model import keys
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.services.tenants.service import PASSES_ALONE, UNDER_WAY_MS, WIPED_AT_ONCE

JOBS = 6 * WIPED_AT_ONCE  # more than goes at once, in each of the four groups

UNFINISHED = ("SCHEDULED", "QUEUED", "RUNNING", "RETRYING", "CANCEL_REQUESTED")


async def fill(callers: Callers, tenant: str) -> str:
    """Jobs in every state, a schedule and its history, settings; returns a token of its own."""

    async def ok(method: str, path: str, body: object = None, **headers: str) -> object:
        return await callers.ok(method, path, body, tenant=tenant, **headers)

    await ok("POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail", "idempotency_key": str(n)} for n in range(JOBS)]})
    await ok("POST", "/v1/jobs:batch", {"jobs": [{"queue": "later", "delay_s": 60 * n} for n in range(200)]})
    await ok("POST", "/v1/jobs", {"queue": "hooks", "target": {"type": "http", "url": "https://api.example.org/"}, "delay_s": 86_400})
    await ok("POST", "/v1/jobs", {"queue": "orders", "tasks": {"charge": {}, "ship": {"after": ["charge"]}}})
    await ok("GET", "/v1/signing-secrets?host=api.example.org")
    await ok("PUT", "/v1/sinks/all", {"url": "https://api.example.org/"})
    await ok("PUT", "/v1/queues/mail", {"max_concurrency": 50, "lease_s": 40_000})
    for outcome in ("succeeded", "retryable_failure", "fatal_failure", None):
        claimed = await callers.ok("POST", "/v1/queues/mail:claim", {"max": 12}, tenant=tenant)
        for job in claimed["jobs"] if outcome else ():
            await ok("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": outcome})
    await ok("POST", "/v1/queues/mail/dead-letters:discard", {"all": True, "limit": 3}, Idempotency_Key="once")
    schedule = {"every_s": 60, "job_template": {"queue": "ticks"}, "overlap": "forbid"}
    await ok("PUT", "/v1/schedules/ticks", schedule)
    await callers.node.advance(s=200)
    return await callers.token("admin", tenant=tenant)


@pytest.mark.slow
async def test_nothing_of_a_deleted_tenant_is_left(tmp_path: Path) -> None:
    """Method: every row of the store is searched for its name, and another tenant with the same things keeps all of them."""
    async with open_callers(tmp_path) as callers:
        token, other = [await fill(callers, tenant) for tenant in ("acme", "bolt")]
        kept = await callers.ok("GET", "/v1/queues/mail", token=other)
        usage = (await callers.ok("GET", "/v1/tenants/acme"))["usage"]
        queues = (await callers.ok("GET", "/v1/queues", token=token))["queues"]
        unfinished = [counts for queue in queues for status, counts in queue["depth"].items() if status in UNFINISHED]
        assert (usage["running"], usage["pending"]) == (12, sum(sum(counts.values()) for counts in unfinished))
        registry = callers.node.node.dispatcher.queues
        numbers = [queue.number for queue in registry.of_tenant("acme")]
        assert (await callers.ok("DELETE", "/v1/tenants/acme"))["deleting"]
        assert (await callers.call("GET", "/v1/jobs", token=token)).status == 401
        assert (await callers.call("GET", "/v1/jobs", tenant="acme")).status == 404
        assert (await callers.call("PUT", "/v1/tenants/acme")).status == 409
        assert (await callers.call("POST", "/v1/tokens", {"name": "t", "scopes": ["read"], "tenant": "acme"})).status == 404
        await callers.node.node.tenants.wipe()
        going = await callers.ok("GET", "/v1/tenants/acme")
        assert going["deleting"], "a call that was let in before may bring one more job"
        assert going["usage"].items() >= {"running": 0, "pending": 0, "stored_bytes": 0}.items()
        for _ in range(PASSES_ALONE):  # the clock stands still
            await callers.node.node.tenants.wipe()
        assert (await callers.call("GET", "/v1/tenants/acme")).status == 404
        assert (await callers.call("DELETE", "/v1/tenants/acme")).status == 404
        rows = [(family, key, row) for family in keys.STATE_FAMILIES for key, row in callers.node.store.scan(family, b"", b"", 100_000)]
        left = [row for row in rows if b"acme" in row[1] or b"acme" in row[2]]
        assert not [row for row in left if row[0] != keys.META or row[1][2:3] != b"a"], "but who changed what"
        assert [row for row in rows if b"bolt" in row[1]]
        assert {registry.by_number(number) for number in numbers} == {None}
        await callers.node.advance(s=600)  # timers of its jobs are still in the wheel
        await check_audit(callers.node)

        assert (await callers.ok("GET", "/v1/queues/mail", token=other))["depth"] == kept["depth"]
        await callers.ok("PUT", "/v1/tenants/acme")
        assert (await callers.ok("GET", "/v1/queues", tenant="acme"))["queues"] == []
        assert (await callers.call("GET", "/v1/jobs", token=token)).status == 401
        await callers.ok("POST", "/v1/jobs", {"queue": "mail"}, tenant="acme", Idempotency_Key="1")
        (queue,) = (await callers.ok("GET", "/v1/queues", tenant="acme"))["queues"]
        assert queue["settings"]["max_concurrency"] is None and sum(queue["depth"]["QUEUED"].values()) == 1
        await callers.node.graceful_restart()
        again = Callers(callers.node)
        (after,) = (await again.ok("GET", "/v1/queues", tenant="acme"))["queues"]
        assert after["name"] == "mail"


async def test_whoever_gets_the_name_of_a_deleted_tenant_sees_neither_its_record_nor_its_targets(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        await callers.ok("PUT", "/v1/sinks/all", {"url": "https://hooks.example/secret"}, tenant="acme")
        targets = callers.node.node.dispatcher.callbacks.targets
        under_way = [targets.begin(tenant, origin_of("https://api.example.org/")) for tenant in ("acme", "bolt")]
        await callers.ok("DELETE", "/v1/tenants/acme")
        await callers.node.advance(ms=UNDER_WAY_MS)
        for _ in range(2):
            await callers.node.node.tenants.wipe()
        await callers.ok("PUT", "/v1/tenants/acme")
        token = await callers.token("admin", tenant="acme")
        await callers.node.advance(s=60)
        await callers.ok("PUT", "/v1/tenants/acme", {"weight": 2})
        for call in filter(None, under_way):
            targets.end(call, CircuitBreakerCallOutcome.FAILURE, error="told late")
        assert ([target.tenant for target in targets], targets.in_flight) == (["bolt"], 0)
        own, operators = [await callers.ok("GET", "/v1/audit", **caller) for caller in ({"token": token}, {"tenant": "acme"})]
        assert [entry["action"] for entry in own["entries"]] == ["tokens_create"]
        assert "hooks.example" in operators["entries"][-1]["detail"]


@pytest.mark.slow
async def test_a_tenants_weight_counts_where_calls_and_callbacks_take_turns(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        weight_of = callers.node.node.access.weight_of
        assert (await callers.call("PUT", "/v1/tenants/new", {"weight": 3})).status == 201
        assert (weight_of("new"), weight_of("default")) == (3, 1)
        assert (await callers.ok("PUT", "/v1/tenants/default", {"weight": 2}))["settings"]["weight"] == 2
        assert (await callers.call("PUT", "/v1/tenants/new", {"weight": 0})).status == 400
        assert (await callers.ok("PUT", "/v1/tenants/new"))["settings"]["weight"] == 1, "what is left out has its default"
        assert (weight_of("new"), weight_of("default")) == (1, 2)
