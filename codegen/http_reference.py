"""Writes the endpoints and models of the HTTP reference, from the route table and the schemas.

Each model is shown once, below the first endpoint that uses it, and later uses link to it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final, get_args

from codegen.regions import GeneratedFiles, markdown_file, markdown_table
from wheelsched.api import openapi
from wheelsched.api.routes import ROUTES, Route
from wheelsched.core.schemas.base import Instant, Json, Name
from wheelsched.model.tenants import Scope, scope_name
from wheelsched.services.tenants.auth import RouteAccessLevel

Schema = dict[str, Any]

# The page's region for each tag of the route table, in the order of the page.
_REGIONS: Final = {
    "jobs": ("jobs",),
    "workers": ("claims", "attempts"),
    "queues": ("queues",),
    "schedules": ("schedules",),
    "callbacks": ("callbacks",),
    "blobs": ("blobs",),
    "events": ("events", "sinks"),
    "broadcasts": ("broadcasts",),
    "tenants": ("tokens", "tenants", "audit", "session"),
    "administration": ("node", "console", "cluster", "backups"),
    "clock": ("clock",),
}
# `settings.py` writes the fields of these models, with more detail, under these headings.
_SETTINGS: Final = {
    "QueuePut": "Queue settings",
    "QueuePatch": "Queue settings",
    "TenantPut": "Tenant limits",
    "TenantPatch": "Tenant limits",
}
# The page's conventions explain these types, so a field shows only the type's name.
_COMMON_TYPES: Final = {get_args(kind)[1].description: name for kind, name in ((Name, "name"), (Instant, "timestamp"), (Json, "any JSON"))}
# A model that shares this many fields with an earlier one refers to it instead of repeating them.
_SHARED_FIELDS_MIN: Final = 5
CLUSTER_LEVELS: Final = (RouteAccessLevel.CLUSTER, RouteAccessLevel.NODE)


def files() -> GeneratedFiles:
    if unplaced := {route.tag for route in ROUTES}.difference(*_REGIONS.values()):
        raise ValueError(f"the HTTP reference has no place for the tag {min(unplaced)}; add it to _REGIONS in codegen/http_reference.py")
    writer = _EndpointWriter(openapi.as_declared())
    regions = {
        region: "\n\n".join(text for tag in tags for route in ROUTES if route.tag == tag for text in writer.endpoint(route) if text)
        for region, tags in _REGIONS.items()
    }
    yield markdown_file("docs/reference/http.md", regions)


def required_token(route: Route) -> str:
    """Return the scope that a route needs, and whether it needs a cluster token."""
    if route.scope is None:
        return "none"
    name = "any" if route.scope == Scope.ANY else f"`{scope_name(route.scope)}`"
    return f"{name}, cluster token" if route.level in CLUSTER_LEVELS else name


class _EndpointWriter:
    """Yields the paragraphs of endpoints, and remembers the models that it has shown."""

    def __init__(self, document: Schema) -> None:
        self._paths: Schema = document["paths"]
        self._models: dict[str, Schema] = document["components"]["schemas"]
        self._shown: dict[str, list[list[str]]] = {}  # the rows of each model's table

    def endpoint(self, route: Route) -> Iterator[str]:
        operation = self._paths[route.path][route.method.lower()]
        body = _content(operation.get("requestBody", {}))
        if _model_name(body) == "Nothing":
            body = {}
        responses = {status: _content(response) for status, response in operation["responses"].items() if "$ref" not in response}
        parameters = [
            _row(each["name"], each["schema"] | {"description": each["description"]}, each["required"], each["in"] == "header")
            for each in operation.get("parameters", ())
            if each["in"] != "path"
        ]
        facts = [f"Scope: {required_token(route)}."]
        if body:
            facts.append(f"{'Optional body' if route.body_optional else 'Body'}: {_type(body)}.")
        listed = (f"{status} {_type(schema)}" if schema else status for status, schema in responses.items())
        yield f"### `{route.method} {route.path}`"
        yield f"{route.summary} {route.description}"
        yield " ".join([*facts, f"Responses: {', '.join(listed)}."])
        yield _table("parameter", parameters)
        if (name := _model_name(body)) and self._models[name]["required"] and "examples" not in self._models[name]:
            raise ValueError(f"{name} needs an example; add it to _EXAMPLES in wheelsched/api/openapi.py")
        yield from self._models_in([body, *responses.values()])

    def _models_in(self, schemas: object) -> Iterator[str]:
        for reference in re.findall(r'"\$ref": "([^"]+)"', json.dumps(schemas)):
            if (name := _model_name({"$ref": reference})) not in self._shown:
                yield from self._model(name)
                yield from self._models_in(self._models[name])

    def _model(self, name: str) -> Iterator[str]:
        model = self._models[name]
        yield f"#### `{name}`"
        yield re.sub(r"\n(?!\n|- )(?<!\n\n)\s*", " ", model.get("description", ""))
        if heading := _SETTINGS.get(name):
            self._shown[name] = []
            yield f"[{heading}](#{heading.lower().replace(' ', '-')}) lists the fields."
        else:
            required_first = sorted(model["properties"], key=lambda key: key not in model["required"])
            rows = [_row(key, model["properties"][key], key in model["required"]) for key in required_first]
            yield from self._fields(rows)
            self._shown[name] = rows
        yield from (f"Example: `{json.dumps(example, ensure_ascii=False)}`" for example in model.get("examples", ()))

    def _fields(self, rows: list[list[str]]) -> Iterator[str]:
        shared = {name: [row for row in rows if row in earlier] for name, earlier in self._shown.items()}
        closest = max(shared, key=lambda name: len(shared[name]), default="")
        if len(same := shared.get(closest, [])) >= _SHARED_FIELDS_MIN:
            yield f"These fields are as in {_link(closest)}: {', '.join(row[0] for row in same)}."
            rows = [row for row in rows if row not in same]
        yield _table("field", rows)


def _table(kind: str, rows: list[list[str]]) -> str:
    if not rows:
        return ""
    width = 3 if any(row[2] for row in rows) else 2
    return markdown_table([kind, "type", "meaning"][:width], [row[:width] for row in rows])


def _row(name: str, schema: Schema, is_required: bool, is_header: bool = False) -> list[str]:
    choices = (schema, *schema.get("anyOf", ()))
    description = next((each["description"] for each in choices if "description" in each), "")
    sentences = [] if description in _COMMON_TYPES else description.split()
    sentences += [f"The default is `{json.dumps(each['default']).strip('"')}`." for each in choices if "default" in each]
    return [
        f"`{name}`{'' if is_required else '?'}{' (header)' if is_header else ''}",
        _type(schema),
        " ".join(sentences).replace("|", "\\|"),
    ]


def _type(schema: Schema) -> str:
    match schema:
        case {"$ref": _}:
            return _link(_model_name(schema))
        case {"anyOf": choices} | {"oneOf": choices}:
            return " or ".join(map(_type, choices))
        case {"enum": values}:
            return ", ".join(f"`{json.dumps(value).strip('"')}`" for value in values)
        case {"const": value}:
            return f"`{value}`"
        case {"description": description} if description in _COMMON_TYPES:
            return _COMMON_TYPES[description]
        case {"items": dict(items)}:
            return f"list{_range(schema, 'minItems', 'maxItems', ' items')} of {_type(items)}"
        case {"additionalProperties": dict(values)}:
            return f"map{_range(schema, 'minProperties', 'maxProperties', ' entries')} of {_type(values)}"
        case {"format": str(name)}:
            return {"date-time": "timestamp", "binary": "bytes"}.get(name, name)
        case {"type": list(names)}:
            return " or ".join(names)
        case {"type": str(name)}:
            return name + _range(schema, "minimum", "maximum", "") + _range(schema, "minLength", "maxLength", " characters")
    return "any JSON"


def _range(schema: Schema, lowest: str, highest: str, unit: str) -> str:
    low, high = (f"{schema[key]:,.8f}".rstrip("0").rstrip(".") if key in schema else "" for key in (lowest, highest))
    if high:
        return f" ({f'{low} to' if low else 'up to'} {high}{unit})"
    return f" (at least {low})" if low and not unit else ""


def _link(name: str) -> str:
    return f"[`{name}`](#{name.lower()})"


def _content(message: Schema) -> Schema:
    return next((each["schema"] for each in message.get("content", {}).values()), {})


def _model_name(schema: Schema) -> str:
    """Return the model that a schema refers to, if any. The copy that responses use of a request's model counts as that model."""
    return str(schema.get("$ref", "")).rpartition("/")[2].removesuffix("Output")
