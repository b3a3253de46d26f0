"""Calls every route with tokens that lack the queue `payments`, and looks for that queue's data and for changes to its jobs.

If a route admits restricted tokens but rejects all of `every_route.py`'s requests as invalid, the test asks for a sample.
"""

from __future__ import annotations

from itertools import product
from unittest.mock import AsyncMock

import pytest

from tests.integration.tenants.every_route import requests_to
from tests.integration.tenants.two_queues import MARKER, SEARCHED, TwoQueues, open_cluster
from wheelsched.api.context import strict_queues
from wheelsched.api.routes import ROUTES

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def finds_something(called):
    return called.status == 200 and any(called.json.get(name) for name in ("jobs", "matched", "redriven", "discarded"))


async def call_every_route(cluster):
    """Return the routes that have revealed data of `payments`, each with such a response, and the routes that have changed its work."""
    revealing, changing, team = {}, set(), None
    for route in sorted(ROUTES, key=lambda route: route.method != "GET"):
        if team is None:
            team = await (await TwoQueues(cluster).open()).fill()
            tokens = [await team.token("ord*", scopes=["read"]), await team.token("orders")]
            before = await team.payments()
        name, statuses = f"{route.method} {route.path}", set()
        for token, (path, body) in product(tokens, requests_to(route, team)):
            called = await team.call(route.method, path, body, token)
            assert called.status < 500, (path, body, called)
            is_search = SEARCHED in f"{path} {body}"
            has_blob = called.status < 300 and f'"payload_ref":"{team.blob}"' in called.text
            if MARKER in called.text + called.headers or has_blob or (is_search and finds_something(called)):
                revealing[name] = called
            if token is tokens[-1]:
                statuses.add(called.status)
        if route.heeds_queues:
            assert statuses - {400}, f"{name} rejects every request as invalid; add a sample to values_of or bodies_of"
        if route.method != "GET" and statuses != {403}:
            if await team.payments() != before:
                changing.add(name)
            team = None
    return revealing, changing


async def test_without_strict_queues_the_pass_notices_blobs_and_changes(tmp_path, monkeypatch):
    for check in ("job_errors", "replacement_errors", "lease_errors", "check_schedule"):
        monkeypatch.setattr(strict_queues, check, AsyncMock(return_value={}))
    monkeypatch.setattr(strict_queues, "may_use_blob", AsyncMock(return_value=True))
    async with open_cluster(tmp_path, 1) as cluster:
        revealing, changing = await call_every_route(cluster)
    attaching = ("POST /v1/jobs", "POST /v1/jobs:batch", "PATCH /v1/jobs/{job_id}", "PUT /v1/schedules/{schedule}")
    assert revealing.keys() == {"GET /v1/blobs/{payload_ref}", "POST /v1/schedules/{schedule}/runs", *attaching}, revealing
    assert changing >= {
        *(f"POST /v1/jobs{suffix}" for suffix in ("", ":batch", ":cancel", ":run", ":redrive")),
        *(f"POST /v1/jobs/{{job_id}}:{verb}" for verb in ("run", "redrive", "clear")),
        *(f"{method} /v1/jobs/{{job_id}}" for method in ("PATCH", "DELETE")),
        *(f"POST /v1/attempts/{{lease_token}}:{verb}" for verb in ("heartbeat", "checkpoint", "complete", "release")),
        *(f"POST /v1/attempts:{verb}" for verb in ("heartbeat", "acknowledge", "complete")),
        *(f"{method} /v1/schedules/{{schedule}}" for method in ("PUT", "PATCH", "DELETE")),
        *(f"POST /v1/schedules/{{schedule}}{suffix}" for suffix in (":pause", ":backfill", "/runs")),
        "POST /v1/schedules:batch",
        "POST /v1/claims",
        "POST /v1/queues/{queue}:claim",
        "POST /v1/queues/{queue}/dead-letters:redrive",
    }


@pytest.mark.parametrize("node_count", [1, 3])
async def test_by_default_no_route_reveals_or_changes_another_queues_work(tmp_path, node_count):
    async with open_cluster(tmp_path, node_count) as cluster:
        revealing, changing = await call_every_route(cluster)
    assert not revealing
    assert not changing


async def test_a_signal_and_a_wait_need_a_token_for_the_queue(tmp_path):
    async with open_cluster(tmp_path, 1) as cluster:
        team = await TwoQueues(cluster).open()
        signal = f"/v1/jobs/{await team.create('payment', {'queue': 'payments'})}:signal", {"name": "paid", "value": 7}
        wait = f"/v1/attempts/{await team.claim('payment')}:wait", {"name": "paid", "timeout_s": 60}
        foreign, worker = await team.token("orders"), await team.token("payments", scopes=["work"])
        for request, token, status in ((signal, foreign, 404), (signal, worker, 403), (wait, foreign, 403)):
            assert (await team.call("POST", *request, token)).status == status
        assert await team.ok("POST", *wait, worker) == {"ended": {}}
        await team.ok("POST", *signal, await team.token("payments", scopes=["produce"]))
        assert await team.ok("POST", *wait, worker) == {"ended": {"paid": 7}}
