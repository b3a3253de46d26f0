"""Generates `/openapi.json` (OpenAPI 3.1) from the route table and the schemas that validate requests."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from functools import cache
from typing import Any, Final

import msgspec

import wheelsched
from wheelsched.api.openapi_portability import make_portable, mark_optional_containers
from wheelsched.api.routes import ROUTES, Route, RouteParameter
from wheelsched.core.errors import BY_CODE, WheelschedError
from wheelsched.core.placed_keys import PLACE_HEADER, PLACE_PATTERN
from wheelsched.core.schemas.attempts import BatchAcknowledgement, BatchCompletion, BatchHeartbeat
from wheelsched.core.schemas.base import NAME_PATTERN, RequestModel
from wheelsched.core.schemas.events import EVENT_DATA
from wheelsched.core.schemas.flows import FlowTask
from wheelsched.core.schemas.jobs import BatchJob, Job
from wheelsched.core.schemas.problem import Problem
from wheelsched.core.schemas.schedules import Schedule
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.tenants import scope_name

_REF: Final = "#/components/schemas/{name}"
_REF_PATTERN: Final = re.compile(r'(?<="#/components/schemas/)\w+(?=")')
# Ends the name of the copy that responses use of a model that requests have too.
_OUTPUT: Final = "Output"
_JOB_ID: Final = "job_01h455vb4pex5vsknk084sn02q"
_TOKEN_ID: Final = "tok_" + "0123456789" * 2
_TOKEN: Final = "att_" + "0" * 20 + "1h455vb4pex5vsknk084sn02qv"
# The errors that any route can return: malformed, cross-site, not acceptable, internal error, unavailable and outcome unknown.
_ANY_ERRORS: Final = (400, 403, 406, 500, 503, 504)
# The errors of a route that needs a token: the token is missing, lacks the scope, or cannot be verified right now.
_TOKEN_ERRORS: Final = (401, 403, 503)

_EXAMPLES: Final[dict[str, Any]] = {
    "JobCreate": {"queue": "mail", "delay_s": 600, "payload": {"to": "ada@example.org"}},
    "JobBatch": {"jobs": [{"queue": "mail", "payload": 1, "idempotency_key": "invoice-1"}], "spread_s": 600},
    "BatchJob": {"queue": "mail", "idempotency_key": "invoice-1"},
    "JobPatch": {"run_at": "2026-11-05T03:34:12Z"},
    "FlowTask": {"after": ["rollup"], "retry": {"max_attempts": 3}},
    "JobRedrive": {"when": "ended"},
    "FlowClear": {"tasks": ["invoices"], "following": True},
    "Nothing": {},
    "ClaimRequest": {"max": 10, "lease_s": 45, "wait_s": 20, "worker": "host-7"},
    "ClaimMany": {"queues": ["mail", "reports"], "max": 10, "wait_s": 20},
    "ClaimAbandonment": {"claim_id": "5f0c2b7e9a41d3860be4c217"},
    "WorkerStop": {"worker": "mailer-1"},
    "Heartbeat": {"lease_s": 45, "progress": {"done": 3, "of": 10}},
    "Completion": {"outcome": "succeeded", "result": {"sent": True}},
    "DefaultsRequest": {"retry": {"max_attempts": 1}, "timeout_s": 10_800},
    "CheckpointRequest": {"state": {"last_row": 5000}},
    "WaitRequest": {"name": "approval", "timeout_s": 86_400},
    "SignalRequest": {"name": "approval", "value": {"by": "ada"}},
    "AcknowledgementBatch": {"acknowledgements": [{"token": _TOKEN}]},
    "BroadcastBatch": {"messages": [{"channel": "cache", "payload": {"evict": "prices"}}]},
    "HeartbeatBatch": {"heartbeats": [{"token": _TOKEN}]},
    "CompletionBatch": {"completions": [{"token": _TOKEN, "outcome": "succeeded"}]},
    "QueuePatch": {"max_concurrency": 50, "rate_per_s": None},
    "TenantPatch": {"max_pending": 1000000},
    "QueuePut": {"max_concurrency": 50, "rate_per_s": 100, "lease_s": 60},
    "BulkRequest": {"filter": {"queue": "mail", "labels": {"campaign": "autumn"}}, "dry_run": True},
    "BulkRedrive": {"filter": {"queue": "mail"}, "limit": 300, "spread_s": 60},
    "DeadSelection": {"job_ids": [_JOB_ID]},
    "DeadRedrive": {"all": True, "error_contains": "timeout", "spread_s": 600},
    "ScheduleCreate": {
        "name": "invoices",
        "cron": "0 9 1 * *",
        "time_zone": "Europe/Berlin",
        "job_template": {"queue": "billing", "payload": {"kind": "invoice"}},
        "overlap": "forbid",
    },
    "SchedulePut": {"every_s": 900, "job_template": {"queue": "feeds"}, "missed_runs": {"policy": "skip"}},
    "SchedulePatch": {"cron": "0 10 1 * *", "end_at": None},
    "SchedulePreview": {"cron": "30 2 * * *", "time_zone": "America/New_York", "after": "2026-03-01T00:00:00Z", "count": 10},
    "ScheduleBatch": {"schedules": [{"name": "feeds", "every_s": 900, "job_template": {"queue": "feeds"}}]},
    "JobTemplate": {"queue": "billing", "payload": {"kind": "invoice"}},
    "RunCreate": {"payload": {"kind": "invoice", "month": "2026-01"}},
    "PauseRequest": {"note": "the target is moving"},
    "QueuePauseRequest": {"note": "the partner asked us to wait", "for_s": 120},
    "BackfillRequest": {"from": "2026-01-01T00:00:00Z", "to": "2026-02-01T00:00:00Z"},
    "NodeAdd": {"id": "n4", "http": "10.0.0.4:8080", "peer": "10.0.0.4:7080"},
    "GroupTransfer": {"to": "n2"},
    "TokenCreate": {"name": "shop", "scopes": ["produce", "read"], "queues": ["mail", "report-*"]},
    "Login": {"token": "wst_…"},
    "TokenRotate": {"overlap_s": 3600},
    "BackupRequest": {"path": "/var/backups/wheelsched/2026-11-05"},
    "ClockAdvance": {"by_s": 3600},
    "SinkPut": {"url": "https://alerts.example.com/hook", "types": ["trouble", "dead"]},
    "TargetReset": {"target": "https://api.example.com:443"},
    "SigningRotation": {"overlap_s": 86400},
    "Problem": {
        "type": "urn:wheelsched:problem:invalid-request",
        "title": "Invalid request",
        "status": 400,
        "detail": "max 500 is above 100; claim again for more",
        "code": "invalid-request",
        "errors": [{"pointer": "/max", "detail": "max 500 is above 100; claim again for more"}],
        "request_id": "req_3f9a1c77e2000001",
    },
}
_OCTETS: Final = {"application/octet-stream": {"schema": {"type": "string", "format": "binary", "minLength": 1}}}
_TOKEN_SCHEME: Final = {
    "type": "http",
    "scheme": "bearer",
    "description": (
        "Each operation lists the scope that its token needs; admin includes all others. With auth.mode none, no token is needed."
    ),
}
_PATH_NAMES: Final[dict[str, dict[str, Any]]] = {
    "job_id": {"schema": {"type": "string", "maxLength": 64}, "example": _JOB_ID, "description": "A job's id."},
    "queue": {"schema": {"type": "string", "pattern": NAME_PATTERN}, "example": "mail", "description": "A queue's name."},
    "tenant": {"schema": {"type": "string", "pattern": NAME_PATTERN}, "example": "acme", "description": "A tenant's name."},
    "token_id": {"schema": {"type": "string", "maxLength": 64}, "example": _TOKEN_ID, "description": "A token's id, which is not secret."},
    "schedule": {"schema": {"type": "string", "pattern": NAME_PATTERN}, "example": "invoices", "description": "A schedule's name."},
    "sink": {"schema": {"type": "string", "pattern": NAME_PATTERN}, "example": "oncall", "description": "A sink's name."},
    "node": {"schema": {"type": "string", "pattern": NAME_PATTERN}, "example": "n4", "description": "A node's id."},
    "group": {"schema": {"type": "string", "maxLength": 16}, "example": "7", "description": "A group's number, or meta."},
    "payload_ref": {"schema": {"type": "string", "maxLength": 255}, "example": "blob_" + "0" * 32, "description": "A blob's reference."},
    "lease_token": {
        "schema": {"type": "string", "maxLength": 64},
        "example": _TOKEN,
        "description": "The lease token from a claim response.",
    },
}


@cache
def document() -> bytes:
    """Return the body of `/openapi.json`."""
    return msgspec.json.format(encode(as_dict()), indent=2)


def as_dict() -> dict[str, Any]:
    """Build the document that a node serves, whose schemas suit client generators."""
    served: dict[str, Any] = msgspec.json.decode(encode(as_declared()))  # a copy in which no two schemas are the same object
    models = served["components"]["schemas"]
    for schema in (*models.values(), *_schemas_in(served["paths"])):
        make_portable(schema)
    bodies = [route.body for route in ROUTES if route.body is not None and issubclass(route.body, RequestModel)]
    accepting_null = _reachable(models, [body.__name__ for body in bodies if body.null_means_omitted])
    for name in _reachable(models, [body.__name__ for body in bodies]):
        mark_optional_containers(models[name], accepts_null=name in accepting_null)
    return served


def _schemas_in(paths: dict[str, Any]) -> Iterable[dict[str, Any]]:
    """Yield the schemas of all parameters, requests and responses."""
    for methods in paths.values():
        for operation in methods.values():
            yield from (parameter["schema"] for parameter in operation.get("parameters", ()))
            for message in (operation.get("requestBody", {}), *operation["responses"].values()):
                yield from (media["schema"] for media in message.get("content", {}).values())


def as_declared() -> dict[str, Any]:
    """Build the document with the schemas exactly as the models declare them, for the manual and the TypeScript SDK."""
    paths: dict[str, dict[str, Any]] = {}
    for route in ROUTES:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "wheelsched",
            "version": wheelsched.__version__,
            "description": "A durable job scheduler. Errors are problem documents (RFC 9457), identified by `code`.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "tags": [{"name": tag} for tag in dict.fromkeys(route.tag for route in ROUTES)],
        "paths": paths,
        "components": {"schemas": _schemas(), "responses": _responses(), "securitySchemes": {"token": _TOKEN_SCHEME}},
    }


def _models() -> list[type]:
    models: dict[type, None] = dict.fromkeys((BatchJob, BatchHeartbeat, BatchAcknowledgement, BatchCompletion, FlowTask, Problem))
    for route in ROUTES:
        for model in (route.body, *route.responses.values()):
            if model is not None and model is not bytes:
                models[model] = None
    return [*models, *EVENT_DATA]


def _schemas() -> dict[str, Any]:
    _, components = msgspec.json.schema_components(_models(), ref_template=_REF)
    for name, schema in components.items():
        _plain(schema)
        if name in _EXAMPLES:
            schema["examples"] = [_EXAMPLES[name]]
    components["Problem"]["properties"]["code"] |= {
        "enum": sorted([*BY_CODE, WheelschedError.code]),
        "description": "Identifies the error. A later release may add codes; handle an unknown one by its `status`.",
    }
    return _with_open_responses(components)


def _with_open_responses(components: dict[str, Any]) -> dict[str, Any]:
    """Return the schemas with unknown fields allowed in responses, so that a generated client keeps working when a release adds one.

    Requests still reject unknown fields, so a model that occurs in both gets a second schema for responses.
    """
    requested = _reachable(components, [route.body.__name__ for route in ROUTES if route.body is not None and route.body is not bytes])
    returned = _reachable(components, components.keys() - requested)
    schemas = {name: schema for name, schema in components.items() if name in requested}

    def renamed(name: str) -> str:
        return name + _OUTPUT if name in requested else name

    for name in filter(returned.__contains__, components):
        schema = json.loads(_REF_PATTERN.sub(lambda found: renamed(found[0]), json.dumps(components[name])))
        schema.pop("additionalProperties", None)
        schemas[renamed(name)] = schema | {"title": renamed(name)}
    return schemas


def _reachable(components: dict[str, Any], names: Iterable[str]) -> set[str]:
    """Return `names` and the names of all schemas that they refer to, directly or not."""
    found: set[str] = set()
    pending = list(names)
    while pending:
        if (name := pending.pop()) not in found:
            found.add(name)
            pending += _REF_PATTERN.findall(json.dumps(components[name]))
    return found


def _plain(schema: Any) -> None:
    """Rewrite `anyOf` as `oneOf` in every tagged union, in place, as OpenAPI's discriminator requires."""
    if isinstance(schema, dict):
        if "discriminator" in schema and "anyOf" in schema:
            schema["oneOf"] = schema.pop("anyOf")
        for item in schema.values():
            _plain(item)
    elif isinstance(schema, list):
        for item in schema:
            _plain(item)


