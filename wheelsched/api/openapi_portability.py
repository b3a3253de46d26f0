"""Rewrites the schemas of the OpenAPI document so that the clients generated from it compile, and send only what their caller has set.

Each rule applies to every schema, so a model need not know about them. `tests/e2e/test_generated_clients.py` runs such clients.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

Schema = dict[str, Any]

_TYPE_NAMES: Final = {str: "string", int: "integer", bool: "boolean"}
# Without a format, generators choose 32 bits, which hold neither a disk's size nor a long delay to the second.
_FORMATS: Final = {"integer": "int64", "number": "double"}


def make_portable(schema: Schema) -> None:
    """Rewrite a schema and those inside it, in place."""
    for inner in _inner_schemas(schema):
        make_portable(inner)
    # A generated client sends a default as if its caller had set it, which in a PATCH overwrites the stored value.
    if "default" in schema:
        sentence = f"The default is `{json.dumps(schema.pop('default'))}`."
        schema["description"] = f"{schema.get('description', '')} {sentence}".lstrip()
    # Generators keep only the first of several types.
    if isinstance(schema.get("type"), list):
        del schema["type"]
    if "enum" in schema:
        schema.setdefault("type", _TYPE_NAMES[type(schema["enum"][0])])
    if schema.get("type") in _FORMATS:
        schema["format"] = _FORMATS[schema["type"]]
    # The code for these checks does not compile. The node makes them anyway.
    schema.pop("uniqueItems", None)
    if schema.get("format") == "binary":
        schema.pop("minLength", None)
        schema.pop("maxLength", None)


def mark_optional_containers(model: Schema, *, accepts_null: bool) -> None:
    """Make a request's optional lists and maps nullable, in place. Otherwise Java sends an unset one as empty, which erases labels.

    If the node rejects null, an extension tells generators the same without making null valid.
    """
    for name, field in model["properties"].items():
        if name in model["required"] or field.get("type") not in ("array", "object"):
            continue
        if accepts_null:
            field["type"] = [field["type"], "null"]
        else:
            field["x-nullable"] = True


def _inner_schemas(schema: Schema) -> Iterator[Schema]:
    yield from schema.get("properties", {}).values()
    for keyword in ("anyOf", "oneOf", "allOf", "prefixItems"):
        yield from schema.get(keyword, ())
    for keyword in ("items", "additionalProperties"):
        if isinstance(schema.get(keyword), dict):
            yield schema[keyword]
