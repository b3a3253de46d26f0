"""A number beyond 64 bits is rejected in every bounded numeric field of every request, and never causes a 500."""

from __future__ import annotations

import json
import re

import pytest

from tests.harness.callers import open_callers
from tests.integration.http.test_takes_effect_once import SAMPLES
from wheelsched.api import openapi

HUGE = (2**63, 2**64, 10**30, -(10**30), 10**400)
UNBOUNDED = {f"POST /v1/queues/{{queue}}/dead-letters:{verb} /limit" for verb in ("redrive", "discard")}
JOB = {"queue": "q"}
HOOK = {"type": "http", "url": "http://127.0.0.1:9/"}
# The fields that a request or a nested object needs, so that its huge number is the only fault.
BODIES = {route: body for route, (_, body) in SAMPLES.items()} | {
    "POST /v1/jobs": JOB,
    "POST /v1/claims": {"queues": ["q"]},
    "POST /v1/attempts:acknowledge": {"acknowledgements": [{"token": "att_" + "0" * 56}]},
    "POST /v1/schedules:preview": {"cron": "* * * * *"},
}
QUERIES = {"GET /v1/broadcasts": "channel=c&"}
OBJECTS = {
    "jobs": JOB,
    "job_template": JOB,
    "schedules": {"name": "s", "cron": "* * * * *", "job_template": JOB},
    "timing": {"class": "flexible"},
    "target": HOOK,
    "log": {"message": ""},
    "completions": {"token": "att_" + "0" * 56, "outcome": "succeeded"},
    "heartbeats": {"token": "att_" + "0" * 56},
}


def bodies_with(number, schema, schemas, name=""):
    """Yield (pointer, value) for each numeric field below a schema, where `value` has `number` in that field."""
    if "$ref" in schema:
        yield from bodies_with(number, schemas[schema["$ref"].rpartition("/")[2]], schemas, name)
    for option in (*schema.get("anyOf", ()), *schema.get("oneOf", ())):
        yield from bodies_with(number, option, schemas, name)
    if "integer" in str(schema.get("type")) or "number" in str(schema.get("type")):
        yield "", number
    for field, inner in schema.get("properties", {}).items():
        for pointer, value in bodies_with(number, inner, schemas, field):
            yield f"/{field}{pointer}", OBJECTS.get(name, {}) | {field: value}
    if isinstance(schema.get("additionalProperties"), dict):
        yield from ((f"/a{pointer}", {"a": value}) for pointer, value in bodies_with(number, schema["additionalProperties"], schemas))
    if isinstance(schema.get("items"), dict):
        yield from ((f"/0{pointer}", [value]) for pointer, value in bodies_with(number, schema["items"], schemas, name))


@pytest.mark.slow
async def test_every_numeric_field_rejects_a_huge_number(tmp_path):
    document, checked, wrong = json.loads(openapi.document()), set(), set()
    schemas = document["components"]["schemas"]
    async with open_callers(tmp_path) as api:
        await api.ok("POST", "/v1/jobs", JOB)
        (claimed,) = (await api.ok("POST", "/v1/queues/q:claim"))["jobs"]
        await api.ok("PUT", "/v1/schedules/q", {"cron": "* * * * *", "job_template": JOB})
        token = await api.ok("POST", "/v1/tokens", {"name": "t", "scopes": ["read"]})
        names = {"job_id": claimed["job_id"], "lease_token": claimed["lease_token"], "token_id": token["token_id"], "group": "0"}
        for template, operations in document["paths"].items():
            path = re.sub(r"{(\w+)}", lambda match: names.get(match[1], "q"), template)
            for method, operation in operations.items():
                route = f"{method.upper()} {template}"
                schema = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
                for number in HUGE:
                    requests = [(pointer, path, (BODIES.get(route) or {}) | body) for pointer, body in bodies_with(number, schema, schemas)]
                    for parameter in operation.get("parameters", ()):
                        if parameter.get("in") == "query" and parameter["schema"].get("type") in ("integer", "number"):
                            requests.append((f"?{parameter['name']}", f"{path}?{QUERIES.get(route, '')}{parameter['name']}={number}", None))
                    for pointer, target, body in requests:
                        response = await api.call(method.upper(), target, body)
                        results = (
                            response.json.get("completion_results", response.json.get("results", ())) if response.status == 200 else ()
                        )
                        checked.add(f"{route} {pointer}")
                        status = results[0]["status"] if results else response.status
                        is_rejected = status in (400, 422) and re.findall("[a-z_]+", pointer)[-1] in response.text
                        if not is_rejected and not (status == 200 and f"{route} {pointer}" in UNBOUNDED):
                            wrong.add(f"{route} {pointer}: {status} {response.json.get('detail', results)}")
    assert not wrong, "\n".join(sorted(wrong))
    assert {"POST /v1/jobs /retry/max_attempts", "POST /v1/jobs:batch /jobs/0/tasks/a/retry/max_attempts", "GET /v1/jobs ?limit"} <= checked


async def test_a_huge_number_in_a_header_or_a_path_is_rejected(tmp_path):
    async with open_callers(tmp_path) as api:
        job = await api.ok("POST", "/v1/jobs", JOB | {"delay_s": 60})
        await api.ok("PUT", "/v1/schedules/s", {"cron": "* * * * *", "job_template": JOB})
        for number in (*HUGE, "9" * 5_000):
            for path in (f"/v1/jobs/{job['job_id']}", "/v1/schedules/s"):
                assert (await api.call("PATCH", path, {}, If_Match=f'"v{number}"')).status in (400, 412)
            assert (await api.call("POST", f"/v1/cluster/groups/{number}:transfer", {"to": "n1"})).status in (400, 404)
