"""Tenants are apart: what belongs to another one is answered for like a name that never existed."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import Callers, open_callers
from wheelsched.api import openapi
from wheelsched.api.routes import ROUTES, Route
from wheelsched.core.schemas.callbacks import origin_of

# Alike in length, so that nothing but the name differs.
THEIRS, NOBODYS = "mail", "liam"


async def fill(callers: Callers, tenant: str) -> dict[str, list[str]]:
    """A thing of every kind that a path can name, in this tenant: by the name in the path."""

    async def ok(method: str, path: str, body: Any = None) -> Any:
        return await callers.ok(method, path, body, tenant=tenant)

    waiting = (await ok("POST", "/v1/jobs", {"queue": THEIRS, "delay_s": 600}))["job_id"]
    await ok("POST", "/v1/jobs", {"queue": THEIRS})
    (dead,) = (await ok("POST", f"/v1/queues/{THEIRS}:claim", {}))["jobs"]
    await ok("POST", f"/v1/attempts/{dead['lease_token']}:complete", {"outcome": "fatal_failure"})
    await ok("POST", "/v1/jobs", {"queue": THEIRS})
    (running,) = (await ok("POST", f"/v1/queues/{THEIRS}:claim", {"lease_s": 43_200}))["jobs"]
    await ok("PUT", f"/v1/schedules/{THEIRS}", {"cron": "0 3 * * *", "job_template": {"queue": THEIRS}})
    await ok("POST", "/v1/tokens", {"name": THEIRS, "scopes": ["read"]})
    await ok("PUT", f"/v1/sinks/{THEIRS}", {"url": "https://example.org/"})
    (token,) = (await ok("GET", "/v1/tokens"))["tokens"]
    return {
        "job_id": [waiting, dead["job_id"], running["job_id"]],
        "lease_token": [running["lease_token"], dead["lease_token"]],
        "payload_ref": [(await ok("POST", "/v1/blobs", b"1"))["payload_ref"]],
        "queue": [THEIRS],
        "sink": [THEIRS],
        "schedule": [THEIRS],
        "token_id": [token["token_id"]],
        "tenant": [tenant],
    }


def never(name: str) -> str:
    """The like of a name or an id, and nobody's. Of a lease token only the job is another."""
    prefix, mark, digits = name.partition("_")
    if not mark:
        return name[::-1]
    if prefix == "blob":  # it begins with its age, which anybody can read
        return name[:-8] + name[:-9:-1]
    return prefix + mark + digits[:32].translate(str.maketrans("0123456789abcdef", "123456789abcdef0")) + digits[32:]


def without(name: str, text: str) -> str:
    """An answer without the name that was asked for, and without ids: a new schedule has one of its own."""
    return re.sub(r"(job|sch)_[0-9a-f]{32}", "ID", text.replace(name, "NAME"))


def body_of(route: Route) -> Any:
    if route.body is None:
        return None
    example = openapi._EXAMPLES.get(route.body.__name__, {})
    return {name: value for name, value in example.items() if name != "wait_s"}


@pytest.mark.slow
async def test_what_is_another_tenants_is_answered_for_as_what_never_was(tmp_path: Path) -> None:
    """Every call that takes a name, by an admin of another tenant: the two answers are the same bytes but for the name."""
    async with open_callers(tmp_path) as callers:
        theirs = await fill(callers, "acme")
        admin = await callers.token("admin", tenant="bolt")
        compared = 0
        for route in ROUTES:
            for kind in re.findall(r"\{(\w+)\}", route.path):
                for name in theirs.get(kind, ()):
                    answers = []
                    for named in (name, never(name)):
                        path = route.path.replace(f"{{{kind}}}", named)
                        called = await callers.call(route.method, path, body_of(route), token=admin)
                        answers.append(without(named, f"{called.status} {called.headers} {called.text}"))
                    assert answers[0] == answers[1], f"{route.method} {route.path}"
                    compared += 1
        assert compared > 50
        assert await fill_is_there(callers, theirs)


