"""The document: valid, complete, and true of what the server says."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Iterator
from typing import Any

import jsonschema
import pytest

from tests.harness.serving import serving
from wheelsched.api import openapi
from wheelsched.api.routes import ROUTES
from wheelsched.core.errors import BY_CODE

DOCUMENT = openapi.as_dict()
HTTP_METHODS = {"get", "put", "post", "patch", "delete"}


@pytest.mark.slow
def test_the_document_is_valid_openapi_3_1() -> None:
    validator = pytest.importorskip("openapi_spec_validator")
    validator.validate(json.loads(openapi.document()))


def test_every_route_is_in_it_and_nothing_else() -> None:
    described = {(method, path) for path, item in DOCUMENT["paths"].items() for method in item if method in HTTP_METHODS}
    assert described == {(route.method.lower(), route.path) for route in ROUTES}
    ids = [item[method]["operationId"] for item in DOCUMENT["paths"].values() for method in item]
    assert len(ids) == len(set(ids))


def test_every_operation_has_a_description_that_adds_to_its_summary() -> None:
    operations = [operation for item in DOCUMENT["paths"].values() for operation in item.values()]
    missing = [each["operationId"] for each in operations if each["description"] in ("", each["summary"])]
    assert not missing


def validator_of(schema: dict[str, Any]) -> jsonschema.Draft202012Validator:
    text = json.dumps({"schema": schema, "$defs": DOCUMENT["components"]["schemas"]}).replace("#/components/schemas/", "#/$defs/")
    whole = json.loads(text)
    for model in whole["$defs"].values():
        model["additionalProperties"] = False  # clients must allow new fields, but this release may send only documented ones
    return jsonschema.Draft202012Validator({"$defs": whole["$defs"], **whole["schema"]})


@pytest.mark.parametrize("name", sorted(openapi._EXAMPLES))
def test_examples_fit_their_schemas(name: str) -> None:
    validator_of({"$ref": f"#/components/schemas/{name}"}).validate(openapi._EXAMPLES[name])


def parts_of(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield every object in `schema`, following references."""
    if isinstance(schema, dict):
        yield schema
        if "$ref" in schema:
            section, name = schema["$ref"].split("/")[2:]
            yield from parts_of(DOCUMENT["components"][section][name])
    for inner in schema.values() if isinstance(schema, dict) else schema if isinstance(schema, list) else ():
        yield from parts_of(inner)


def models_in(part: str) -> list[dict[str, Any]]:
    messages = [operation.get(part) for item in DOCUMENT["paths"].values() for operation in item.values()]
    return [schema for schema in parts_of(messages) if "properties" in schema]


@pytest.mark.slow
def test_every_array_says_what_its_items_are() -> None:
    assert [schema for schema in parts_of(DOCUMENT) if schema.get("type") == "array" and not schema.get("items")] == []


@pytest.mark.parametrize("item", [{"outcome": "suceeded"}, {"outcome": "succeeded", "reslt": 1}])
def test_a_misspelled_completion_does_not_fit_a_batch(item: dict[str, Any]) -> None:
    for name in ("CompletionBatch", "ClaimRequest"):
        validator = validator_of({"$ref": f"#/components/schemas/{name}"})
        assert validator.is_valid({"completions": [{"token": "t", "outcome": "succeeded"}]})
        assert not validator.is_valid({"completions": [{"token": "t", **item}]})


def test_responses_allow_new_fields_and_requests_do_not() -> None:
    assert {model["title"] for model in models_in("responses") if "additionalProperties" in model} == set()
    assert {model.get("additionalProperties") for model in models_in("requestBody")} == {False}


@pytest.mark.slow
def test_no_schema_has_a_keyword_that_breaks_a_generated_client() -> None:
    parts = list(parts_of(DOCUMENT))
    field_lists = {id(part["properties"]) for part in parts if "properties" in part}  # A field may be named `default` or `type`.
    for schema in (part for part in parts if id(part) not in field_lists):
        assert not schema.keys() & {"default", "uniqueItems"}, schema
        match schema:
            case {"type": "integer" | "number"}:
                assert schema["format"] in ("int64", "double")
            case {"type": list(kinds)}:
                assert kinds[1:] == ["null"]
            case {"format": "binary"}:
                assert "minLength" not in schema
    assert "The default is `1`." in DOCUMENT["components"]["schemas"]["ClaimRequest"]["properties"]["max"]["description"]


def test_optional_containers_are_nullable_for_generators_but_null_is_valid_only_where_a_node_accepts_it() -> None:
    optional = [field for model in models_in("requestBody") for name, field in model["properties"].items() if name not in model["required"]]
    assert [field for field in optional if field.get("type") in ("array", "object") and not field.get("x-nullable")] == []
    assert validator_of({"$ref": "#/components/schemas/JobCreate"}).is_valid({"queue": "mail", "labels": None})
    for name in ("JobPatch", "BulkFilter"):
        assert not validator_of({"$ref": f"#/components/schemas/{name}"}).is_valid({"labels": None})


