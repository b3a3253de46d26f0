"""What a node has prepared for a crowd of many tenants' callbacks overrides no later change."""

import asyncio
import json
from collections import Counter

import pytest

from tests.harness.calling import OK, open_calling
from tests.harness.http import Body, call, open_api
from wheelsched.api.executor_api import ExecutorRequestHandler
from wheelsched.core.instants import format_instant
from wheelsched.scheduler import crowd_forecast
from wheelsched.scheduler.claims.broker import ClaimBroker
from wheelsched.scheduler.schedules import early_occurrence_decisions

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
DUE_S = 2.3


@pytest.fixture(autouse=True)
def small_crowds(monkeypatch):
    monkeypatch.setattr(crowd_forecast, "CROWD_MIN", 3)
    monkeypatch.setattr(early_occurrence_decisions, "CROWD_MIN", 3)


def slow_claims(monkeypatch, delay_s):
    claim = ClaimBroker.claim_callbacks

    async def slowly(*arguments):
        return await asyncio.sleep(delay_s, await claim(*arguments))

    monkeypatch.setattr(ClaimBroker, "claim_callbacks", slowly)


async def test_no_job_misses_its_start_deadline_in_a_crowd(monkeypatch):
    slow_claims(monkeypatch, 0.04)
    async with open_calling(lambda *_: OK, claims=6) as calling:
        for number in range(180):
            await calling.create(tenant=f"t{number}", count=2, delay_s=DUE_S, start_deadline_ms=100)
        await asyncio.sleep(5)
        assert len(calling.calls) == 360
        assert len({round(made.at_s, 2) for made in calling.calls}) == 1


@pytest.mark.parametrize(("settings", "spec"), [({}, {}), ({"rate_per_s": 0.1}, {}), ({}, {"start_deadline_ms": 200})])
async def test_a_crowd_waits_for_a_new_tenants_signing_key_only_if_requeuing_its_job_could_do_harm(settings, spec):
    async with open_calling(lambda *_: OK, claims=0) as calling:
        open_api(node := calling.node)
        known, executor = [f"t{number}" for number in range(20)], ExecutorRequestHandler(node, calling.service)
        for tenant in (*known, "new"):
            await call(node, "PUT", f"/v1/tenants/{tenant}", {})
            await call(node, "PUT", "/v1/queues/q", settings, **{"Wheelsched-Tenant": tenant})
            await calling.create(tenant=tenant, **spec)
        await node.signing.create_first(known)

        async def claim():
            response, _ = await executor.handle("POST", "/v1/claims", {}, Body(b'{"max": 100, "wait_s": 1, "worker": "executor"}'))
            return {(job["tenant"], job["attempt"], len(job["signing_secrets"])) for job in json.loads(response.body)["jobs"]}

        for tenants in [[*known, "new"]] if settings or spec else [known, ["new"]]:
            assert await claim() == {(tenant, 1, 1) for tenant in tenants}


async def test_changes_of_schedules_just_before_the_instant_take_effect():
    async with open_calling(lambda host, *_: OK._replace(after_s=20 if host == "limited" else 0.1)) as calling:
        open_api(node := calling.node)
        due_ms = (node.clock.wall_ms() // 1_000 + 15) * 1_000

        async def put(name, host, **options):
            template = {"queue": name, "target": {"type": "http", "url": f"http://{host}/"}}
            timing = {"every_s": 3_600, "anchor_at": format_instant(due_ms)}
            await call(node, "PUT", f"/v1/schedules/{name}", {"job_template": template, **timing, **options})

        for name in (names := ("plain", "paused", "queue-paused", "deleted", "edited", "limited")):
            await put(name, name)
        await call(node, "POST", "/v1/schedules/limited/runs", {})
        await asyncio.sleep((due_ms - 50 - node.clock.wall_ms()) / 1_000)
        assert (len(node.dispatcher.caps), len(list(node.dispatcher.callbacks.targets)), calling.in_flight) == (len(names), len(names), 1)
        await call(node, "POST", "/v1/schedules/paused:pause", {})
        await call(node, "POST", "/v1/queues/queue-paused:pause", {})
        await call(node, "DELETE", "/v1/schedules/deleted")
        await put("edited", "elsewhere")
        await put("limited", "limited", max_concurrency=1)
        await asyncio.sleep(30)
        assert Counter(made.host for made in calling.calls) == {"plain": 1, "elsewhere": 1, "limited": 2}
        first, second = (made for made in calling.calls if made.host == "limited")
        assert second.at_s >= first.ended_s
        assert len(node.dispatcher.caps) == 0, "the limit of a run that never started is forgotten"


async def test_a_health_report_leaves_the_write_buffer_alone(monkeypatch):
    async with open_calling(lambda *_: OK) as calling:
        calling.node.health()
        flushes = []
        monkeypatch.setattr(calling.node.store, "flush", lambda *group: flushes.append(group))
        calling.node.health()
        assert not flushes
