"""The pages of the site that are made from the code: HTTP calls, commands, settings. `build_site.py` writes them; none is committed."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any

import click

from wheelsched.api import openapi
from wheelsched.cli.main import cli
from wheelsched.runtime.config import reference_yaml

Schema = dict[str, Any]
BOUNDS = {
    "minimum": "≥ {}",
    "exclusiveMinimum": "> {}",
    "maximum": "≤ {}",
    "maxLength": "up to {} characters",
    "maxItems": "up to {} items",
}


def pages() -> dict[str, str]:
    """Markdown by name."""
    document = openapi.as_declared()
    paragraphs = {
        "calls": _calls(document),
        "models": _models(document["components"]["schemas"]),
        "commands": _commands(click.Context(cli, info_name="wheelsched", terminal_width=88)),
        "settings": ["# Settings", f"```yaml\n{reference_yaml()}```"],
    }
    return {name: "\n\n".join(page) + "\n" for name, page in paragraphs.items()}


def _commands(context: click.Context, depth: int = 1) -> Iterator[str]:
    yield "#" * depth + " " + (context.command_path if context.parent else "Commands")
    yield f"```text\n{context.get_help()}\n```"
    if isinstance(group := context.command, click.Group):
        for name in group.list_commands(context):
            yield from _commands(click.Context(group.get_command(context, name), parent=context, info_name=name), depth + 1)


def _calls(document: Schema) -> Iterator[str]:
    yield "# HTTP calls"
    yield "From `/openapi.json`. The rules and the defaults of bodies are in [the contract](http.md); see also [errors](errors.md)."
    for tag in document["tags"]:
        yield f"## {tag['name'].capitalize()}"
        for path, methods in document["paths"].items():
            for method, call in methods.items():
                if tag["name"] in call["tags"]:
                    yield from _call(method.upper(), path, call, document["components"]["schemas"])


def _call(method: str, path: str, call: Schema, models: dict[str, Schema]) -> Iterator[str]:
    scopes = [scope for way in call.get("security", ()) for scope in way.get("token", ())]
    body = _content(call.get("requestBody", {}))
    model = models.get(_name(body), {})
    parameters = [
        _row(each["name"], each["schema"] | {"description": each.get("description", "")}, each["required"], f" ({each['in']})")
        for each in call.get("parameters", ())
    ]
    answers = [f"{status} {_type(schema)}" if (schema := _content(answer)) else status for status, answer in call["responses"].items()]
    yield f"### `{method} {path}`"
    yield call["summary"].rstrip(".") + (f". Scope: `{scopes[0]}`." if scopes else ". Needs no token.")
    yield call["description"]
    yield _table([*parameters, *_fields(model)])
    yield f"Answers: {', '.join(answers)}."
    yield f"```sh\n{_example(method, path, call, model)}\n```"


def _example(method: str, path: str, call: Schema, model: Schema) -> str:
    names = {each["name"]: each["example"] for each in call.get("parameters", ()) if each["in"] == "path"}
    command = f"curl -X {method} localhost:8080{path.format(**names)}"
    if "requestBody" not in call:
        return command
    if not model:
        return f"{command} --data-binary @FILE"
    assert "examples" in model or not model.get("required"), f"{model['title']} needs an example in wheelsched/api/openapi.py"
    return f"{command} \\\n  --json '{json.dumps(model.get('examples', [{}])[0])}'"


def _models(models: dict[str, Schema]) -> Iterator[str]:
    yield "# HTTP models"
    for name, model in sorted(models.items()):
        yield from (f"(model-{name})=\n## {name}", _description(model), _table(_fields(model)))


def _fields(model: Schema) -> list[str]:
    return [_row(name, schema, name in model.get("required", ())) for name, schema in model.get("properties", {}).items()]


def _row(name: str, schema: Schema, is_required: bool, place: str = "") -> str:
    default = "required" if is_required else f"`{json.dumps(schema['default'])}`" if "default" in schema else ""
    return f"| `{name}`{place} | {_type(schema)} | {default} | {_description(schema)} |\n"


def _table(rows: Iterable[str]) -> str:
    return f"| field | type | default | meaning |\n| --- | --- | --- | --- |\n{text}" if (text := "".join(rows)) else ""


def _type(schema: Schema) -> str:
    match schema:
        case {"$ref": _}:
            return f"[{_name(schema)}](#model-{_name(schema).lower()})"
        case {"anyOf": choices} | {"oneOf": choices}:
            return " or ".join(map(_type, choices))
        case {"enum": values}:
            return ", ".join(f"`{value}`" for value in values)
        case {"items": dict(items)}:
            kind = f"list of {_type(items)}"
        case {"additionalProperties": dict(values)}:
            kind = f"map of {_type(values)}"
        case _:
            kind = str(schema.get("format") or schema.get("type", "any JSON"))
    return ", ".join([kind, *(words.format(schema[bound]) for bound, words in BOUNDS.items() if bound in schema)])


def _description(schema: Schema) -> str:
    said = next((each["description"] for each in (schema, *schema.get("anyOf", ())) if "description" in each), "")
    return " ".join(said.split()).replace("|", "\\|")


def _content(message: Schema) -> Schema:
    return next((each.get("schema", {}) for each in message.get("content", {}).values()), {})


def _name(schema: Schema) -> str:
    return str(schema.get("$ref", "")).rpartition("/")[2]
