"""Probes, heartbeats and completions never wait behind other work. The routes come from the route table, so a new one is covered too."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import re
from contextlib import asynccontextmanager

import pytest
from multidict import CIMultiDict

from tests.harness.http import Body, call, open_api
from tests.harness.node import DirectNode
from tests.harness.serving import NOW_MS, ServedNode, serving
from wheelsched.api import app, server
from wheelsched.api.context.fair_queue import HOLD_S_MAX, ITEMS_MAX, SATURATED_ITEMS, RequestCategory
from wheelsched.api.routes import ROUTES
from wheelsched.cluster.routing.router import CALL_MS

pytestmark = pytest.mark.slow

# Chosen by what a route is for, and not by its `lane`, which is what the tests check.
URGENT = [
    route
    for route in ROUTES
    if route.tag == "attempts" or route.operation_id == "claims_abandon" or (route.tag == "node" and route.path != "/openapi.json")
]
OTHERS = [route for route in ROUTES if route not in URGENT]
FULL_BATCH = {"jobs": [{"queue": "mail"}] * ITEMS_MAX}


def name_of(route):
    return f"{route.method} {route.path}"


def request_to(route, token, item_count=1):
    """Return (method, path, body) of a valid request to an urgent route."""
    action = route.path.rpartition(":")[2]
    bodies = {"complete": {"outcome": "succeeded"}, "checkpoint": {"state": 1}, "abandon": {"claim_id": "0" * 16}}
    body = (bodies | {"wait": {"name": "paid", "timeout_s": 60}}).get(action, {})
    if route.item:
        body = {
            {"complete": "completions", "heartbeat": "heartbeats", "acknowledge": "acknowledgements"}[action]: [{"token": token, **body}]
            * item_count
        }
    query = "?blob=1" if route.path.endswith("/steps") else ""
    return route.method, route.path.replace("{lease_token}", token) + query, json.dumps(body).encode() if route.body else b""


async def status_of(api, method, path, body):
    response, _ = await api.handle(method, path, CIMultiDict(Host="127.0.0.1"), Body(body))
    return response.status


@asynccontextmanager
async def node_with_a_running_job():
    direct = DirectNode(start_ms=NOW_MS)
    await direct.open()
    try:
        api = open_api(direct.node)
        await call(api.node, "POST", "/v1/jobs", {"queue": "mail"})
        (job,) = (await call(api.node, "POST", "/v1/queues/mail:claim", {"wait_s": 5}))["jobs"]
        assert await status_of(api, "POST", f"/v1/attempts/{job['lease_token']}/steps?blob=1", b"1") == 200
        yield api, job
    finally:
        await direct.close()


@asynccontextmanager
async def hanging(monkeypatch, api, routes, count):
    """Keep `count` requests to each route, as large as they can be, in a handler that never returns."""

    async def hang(_node, _request):
        await asyncio.Event().wait()

    real = app._route
    stubs = {f"/{name_of(route)}": dataclasses.replace(route, handler=hang, group=None, body=route.body and dict) for route in routes}
    monkeypatch.setattr(app, "_route", lambda method, path: (0, stubs[path], "") if path in stubs else real(method, path))
    tasks = [
        asyncio.create_task(status_of(api, stub.method, path, stub.item * ITEMS_MAX)) for path, stub in stubs.items() for _ in range(count)
    ]
    try:
        await asyncio.sleep(0.01)
        assert not any(task.done() for task in tasks)
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def test_exactly_the_urgent_routes_are_outside_the_work_lane():
    assert [name_of(route) for route in ROUTES if route.lane is not RequestCategory.WORK] == [name_of(route) for route in URGENT]
    assert not [route for route in OTHERS if re.search("heartbeat|complete|livez|readyz", route.path)]


def test_a_route_that_may_outlast_a_peer_call_holds_no_turn():
    assert [name_of(route) for route in ROUTES if route.patience_s * 1_000 > CALL_MS and not route.is_long] == []


@pytest.mark.virtual_time
@pytest.mark.parametrize("route", URGENT, ids=name_of)
async def test_a_small_urgent_request_is_answered_while_every_other_route_hangs(monkeypatch, route):
    async with node_with_a_running_job() as (api, job), hanging(monkeypatch, api, ROUTES, 3):
        assert api.shared.work_queue.waiting_count
        async with asyncio.timeout(HOLD_S_MAX / 4):
            assert await status_of(api, *request_to(route, job["lease_token"])) == 200


@pytest.mark.virtual_time
@pytest.mark.parametrize("route", [route for route in URGENT if route.item], ids=name_of)
async def test_a_full_urgent_batch_waits_only_for_its_own_kind(monkeypatch, route):
    durable = [other for other in URGENT if other.path in ("/v1/attempts:complete", "/v1/attempts:acknowledge")]
    own_kind = durable if route in durable else [route]
    others = [other for other in ROUTES if other not in own_kind and (other.item or other in OTHERS)]
    async with node_with_a_running_job() as (api, job), hanging(monkeypatch, api, others, 3), asyncio.timeout(HOLD_S_MAX / 4):
        assert await status_of(api, *request_to(route, job["lease_token"], ITEMS_MAX)) == 200


@pytest.mark.virtual_time
async def test_completions_in_a_claim_are_applied_while_the_claim_waits_for_its_turn():
    async with node_with_a_running_job() as (api, job):
        assert api.shared.work_queue.enter("other", 2 * ITEMS_MAX) and api.shared.claim_queue.enter("other", 2 * ITEMS_MAX)
        body = {"completions": [{"token": job["lease_token"], "outcome": "succeeded"}]}
        claim = asyncio.create_task(call(api.node, "POST", "/v1/queues/mail:claim", body))
        await asyncio.sleep(0.5)
        assert not claim.done()
        (ended,) = (await call(api.node, "GET", "/v1/jobs"))["jobs"]
        assert ended["status"] == "SUCCEEDED"
        api.shared.claim_queue.leave("other", 2 * ITEMS_MAX)
        assert await claim == {"jobs": [], "results": [{"status": 200, "job_id": job["job_id"], "job_status": "SUCCEEDED"}]}


@pytest.mark.virtual_time
@pytest.mark.parametrize("other_tenant", [None, "acme"])
async def test_a_saturated_node_holds_back_a_flood_only_if_it_has_other_tenants(other_tenant):
    async with node_with_a_running_job() as (api, _):
        await call(api.node, "PUT", f"/v1/tenants/{other_tenant or 'default'}", {})
        api.node.replicas._saturated_until_ms = api.node.clock.mono_ms() + 1_000
        held = {lane for lane, queue in api.shared.lanes.items() if not all(queue.enter("default", SATURATED_ITEMS) for _ in range(2))}
        assert held == ({RequestCategory.WORK, RequestCategory.COMPLETIONS} if other_tenant else set())


@pytest.mark.virtual_time
async def test_a_small_claim_does_not_wait_behind_an_excess_of_creates():
    async with node_with_a_running_job() as (api, _):
        waiting = await call(api.node, "POST", "/v1/jobs", {"queue": "mail"})
        assert api.shared.work_queue.enter("other", 2 * ITEMS_MAX)
        create = asyncio.create_task(call(api.node, "POST", "/v1/jobs", {"queue": "mail"}))
        async with asyncio.timeout(1):
            (job,) = (await call(api.node, "POST", "/v1/queues/mail:claim", {"max": 100}))["jobs"]
        assert job["job_id"] == waiting["job_id"] and not create.done()
        api.shared.work_queue.leave("other", 2 * ITEMS_MAX)
        await create


@pytest.mark.virtual_time
async def test_no_route_that_hangs_keeps_a_full_batch_waiting_for_long(monkeypatch):
    singles = [route for route in OTHERS if not route.item]
    async with node_with_a_running_job() as (api, _), hanging(monkeypatch, api, singles, 1):
        assert api.shared.work_queue.try_take("other", ITEMS_MAX) is None
        async with asyncio.timeout(1.5 * HOLD_S_MAX):
            assert len((await call(api.node, "POST", "/v1/jobs:batch", FULL_BATCH))["results"]) == ITEMS_MAX


@pytest.mark.virtual_time
async def test_backfills_and_sweeps_of_dead_letters_do_not_keep_a_full_batch_waiting(monkeypatch):
    slow = [route for route in ROUTES if re.search(":backfill|dead-letters:", route.path)]
    async with node_with_a_running_job() as (api, _), hanging(monkeypatch, api, slow, 1):
        assert api.shared.work_queue.try_take("other", ITEMS_MAX) is not None


@pytest.mark.parametrize("route", URGENT, ids=name_of)
async def test_an_urgent_request_is_answered_beyond_the_connection_limit(route):
    async with serving(ServedNode({"http": {"connections_max": 1}})) as api:
        only = await api.wire()
        for path, body in (("/v1/jobs", b'{"queue":"mail"}'), ("/v1/queues/mail:claim", b'{"wait_s":5}')):
            only.request("POST", path, body)
            answer = await only.answer()
        only.request("POST", f"/v1/attempts/{answer.json['jobs'][0]['lease_token']}/steps?blob=1", b"1")
        await only.answer()
        assert (await api.call("GET", "/v1/queues")).status == 503
        urgent = await api.call(*request_to(route, answer.json["jobs"][0]["lease_token"]))
        assert (urgent.status, urgent.headers["connection"]) == (200, "close")


@pytest.mark.parametrize(("path", "body"), [("/v1/queues/mail:claim", {}), ("/v1/claims", {"queues": ["mail"]})])
async def test_a_claim_beyond_the_connection_limit_gets_ready_jobs_but_does_not_wait(path, body):
    async with serving(ServedNode({"http": {"connections_max": 1}})) as api:
        only = await api.wire()
        only.request("POST", "/v1/jobs", b'{"queue":"mail"}')
        job_id = (await only.answer()).json["job_id"]
        claim = ("POST", path, json.dumps(body | {"wait_s": 30}).encode())
        assert [job["job_id"] for job in (await api.call(*claim)).json["jobs"]] == [job_id]
        empty = await api.call(*claim)
        assert (empty.status, empty.headers["retry-after"]) == (503, "1")


async def test_silent_connections_beyond_the_limit_do_not_keep_a_probe_out(monkeypatch):
    monkeypatch.setattr(server, "_REFUSED_MAX", 3)
    monkeypatch.setattr(server, "REFUSED_S", 60.0)
    async with serving(ServedNode({"http": {"connections_max": 1}})) as api:
        for _ in range(6):
            await api.wire()
        assert (await api.call("GET", "/livez")).status == 200
        assert api.server.statistics().connections <= 4
