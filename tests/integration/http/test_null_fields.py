"""An optional field that is null counts as omitted, except in a PATCH and in a selection."""

from __future__ import annotations

import json

import msgspec
import pytest
from msgspec import UNSET

from tests.harness.serving import serving
from wheelsched.api import openapi
from wheelsched.api.routes import ROUTES
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.schemas.jobs import JobCreate
from wheelsched.core.schemas.nulls import NULL
from wheelsched.core.schemas.strict_json import decode

MODELS = {route.body.__name__: route.body for route in ROUTES if route.body not in (None, bytes)}
# In a change of settings, null resets a setting to its default.
PATCHES = {route.body.__name__ for route in ROUTES if route.method == "PATCH"} - {"QueuePatch", "TenantPatch"}
SELECTIONS = {"BackfillRequest", "BulkRequest", "BulkRedrive", "BulkDiscard", "DeadSelection", "DeadRedrive", "FlowClear"}


@pytest.mark.parametrize("name", MODELS)
def test_every_optional_field_may_be_null_unless_that_is_ambiguous(name):
    fields = msgspec.structs.fields(MODELS[name])
    body = json.dumps({field.encode_name: openapi._EXAMPLES[name][field.encode_name] if field.required else None for field in fields})
    if name in PATCHES | SELECTIONS:
        with pytest.raises(InvalidRequest, match="null"):
            decode(MODELS[name], body.encode())
    else:
        model = decode(MODELS[name], body.encode())
        assert all(getattr(model, field.name) in (UNSET, None, NULL) for field in fields if not field.required)


def test_a_null_that_has_a_meaning_keeps_it():
    assert decode(MODELS["RunCreate"], b'{"payload": null, "run_at": null}').payload == NULL
    assert decode(MODELS["TokenRotate"], b'{"expires_at": null, "overlap_s": null}').expires_at is None


@pytest.mark.parametrize(
    "template", [b' {"labels": null, "queue": "q", "payload": %b}', b'{"payload": %b, "queue": "q", "labels" : null }']
)
def test_a_payload_beside_a_null_is_kept_byte_for_byte(template):
    payload = rb'{"labels":  null, "a": 1.50, "a": "\ud83d"}'
    assert bytes(decode(JobCreate, template % payload).payload) == payload


@pytest.mark.parametrize(
    ("name", "body", "message"),
    [
        ("JobCreate", b'{"labels": null, "queue": null}', "queue cannot be null"),
        ("JobCreate", b'{"labels": null, "queue": "q", "lables": null}', "unknown field lables"),
        ("JobCreate", b'{"labels": {"a": null}, "queue": "q"}', "labels.a cannot be null"),
        ("JobCreate", b'{"labels": {}, "labels": null, "queue": "q"}', "more than once"),
        ("JobCreate", b'{"labels": null, "queue": "q", "queue": "r"}', "more than once"),
        ("JobCreate", b'{"labels": null, "queue": "q", "delay_s": -1}', "delay_s -1"),
        ("JobCreate", b'{"labels": null, "queue": "q"', "labels"),
        ("JobPatch", b'{"retry": {"max_attempts": null}}', "max_attempts cannot be null"),
        ("BulkRequest", b'{"filter": {"queue": "q", "labels": null}}', "labels cannot be null; expected an object"),
    ],
)
def test_a_null_hides_no_mistake(name, body, message):
    with pytest.raises(InvalidRequest, match=message):
        decode(MODELS[name], body)


@pytest.mark.slow
async def test_jobs_with_null_fields_are_created_claimed_and_completed():
    job = dict.fromkeys(JobCreate.__struct_fields__) | {"queue": "mail", "retry": {"max_attempts": 2, "for_s": None}}
    flow = {"queue": "flows", "tasks": {"a": {"after": None, "labels": None}}}
    callback = {"queue": "hooks", "delay_s": 600, "target": {"type": "http", "url": "https://example.com", "headers": None}}
    async with serving() as api:
        assert (await api.call("POST", "/v1/jobs", job)).json["retry"]["max_attempts"] == 2
        batch = await api.call("POST", "/v1/jobs:batch", {"jobs": [job | {"idempotency_key": None}, flow, callback], "spread_s": None})
        assert [result["status"] for result in batch.json["results"]] == [201] * 3
        claim = await api.call("POST", "/v1/queues/mail:claim", {"max": 2, "completions": None, "worker": None})
        first, second = (each["lease_token"] for each in claim.json["jobs"])
        assert (await api.call("POST", f"/v1/attempts/{first}:heartbeat", b"null\n")).status == 200
        assert (await api.call("PUT", "/v1/queues/mail", b"null")).status == 400
        success = {"outcome": "succeeded", "error": None}
        single = await api.call("POST", f"/v1/attempts/{first}:complete", success | {"log": [{"message": "sent", "at": None}]})
        several = await api.call("POST", "/v1/attempts:complete", {"completions": [success | {"token": second}]})
        assert single.json["status"] == several.json["results"][0]["job_status"] == "SUCCEEDED"
