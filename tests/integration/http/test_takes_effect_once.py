"""The rule of `api/context/retry_safety.py`, over the route table: a request takes effect once, and 503 means that nothing happened."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from typing import Any

import pytest

from tests.harness.cluster import TestCluster, open_test_cluster
from tests.harness.http import call, open_api
from tests.harness.node import open_test_node
from wheelsched.api.context.request import Request
from wheelsched.api.routes import ROUTES, find
from wheelsched.core.errors import NotLeader, OutcomeUnknown, WheelschedError
from wheelsched.model.commands import AnyCommand

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

SCHEDULE = {"cron": "* * * * *", "job_template": {"queue": "runs"}}
LATER = {"queue": "q", "delay_s": 3_600}
ALL_DEAD = {"filter": {"status": ["DEAD"]}}

# By route: what the path names (see `prepare`), and the body.
SAMPLES: dict[str, tuple[str, Any]] = {
    "POST /v1/jobs": ("", LATER),
    "POST /v1/jobs:batch": ("", {"jobs": [LATER]}),
    "PATCH /v1/jobs/{job_id}": ("waiting", {"delay_s": 60}),
    "DELETE /v1/jobs/{job_id}": ("waiting", None),
    "POST /v1/jobs/{job_id}:run": ("waiting", None),
    "POST /v1/jobs/{job_id}:signal": ("waiting", {"name": "paid", "value": 7}),
    "POST /v1/jobs/{job_id}:close": ("parent", None),
    "POST /v1/jobs/{job_id}:redrive": ("dead", None),
    "POST /v1/jobs/{job_id}:clear": ("dead flow", None),
    "POST /v1/jobs/{job_id}:discard": ("dead", None),
    "POST /v1/jobs:cancel": ("", {"filter": {"queue": "q"}}),
    "POST /v1/jobs:run": ("", {"filter": {"queue": "q"}}),
    "POST /v1/jobs:redrive": ("", ALL_DEAD),
    "POST /v1/jobs:discard": ("", ALL_DEAD),
    "PATCH /v1/queues/{queue}": ("q", {"lease_s": 30}),
    "PUT /v1/queues/{queue}": ("q", {"lease_s": 30}),
    "DELETE /v1/queues/{queue}": ("old", None),
    "POST /v1/queues/{queue}:pause": ("q", None),
    "POST /v1/queues/{queue}:resume": ("paused", None),
    "POST /v1/queues/{queue}/dead-letters:redrive": ("d", {"all": True}),
    "POST /v1/queues/{queue}/dead-letters:discard": ("d", {"all": True}),
    "POST /v1/attempts/{lease_token}:complete": ("lease", {"outcome": "succeeded"}),
    "POST /v1/attempts/{lease_token}:succeed": ("lease", {"sent": True}),
    "POST /v1/attempts/{lease_token}:acknowledge": ("lease", None),
    "POST /v1/attempts/{lease_token}:defaults": ("lease", {"timeout_s": 7_200}),
    "POST /v1/attempts/{lease_token}:checkpoint": ("lease", {"state": 1}),
    "POST /v1/attempts/{lease_token}:wait": ("lease", {"name": "paid", "timeout_s": 60}),
    "POST /v1/attempts/{lease_token}:release": ("lease", None),
    "POST /v1/schedules": ("", {"name": "new", **SCHEDULE}),
    "POST /v1/schedules:batch": ("", {"schedules": [{"name": "new", **SCHEDULE}]}),
    "PUT /v1/schedules/{schedule}": ("s", SCHEDULE | {"cron": "0 * * * *"}),
    "PATCH /v1/schedules/{schedule}": ("s", {"cron": "0 * * * *"}),
    "DELETE /v1/schedules/{schedule}": ("s", None),
    "POST /v1/schedules/{schedule}:pause": ("s", None),
    "POST /v1/schedules/{schedule}:resume": ("stopped", None),
    "POST /v1/schedules/{schedule}:backfill": ("s", {"from": "2025-01-01T00:00:00Z", "to": "2025-01-01T00:04:00Z"}),
    "POST /v1/schedules/{schedule}/runs": ("s", {}),
    "POST /v1/signing-secrets:rotate": ("", {}),
    "PUT /v1/sinks/{sink}": ("new", {"url": "https://sink.invalid/"}),
    "DELETE /v1/sinks/{sink}": ("old", None),
    "PATCH /v1/tenants/{tenant}": ("default", {"weight": 2}),
    "PUT /v1/tenants/{tenant}": ("new", {}),
    "DELETE /v1/tenants/{tenant}": ("old", None),
}
# Routes that are never forwarded, and that change no rows, report item by item, or need more than the simulated cluster has.
NOT_SAMPLED = {
    *("POST /v1/queues/{queue}:claim", "POST /v1/claims", "POST /v1/attempts:complete", "POST /v1/attempts:acknowledge"),
    *("POST /v1/attempts/{lease_token}:heartbeat", "POST /v1/attempts:heartbeat"),
    *("POST /v1/schedules:preview", "POST /v1/time-zones:reload", "POST /v1/targets:reset", "POST /v1/clock:advance"),
    *("POST /v1/cluster/nodes", "DELETE /v1/cluster/nodes/{node}", "POST /v1/cluster/nodes/{node}:drain"),
    *("POST /v1/cluster/groups/{group}:transfer", "POST /v1/blobs", "POST /v1/backups", "POST /v1/hold:release"),
    "POST /v1/claims:abandon",
    "POST /v1/attempts/{lease_token}/steps",
    "POST /v1/workers:stopped",
    "POST /v1/cluster:promote",
    "POST /v1/cluster:compact",
    "POST /v1/cluster:rewind",
    "POST /v1/broadcasts",
    *("POST /v1/session", "DELETE /v1/session", "POST /v1/tokens", "DELETE /v1/tokens/{token_id}", "POST /v1/tokens/{token_id}:rotate"),
}
# Commands that only record that a request was made.
BOOKKEEPING = {"PutIdempotentBulkResponse", "RecordAudit"}
CHANGING = {f"{route.method} {route.path}": route for route in ROUTES if route.method != "GET"}
FORWARDED = [name for name, route in CHANGING.items() if route.group is not None]


def test_every_route_that_can_change_something_is_accounted_for() -> None:
    assert CHANGING.keys() == SAMPLES.keys() | NOT_SAMPLED
    assert set(FORWARDED) <= SAMPLES.keys()


async def die(node: Any, queue: str) -> str:
    (job,) = (await call(node, "POST", f"/v1/queues/{queue}:claim", {"wait_s": 5}))["jobs"]
    await call(node, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "fatal_failure"})
    return job["job_id"]


async def prepare(node: Any, route: str) -> tuple[str, str, Any]:
    """Create what the sample requests refer to, and return the method, path and body of the sample for `route`."""
    named, body = SAMPLES[route]
    await node.signing.live("default")
    if named == "paused":
        await call(node, "POST", "/v1/queues/paused:pause")
    elif "/schedules/" in route:
        await call(node, "PUT", f"/v1/schedules/{named}", SCHEDULE)
        if named == "stopped":
            await call(node, "POST", f"/v1/schedules/{named}:pause")
    elif named == "old":
        await call(node, "PUT", route.split()[1].split("{")[0] + named, SAMPLES[route.replace("DELETE", "PUT")][1])
    elif named == "parent":
        named = (await call(node, "POST", "/v1/jobs", {"queue": "q", "wait_for_children": True}))["job_id"]
    elif named == "dead flow":
        named = (await call(node, "POST", "/v1/jobs", {"queue": "f", "tasks": {"a": {"queue": "d"}}}))["job_id"]
        await die(node, "d")
    elif named == "lease":
        await call(node, "POST", "/v1/jobs", {"queue": "q"})
        named = (await call(node, "POST", "/v1/queues/q:claim", {"wait_s": 5}))["jobs"][0]["lease_token"]
    else:
        await call(node, "POST", "/v1/jobs", {"queue": "d"})
        made = {"dead": await die(node, "d"), "waiting": (await call(node, "POST", "/v1/jobs", LATER))["job_id"]}
        named = made.get(named, named)
    method, path = route.split()
    return method, path[: path.index("{")] + named + path[path.index("}") + 1 :] if "{" in path else path, body


async def observe(cluster: TestCluster) -> Any:
    """Return what a second effect of a request would change."""
    await asyncio.sleep(0.1)
    jobs = (await cluster.call(1, "GET", "/v1/jobs"))["jobs"]
    schedules = (await cluster.call(1, "GET", "/v1/schedules"))["schedules"]
    keys = cluster.face(1).signing.known("default")
    return sorted((job["job_id"], job["status"], job.get("version")) for job in jobs), [each["version"] for each in schedules], keys


@pytest.mark.parametrize("route", FORWARDED)
async def test_a_forwarded_request_whose_response_is_lost_takes_effect_once(route: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_test_cluster() as cluster:
        method, path, body = await prepare(cluster.face(1), route)
        after_first: list[Any] = []
        handle = cluster.network._handle

        async def lose_first_response(node: Any, sender: int, name: str, data: bytes) -> bytes:
            answer = await handle(node, sender, name, data)
            if name in ("request", "new_request") and not after_first:
                after_first.append(None)
                after_first[0] = await observe(cluster)
                raise OutcomeUnknown("the connection was lost")
            return answer

        group = CHANGING[route].group
        monkeypatch.setattr(cluster.network, "_handle", lose_first_response)
        try:
            await cluster.call(await a_follower(cluster, group, method, path, body), method, path, body)
        except OutcomeUnknown:
            assert not CHANGING[route].is_safe
        except WheelschedError as error:
            assert error.status == 404 and method == "DELETE", "only a repeated deletion may find nothing"
        assert after_first == [await observe(cluster)]


async def a_follower(cluster: TestCluster, group_of: Any, method: str, path: str, body: Any) -> int:
    request = Request(None, method, path, {}, json.dumps(body).encode(), "", find(path)[1])
    return cluster.face(1).leaders.leader_of(group_of(cluster.face(1), request)) % 3 + 1


@pytest.mark.parametrize("route", SAMPLES)
async def test_a_request_that_changed_something_is_never_answered_503(route: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node can neither propose nor read from the moment that the request's first change is applied."""
    monkeypatch.setattr("wheelsched.services.schedules._BACKFILL_SLICE", 2)
    async with open_test_node() as direct:
        node = direct.node
        open_api(node)
        method, path, body = await prepare(node, route)
        replicas, changes = node.replicas, []
        propose_many, leads, read_barrier = replicas.propose_many, replicas.leads, replicas.read_barrier

        def propose_once(pairs: list[tuple[int, AnyCommand]], **options: Any) -> Any:
            if changes:
                raise NotLeader("the node is cut off")
            batch = propose_many(pairs, **options)
            if not all(type(command).__name__ in BOOKKEEPING for _, command in pairs):
                batch.future.add_done_callback(changes.append)
            return batch

        async def read_unless_cut_off(group: int) -> None:
            if changes:
                raise NotLeader("the node is cut off")
            await read_barrier(group)

        with monkeypatch.context() as patch:
            patch.setattr(replicas, "propose_many", propose_once)
            patch.setattr(replicas, "propose", lambda group, command, **options: propose_once([(group, command)], **options))
            patch.setattr(replicas, "leads", lambda group: not changes and leads(group))
            patch.setattr(replicas, "read_barrier", read_unless_cut_off)
            with suppress(OutcomeUnknown):
                await call(node, method, path, body, **({"Idempotency_Key": "k"} if "dead-letters" in path else {}))
        assert changes, "the sample request should change something"


async def test_a_redrive_key_that_has_expired_redrives_the_same_job_again() -> None:
    async with open_test_node() as direct:
        node = direct.node
        open_api(node)
        path = "/v1/jobs/" + (await call(node, "POST", "/v1/jobs", {"queue": "d"}))["job_id"]
        for _ in range(2):
            await die(node, "d")
            await direct.advance(s=25 * 3_600)
            answer = await call(node, "POST", "/v1/queues/d/dead-letters:redrive", {"all": True}, Idempotency_Key="nightly")
            assert (answer, (await call(node, "GET", path))["status"]) == ({"redriven": 1}, "QUEUED")