async def test_jobs_are_accepted_while_the_document_is_being_built(monkeypatch: pytest.MonkeyPatch) -> None:
    loop, has_started, has_created = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def build() -> bytes:
        loop.call_soon_threadsafe(has_started.set)
        return json.dumps({"overtaken": has_created.wait(20)}).encode()

    monkeypatch.setattr(openapi, "document", build)
    async with serving() as api:
        reading = asyncio.create_task(api.call("GET", "/openapi.json"))
        await has_started.wait()
        await api.create()
        has_created.set()
        assert (await reading).json == {"overtaken": True}


def test_the_error_codes_are_listed() -> None:
    assert set(DOCUMENT["components"]["schemas"]["Problem"]["properties"]["code"]["enum"]) == {*BY_CODE, "internal"}


@pytest.mark.slow
async def test_answers_fit_their_schemas() -> None:
    async with serving() as api:
        job = await api.create(labels={"a": "b"}, timing={"class": "flexible", "window_s": 0.001 + 1}, payload={"x": [1]})
        await api.create()
        (claimed,) = await api.claim()
        token, job_id = claimed["lease_token"], job["job_id"]
        await api.call("POST", f"/v1/attempts/{token}:heartbeat", {"progress": 1})
        calls: list[tuple[str, str, str, Any]] = [
            ("POST", "/v1/jobs", "/v1/jobs", {"queue": "mail"}),
            ("POST", "/v1/jobs", "/v1/jobs", {}),
            ("GET", "/v1/jobs", "/v1/jobs", None),
            ("POST", "/v1/jobs:batch", "/v1/jobs:batch", {"jobs": [{"queue": "mail"}, {}]}),
            ("GET", "/v1/jobs/{job_id}", f"/v1/jobs/{job_id}", None),
            ("GET", "/v1/jobs/{job_id}", f"/v1/jobs/{claimed['job_id']}", None),
            ("GET", "/v1/jobs/{job_id}/events", f"/v1/jobs/{claimed['job_id']}/events", None),
            ("GET", "/v1/jobs/{job_id}/attempts", f"/v1/jobs/{claimed['job_id']}/attempts", None),
            ("GET", "/v1/jobs/{job_id}", "/v1/jobs/x", None),
            ("GET", "/v1/queues", "/v1/queues", None),
            ("GET", "/v1/queues/{queue}", "/v1/queues/mail", None),
            ("PUT", "/v1/queues/{queue}", "/v1/queues/mail", {}),
            ("POST", "/v1/queues/{queue}:claim", "/v1/queues/mail:claim", {"max": 1}),
            ("POST", "/v1/claims", "/v1/claims", {"queues": ["mail"]}),
            ("POST", "/v1/attempts/{lease_token}:heartbeat", f"/v1/attempts/{token}:heartbeat", {}),
            ("POST", "/v1/attempts:heartbeat", "/v1/attempts:heartbeat", {"heartbeats": [{"token": token}, {"token": "x"}]}),
            ("POST", "/v1/attempts/{lease_token}:complete", f"/v1/attempts/{token}:complete", {"outcome": "retryable_failure"}),
            ("POST", "/v1/attempts/{lease_token}:release", f"/v1/attempts/{token}:release", None),
            (
                "POST",
                "/v1/attempts:complete",
                "/v1/attempts:complete",
                {"completions": [{"token": token, "outcome": "retryable_failure"}, {"token": "x"}]},
            ),
            ("DELETE", "/v1/jobs/{job_id}", f"/v1/jobs/{job_id}", None),
            ("GET", "/v1/queues/{queue}/dead-letters", "/v1/queues/mail/dead-letters", None),
            ("POST", "/v1/queues/{queue}/dead-letters:redrive", "/v1/queues/mail/dead-letters:redrive", {"all": True}),
            ("GET", "/v1/clock", "/v1/clock", None),
            ("POST", "/v1/clock:advance", "/v1/clock:advance", {"by_s": 1}),
            ("GET", "/livez", "/livez", None),
            ("GET", "/readyz", "/readyz", None),
            ("GET", "/status", "/status", None),
        ]
        for method, template, path, body in calls:
            answer = await api.call(method, path, body)
            response = DOCUMENT["paths"][template][method.lower()]["responses"][str(answer.status)]
            if "$ref" in response:
                response = DOCUMENT["components"]["responses"][response["$ref"].rpartition("/")[2]]
            ((content_type, media),) = response["content"].items()
            assert answer.headers["content-type"] == content_type, (method, path)
            validator_of(media["schema"]).validate(answer.json)
        served = await api.call("GET", "/openapi.json")
        assert served.json == json.loads(openapi.document())
