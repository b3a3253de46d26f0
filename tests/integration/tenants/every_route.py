"""Derives requests to every route from the route table. They aim at a team's jobs, schedules, leases and blob.

A route whose body or parameters are new gets an empty body and a placeholder.
"""

from __future__ import annotations

import re
from itertools import product
from urllib.parse import urlencode

from tests.integration.tenants.two_queues import FLOW, SEARCHED

QUEUES = ("orders", "payments")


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
        "blob": [1],
    }


def bodies_of(team):
    """Return the bodies to try for each type of request. They aim at the work in `payments`, directly and through `orders`."""
    job_ids, log = list(team.jobs.values()), [{"message": "mine"}]
    ours = {"queue": "orders"}
    jobs = [ours, FLOW | {"payload": 1, "tasks": {"pay": {"queue": "payments"}}}, {"queue": "payments"}]
    blob = {"payload_ref": team.blob}
    jobs += [ours | blob, ours | {"tasks": {"orders": blob}}]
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
        "JobPatch": [{"payload": 1}, {"priority": "bulk"}, blob],
        "RunCreate": [{}, blob],
        "JobRedrive": [{}, {"when": "ended"}],
        "SignalRequest": [{"name": "paid", "value": 1}],
        "WaitRequest": [{"name": "paid", "timeout_s": 60}],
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
        "WorkerStop": [{"worker": "theirs"}],
        "Heartbeat": [{"progress": 1, "log": log}],
        "HeartbeatBatch": [{"heartbeats": [{"token": lease, "progress": 1, "log": log} for lease in team.leases]}],
        "AcknowledgementBatch": [{"acknowledgements": [{"token": lease} for lease in team.leases], **completions}],
        "CheckpointRequest": [{"state": 1}],
        "Completion": [outcome],
        "CompletionBatch": [completions],
        "ScheduleCreate": schedules,
        "ScheduleBatch": [{"schedules": schedules}],
        "SchedulePut": [schedule, {"cron": "* * * * *", "job_template": ours | blob}],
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
