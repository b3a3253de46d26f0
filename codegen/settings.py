"""Writes whatever follows from the declarations of queue and tenant settings (`wheelsched/core/schemas/declarations.py`)."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from codegen.regions import ROOT, GeneratedFiles, markdown_file, python_file
from wheelsched.core.limits import SETTING_MAX
from wheelsched.core.schemas.declarations import DeclaredField, declared_fields
from wheelsched.core.schemas.queues import QueuePut
from wheelsched.core.schemas.tenants import TenantPut

Settings = Sequence[DeclaredField]

# The types of the settings that are models, in a response, in the SDK's options and in the SDK's record.
_RESPONSE_TYPES: Final = {
    "weights": "WeightsInfo",
    "retry": "DefaultRetryInfo | UnsetType = UNSET",
    "retry_on": "list[int] | UnsetType = UNSET",
    "callback_rewrites": "list[CallbackRewriteInfo] | UnsetType = UNSET",
}
_OPTION_TYPES: Final = {
    "weights": "Mapping[str, int]",
    "retry": "RetryPolicy | Mapping[str, Any]",
    "retry_on": "Sequence[int]",
    "callback_rewrites": "Sequence[Mapping[str, Any]]",
}
_RECORD_TYPES: Final = {
    "weights": "Mapping[str, int] = {}",
    "retry": "Mapping[str, Any] | None = None",
    "retry_on": "tuple[int, ...] = ()",
    "callback_rewrites": "tuple[Mapping[str, Any], ...] = ()",
}
_LINE_LENGTH: Final = 140


def python_files() -> GeneratedFiles:
    queue, tenant = _settings(QueuePut), _settings(TenantPut)
    yield python_file("wheelsched/core/schemas/queues.py", {"settings": _fields(queue, _response_type)})
    yield python_file("wheelsched/core/schemas/tenants.py", {"settings": _fields(tenant, _response_type)})
    options = _documented_fields("A queue's settings. None uses the server's default.", queue, _option_type)
    yield python_file("wheelsched/client/queues.py", {"settings": options})
    records = {
        "queue settings": _fields(queue, _record_type),
        "tenant settings": _documented_fields("A tenant's share and quotas. A limit of None means unlimited.", tenant, _record_type),
    }
    yield python_file("wheelsched/client/types.py", records)
    changes = _documented_fields("Changes to a tenant's settings. None removes a limit.", tenant, _option_type)
    yield python_file("wheelsched/client/tenancy.py", {"settings": changes, "put": _put_tenant(tenant)})


def other_files() -> GeneratedFiles:
    queue, tenant = _settings(QueuePut), _settings(TenantPut)
    yield ROOT / "wheelsched/api/console/assets/pages/queue_fields.js", _console_fields(queue)
    yield markdown_file("docs/reference/http.md", {"queue settings": _reference_table(queue), "tenant settings": _reference_table(tenant)})
    yield markdown_file("docs/operate/upgrading.md", {"formats": _format_table()})


def _settings(model: type) -> Settings:
    """Return the model's settings. Raise `TypeError` for a declaration that the generated code could not express."""
    settings = declared_fields(model)
    if undeclared := set(model.__struct_fields__) - {setting.name for setting in settings if setting.title}:
        raise TypeError(f"{model.__name__}.{min(undeclared)} has no setting(...) annotation")
    for setting in settings:
        name = f"{model.__name__}.{setting.name}"
        if setting.kind not in (int, float, bool) and setting.name not in _RESPONSE_TYPES:
            raise TypeError(f"{name} is not an int, a float or a bool; add its types to codegen/settings.py")
        if (setting.default is not None) != (setting.kind in (int, float) and not setting.is_nullable):
            raise TypeError(f"{name} must have default=... if it is a number that cannot be null, and otherwise must not")
    return settings


# Python.


def _fields(settings: Settings, type_of: Callable[[DeclaredField], str]) -> str:
    return "\n".join(f"{setting.name}: {type_of(setting)}" for setting in settings)


def _documented_fields(summary: str, settings: Settings, type_of: Callable[[DeclaredField], str]) -> str:
    return f'"""{summary}\n\nAttributes:\n{_descriptions(settings, depth=1)}\n"""\n\n{_fields(settings, type_of)}'