async def test_names_in_bodies_and_queries_are_no_other_way_in(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        theirs = await fill(callers, "acme")
        admin = await callers.token("admin", tenant="bolt")
        running, dead = theirs["lease_token"][0], theirs["job_id"][1]
        assert callers.node.node.dispatcher.callbacks.targets.begin("acme", origin_of(f"https://{THEIRS}"))
        calls: list[tuple[str, str, Any, str]] = [
            ("POST", "/v1/attempts:heartbeat", {"heartbeats": [{"token": "NAME", "lease_s": 40_000}]}, running),
            ("POST", "/v1/attempts:complete", {"completions": [{"token": "NAME", "outcome": "succeeded"}]}, running),
            ("POST", "/v1/queues/mail/dead-letters:redrive", {"job_ids": ["NAME"]}, dead),
            ("POST", "/v1/queues/mail/dead-letters:discard", {"job_ids": ["NAME"]}, dead),
            ("POST", "/v1/claims", {"queues": ["NAME"], "max": 100}, THEIRS),
            ("POST", "/v1/claims", {"queues": ["q"], "completions": [{"token": "NAME", "outcome": "succeeded"}]}, running),
            *(("POST", f"/v1/jobs:{verb}", {"job_ids": ["NAME"]}, dead) for verb in ("cancel", "run", "redrive", "discard")),
            ("POST", "/v1/jobs", {"queue": "q", "payload_ref": "NAME"}, theirs["payload_ref"][0]),
            ("POST", "/v1/targets:reset", {"target": "https://NAME"}, THEIRS),
            ("GET", "/v1/dead-letters?queue=NAME", None, THEIRS),
            ("GET", "/v1/jobs?queue=NAME", None, THEIRS),
            ("GET", "/v1/jobs?schedule=NAME", None, THEIRS),
            ("GET", "/v1/schedules?queue=NAME", None, THEIRS),
            ("GET", "/v1/schedules?prefix=NAME", None, THEIRS),
        ]
        for method, path, body, name in calls:
            answers = []
            for named in (name, never(name)):
                sent = None if body is None else json.dumps(body).replace("NAME", named).encode()
                called = await callers.call(method, path.replace("NAME", named), sent, token=admin)
                answers.append(without(named, repr(called)))
            assert answers[0] == answers[1], f"{method} {path}"
        assert await fill_is_there(callers, theirs)


async def fill_is_there(callers: Callers, theirs: dict[str, list[str]]) -> bool:
    """Nothing of all that did anything to the other tenant."""
    statuses = [(await callers.ok("GET", f"/v1/jobs/{job_id}", tenant="acme"))["status"] for job_id in theirs["job_id"]]
    assert statuses == ["SCHEDULED", "DEAD", "RUNNING"]
    await callers.ok("POST", f"/v1/attempts/{theirs['lease_token'][0]}:heartbeat", tenant="acme")
    schedule = await callers.ok("GET", f"/v1/schedules/{THEIRS}", tenant="acme")
    queue = await callers.ok("GET", f"/v1/queues/{THEIRS}", tenant="acme")
    tokens = (await callers.ok("GET", "/v1/tokens", tenant="acme"))["tokens"]
    return schedule["version"] == 1 and not queue["paused"] and len(tokens) == 1


async def test_keys_and_cursors_are_the_tenants_own(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        tokens = {tenant: await callers.token("admin", tenant=tenant) for tenant in ("acme", "bolt")}
        made = {}
        for tenant, token in tokens.items():
            for _ in range(2):
                for number in range(2):
                    body = {"queue": "mail", "payload": tenant + str(number)}
                    job = await callers.ok("POST", "/v1/jobs", body, token=token, Idempotency_Key=f"order-{number}")
                    made[job["job_id"]] = tenant
                run = await callers.ok(
                    "PUT", "/v1/schedules/nightly", {"cron": "0 3 * * *", "job_template": {"queue": tenant}}, token=token
                )
                assert run["version"] == 1
        assert sorted(made.values()) == ["acme", "acme", "bolt", "bolt"], "the same key twice in a tenant makes one job"
        page = await callers.ok("GET", "/v1/jobs?limit=1", token=tokens["acme"])
        assert (await callers.call("GET", f"/v1/jobs?limit=1&cursor={page['next_cursor']}", token=tokens["acme"])).status == 200
        theirs = await callers.call("GET", f"/v1/jobs?limit=1&cursor={page['next_cursor']}", token=tokens["bolt"])
        assert theirs.status == 400 and "belongs to a different list or filter" in theirs.text
        for tenant, token in tokens.items():
            listed = (await callers.ok("GET", "/v1/jobs?queue=mail", token=token))["jobs"]
            assert {job["payload"][:4] for job in listed} == {tenant}