def _operation(route: Route) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": route.operation_id,
        "summary": route.summary,
        "description": route.description,
        "tags": [route.tag],
        "parameters": list(_parameters(route)),
        "responses": {str(status): _response(route, status, model) for status, model in route.responses.items()},
    }
    if not operation["parameters"]:
        del operation["parameters"]
    errors = set(route.errors)
    if route.strict:
        errors.update(_ANY_ERRORS)
    if route.scope is not None:
        errors.update(_TOKEN_ERRORS)
        operation["security"] = [{"token": [scope_name(scope) for scope in route.scope]}]
        operation["security"] += [{"token": [scope_name(scope)]} for scope in route.lesser_scope]
    for status in sorted(errors - set(route.responses)):
        operation["responses"][str(status)] = {"$ref": f"#/components/responses/Problem{status}"}
    if route.body is bytes:
        operation["requestBody"] = {"required": True, "content": _OCTETS}
    elif route.body is not None:
        operation["requestBody"] = {"required": not route.body_optional, "content": {"application/json": {"schema": _ref(route.body)}}}
    return operation


def _parameters(route: Route) -> Iterable[dict[str, Any]]:
    for name in re.findall(r"\{(\w+)\}", route.path):
        yield {"name": name, "in": "path", "required": True, **_PATH_NAMES[name]}
    for param in route.query:
        yield _parameter(param, "query")
    for param in route.headers:
        yield _parameter(param, "header")


