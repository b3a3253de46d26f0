"""Calls every route with tokens that lack the queue `payments`, and looks for that queue's data and for changes to its jobs.

The requests are derived from the route table. A route whose body or parameters are new gets an empty body and a placeholder, and if it
admits restricted tokens but rejects all such requests as invalid, the test asks for a sample.
"""

from __future__ import annotations

import re
from itertools import product
from urllib.parse import urlencode

import pytest

from tests.integration.tenants.two_queues import FLOW, MARKER, SEARCHED, TwoQueues, open_cluster
from wheelsched.api.routes import ROUTES

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

QUEUES = ("orders", "payments")
STATED_LIMITS = {"GET /v1/blobs/{payload_ref}"}  # Blobs belong to the tenant.


def values_of(team):
    """Return the values to try for each parameter of a path or a query."""
    job_ids = sorted(set(team.jobs.values()))
    return {
        "job_id": job_ids,
        "lease_token": team.leases,
        "queue": QUEUES,
        "channel": QUEUES,
        "schedule": team.schedules,
        "payload_ref": [team.blob],
        "tenant": [team.tenant],
        "parent": [team.jobs[name] for name in ("our nested parent", "their parent")],
        "text": [job_id[-12:] for job_id in job_ids],
        "payload": [SEARCHED],
        "error": [SEARCHED],
        "recent": [5],
    }


def bodies_of(team):
    """Return the bodies to try for each type of request. They aim at the work in `payments`, directly and through `orders`."""
    job_ids, log = list(team.jobs.values()), [{"message": "mine"}]
    ours = {"queue": "orders"}
    jobs = [ours, FLOW | {"payload": 1, "tasks": {"pay": {"queue": "payments"}}}, {"queue": "payments"}]
    jobs += [ours | {"parent": team.jobs["their parent"]}]
    jobs += [ours | {"job_key": key, "on_conflict": policy} for key in ("flow", "parent") for policy in ("keep", "replace")]
    filters = [{"queue": queue} | text for queue in QUEUES for text in ({"payload": SEARCHED}, {"error": SEARCHED}, {})]
    selections = [{"job_ids": job_ids}, *({"filter": each} for each in (*filters, {"job_keys": ["flow", "parent"]}))]
    bulk = [*(each | {"dry_run": True, "preview": True} for each in selections), *selections]
    dead = [{"all": True, "error_contains": SEARCHED}, {"job_ids": job_ids}, {"all": True}]
    outcome = {"outcome": "fatal_failure", "error": "mine", "log": log}
    completions = {"completions": [{"token": lease, **outcome} for lease in team.leases]}
    schedule = {"cron": "* * * * *", "job_template": ours}
    schedules = [schedule | {"name": name} for name in team.schedules]
    return {
        "JobCreate": jobs,
        "JobBatch": [{"jobs": jobs}],
        "JobPatch": [{"payload": 1}, {"priority": "bulk"}],
        "FlowClear": [{"tasks": ["pay"]}, {}],
        "DiscardRequest": [{"finished": True}],
        "BulkRequest": bulk,
        "BulkRedrive": bulk,
        "BulkDiscard": [each | {"finished": True} for each in bulk],
        "DeadRedrive": dead,
        "DeadSelection": dead,
        "ClaimRequest": [completions | {"max": 10}],
        "ClaimMany": [completions | {"queues": [queue], "max": 10} for queue in QUEUES],
        "ClaimAbandonment": [{"claim_id": "0" * 16}],
        "Heartbeat": [{"progress": 1, "log": log}],
        "HeartbeatBatch": [{"heartbeats": [{"token": lease, "progress": 1, "log": log} for lease in team.leases]}],
        "AcknowledgementBatch": [{"acknowledgements": [{"token": lease} for lease in team.leases], **completions}],
        "CheckpointRequest": [{"state": 1}],
        "Completion": [outcome],
        "CompletionBatch": [completions],
        "ScheduleCreate": schedules,
        "ScheduleBatch": [{"schedules": schedules}],
        "SchedulePut": [schedule],
        "SchedulePatch": [{"cron": "* * * * *"}],
        "SchedulePreview": schedules,
        "BackfillRequest": [{"from": "2020-01-01T00:00:00Z", "to": "2021-01-01T00:00:00Z"}],
        "BroadcastBatch": [{"messages": [{"channel": queue, "payload": 1}]} for queue in QUEUES],
    }


def requests_to(route, team):
    """Yield the path and the body of each request to send to a route."""
    values = values_of(team)
    (name,) = re.findall(r"\{(\w+)\}", route.path) or [""]
    paths = [route.path.replace(f"{{{name}}}", value) for value in values.get(name, ["1"])]
    queries = [{}, *({each.name: value} for each in route.query for value in values.get(each.name, each.schema.get("enum", ())))]
    if any(each.name == "queue" for each in route.query):
        queries += [{"queue": "orders"} | query for query in queries if "queue" not in query]
    bodies = [None] if route.body is None else bodies_of(team).get(route.body.__name__, [{}])
    for path, query, body in product(paths, queries, bodies):
        yield f"{path}?{urlencode(query)}" if query else path, body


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
            if MARKER in called.text + called.headers or (is_search and finds_something(called)):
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


async def test_no_route_reveals_another_queue_and_by_default_actions_are_allowed(tmp_path):
    async with open_cluster(tmp_path, 1, strict=False) as cluster:
        revealing, changing = await call_every_route(cluster)
    assert revealing.keys() == STATED_LIMITS, revealing
    # These also show that the pass would notice each kind of change.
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
async def test_with_strict_queues_no_route_changes_another_queues_work(tmp_path, node_count):
    async with open_cluster(tmp_path, node_count, strict=True) as cluster:
        revealing, changing = await call_every_route(cluster)
    assert revealing.keys() <= STATED_LIMITS, revealing
    assert not changing