def _descriptions(settings: Settings, *, depth: int) -> str:
    """Return the items of a docstring's section, for a docstring that is indented by `depth` levels."""
    items = (f"{setting.name}: {setting.description}{_default_sentence(setting)}" for setting in settings)
    width = _LINE_LENGTH - 4 * depth
    return "\n".join(textwrap.fill(item, width, initial_indent=" " * 4, subsequent_indent=" " * 8) for item in items)


def _default_sentence(setting: DeclaredField) -> str:
    return f" The default is {_default_text(setting)}." if setting.default_text or setting.default is not None else ""


def _response_type(setting: DeclaredField) -> str:
    if setting.is_struct:
        return _RESPONSE_TYPES[setting.name]
    null = " | None" if setting.is_nullable else ""
    if setting.since:
        return f"{setting.kind.__name__} | UnsetType{null} = UNSET"
    return f"{setting.kind.__name__}{null}"


def _option_type(setting: DeclaredField) -> str:
    return f"{_OPTION_TYPES.get(setting.name) or ('Seconds' if setting.is_duration else setting.kind.__name__)} | None"


def _record_type(setting: DeclaredField) -> str:
    if setting.is_struct:
        return _RECORD_TYPES[setting.name]
    if setting.kind is bool:
        return "bool = False"
    return f"int = {setting.default}" if setting.kind is int and not setting.is_nullable else f"{setting.kind.__name__} | None = None"


def _put_tenant(settings: Settings) -> str:
    parameters = _fields(settings, lambda setting: "bool = False" if setting.kind is bool else f"{_option_type(setting)} = None")
    arguments = ", ".join(f"{setting.name}={setting.name}" for setting in settings)
    body = f'''\
"""Create a tenant or replace its settings. A limit that you omit is removed.

Args:
    name: The tenant's name.
{_descriptions(settings, depth=2)}
"""
body = given({arguments})
return await self._calls.ask("PUT", _path(name), Tenant, body=encode_object(body))'''
    return f"async def put(self, name: str, *, {', '.join(parameters.splitlines())}) -> Tenant:\n{textwrap.indent(body, ' ' * 4)}"


# The console.


def _console_fields(settings: Settings) -> str:
    lines = ["// Generated by `make generate` from `QueuePut`. Do not edit.", "", "export const FIELDS = ["]
    for setting in settings:
        if not setting.is_struct:
            field = {"name": setting.name, "title": setting.title, "hint": setting.hint}
            if setting.kind is bool:
                field["options"] = dict(zip(("false", "true"), setting.choices, strict=True))
            else:
                field["placeholder"] = _default_text(setting).capitalize()
                field |= {"nullable": setting.is_nullable, "duration": setting.is_duration}
            lines += ["  {", *(f"    {key}: {json.dumps(value)}," for key, value in field.items() if value), "  },"]
    return "\n".join([*lines, "];", ""])


# The manual.


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = (columns, ["---"] * len(columns), *rows)
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


def _reference_table(settings: Settings) -> str:
    rows = (
        (f"`{setting.name}`", _default_text(setting), _range_text(setting), f"{setting.description} {setting.details}".rstrip())
        for setting in settings
    )
    return _table(("setting", "default", "range", "meaning"), rows)


def _default_text(setting: DeclaredField) -> str:
    if setting.default_text:
        return setting.default_text
    return "false" if setting.kind is bool else "no limit" if setting.default is None else _number(setting.default)


def _range_text(setting: DeclaredField) -> str:
    if setting.ge is None:
        return "" if setting.le is None else f"at most {_number(setting.le)}"
    return f"at least {_number(setting.ge)}" if setting.le in (None, SETTING_MAX) else f"{_number(setting.ge)} to {_number(setting.le)}"


def _number(value: float) -> str:
    return f"{value:,.8f}".rstrip("0").rstrip(".")


def _format_table() -> str:
    """Return the table of the endpoints and request fields that each format adds."""
    from wheelsched.api.routes import ROUTES

    endpoints: dict[tuple[int, str], dict[str, None]] = {}
    for route in ROUTES:
        names: dict[int, list[str]] = {route.since: []} if route.since else {}
        for field in route.gated_fields:
            names.setdefault(field.since, []).append(f"`{field.name}`")
        for format_version, fields in names.items():
            text = "the whole endpoint" if format_version == route.since else ", ".join(fields)
            endpoints.setdefault((format_version, text), {})[f"`{route.method} {route.path}`"] = None
    rows = ((str(format_version), ", ".join(routes), text) for (format_version, text), routes in sorted(endpoints.items()))
    return _table(("format", "endpoint", "what needs the format"), rows) if endpoints else ""