def _parameter(param: RouteParameter, location: str) -> dict[str, Any]:
    parameter: dict[str, Any] = {"name": param.name, "in": location, "required": param.required}
    parameter |= {"schema": param.schema, "description": param.doc}
    if param.repeats:
        parameter |= {"style": "form", "explode": True}
    return parameter


_TITLES: Final = {
    200: "Done.",
    201: "Created.",
    202: "Accepted; the change completes in the background.",
    204: "Done; the response has no body.",
    503: "Not now.",
}
_HEADERS: Final[dict[str, Any]] = {
    "ETag": {"schema": {"type": "string"}, "description": "The resource's version, for use in If-Match."},
    "Location": {"schema": {"type": "string"}, "description": "The URL of the new resource."},
    "Idempotent-Replayed": {
        "schema": {"type": "string"},
        "description": "`true` if the key was used before and this is the original result.",
    },
    PLACE_HEADER: {
        "schema": {"type": "string", "pattern": f"^{PLACE_PATTERN}$"},
        "description": "A place for the next short-lived idempotency keys. Jobs whose keys share a place cost the server less.",
    },
}


def _response(route: Route, status: int, model: type | None) -> dict[str, Any]:
    response: dict[str, Any] = {"description": _TITLES[status]}
    if route.plain:
        return response | {"content": {"text/plain": {"schema": {"type": "string"}}}}
    if model is bytes:
        return response | {"content": _OCTETS}
    if route.path.endswith("/payload"):
        return response | {"content": {"application/json": {"schema": {}}, **_OCTETS}}
    if route.tag == "console":
        return response | {"content": {"text/html": {"schema": {"type": "string"}}}}
    if status == 204:
        return response
    schema = {"type": "object"} if model is None else {} if model is msgspec.Raw else _ref(model)
    headers = []
    if model in (Job, Schedule):
        headers.append("ETag")
        if status == 201:
            headers.append("Location")
        elif 201 in route.responses and route.method == "POST":
            headers += ["Location", "Idempotent-Replayed"]
    if route.operation_id in ("jobs_create", "jobs_create_batch"):
        headers.append(PLACE_HEADER)
    if headers:
        response["headers"] = {name: _HEADERS[name] for name in headers}
    return response | {"content": {"application/json": {"schema": schema}}}


def _ref(model: type) -> dict[str, str]:
    return {"$ref": _REF.format(name=model.__name__)}


def _responses() -> dict[str, Any]:
    """Return a shared response definition for each error status, listing the problem codes that it can carry."""
    codes: dict[int, list[str]] = {WheelschedError.status: [WheelschedError.code]}
    for code, error in BY_CODE.items():
        codes.setdefault(error.status, []).append(code)
    return {
        f"Problem{status}": {
            "description": "Problem: " + ", ".join(sorted(names)) + ".",
            "content": {"application/problem+json": {"schema": {"$ref": _REF.format(name="Problem")}}},
        }
        for status, names in sorted(codes.items())
    }
