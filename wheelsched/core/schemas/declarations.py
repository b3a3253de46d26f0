"""Declares queue and tenant settings, and the request fields that need a newer data format.

A setting is declared once, by `setting(...)` in the annotation of its field in `QueuePut` or `TenantPut`. The conversion to and from the
stored row (`api/codec/settings.py`), the format check (`api/rolling_upgrade.py`) and the command's options
(`cli/shared/setting_options.py`) read the declaration at run time. `make generate` writes the response models, the SDK's types, the
console's form and the manual's tables.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache
from types import NoneType
from typing import Annotated, Any, Final, get_args, get_origin

import msgspec
from msgspec import Meta, UnsetType

_KEY: Final = "declaration"


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclaredField:
    """A field of a request model that has a `setting` or `since` annotation. `setting` describes the attributes."""

    # These come from the field itself.
    name: str = ""
    kind: type = object
    is_nullable: bool = False

    description: str = ""
    title: str = ""
    ge: float | None = None
    le: float | None = None
    default: float | None = None
    default_text: str = ""
    since: int = 0
    waits: bool = False
    flag: str = ""
    hint: str = ""
    choices: tuple[str, str] = ("Off", "On")
    details: str = ""

    @property
    def is_duration(self) -> bool:
        """Whether the field is a number of seconds. A row stores `x_s` in milliseconds, as `x_ms`."""
        return self.name.endswith("_s") and not self.name.endswith("_per_s")

    @property
    def is_struct(self) -> bool:
        """Whether the field is a model or a list, and so has its own converters."""
        return issubclass(self.kind, msgspec.Struct | list)

    def is_used(self, model: msgspec.Struct) -> bool:
        """Return whether a request gives this field a value that has an effect: not null, false, empty or the default."""
        value = getattr(model, self.name)
        if isinstance(value, UnsetType) or value is None or value is False:
            return False
        return value != self.default and msgspec.to_builtins(value, enc_hook=bytes) not in ([], {})


def setting(
    description: str,
    *,
    title: str,
    ge: float | None = None,
    le: float | None = None,
    default: float | None = None,
    default_text: str = "",
    default_in_schema: bool = False,
    since: int = 0,
    waits: bool = False,
    flag: str = "",
    hint: str = "",
    choices: tuple[str, str] = ("Off", "On"),
    details: str = "",
) -> Meta:
    """Return the annotation that declares a setting. Its type is `int`, `float`, `bool`, or a model or list that has its own converters.

    Args:
        description: What the setting does, for the OpenAPI document, the SDKs, `--help` and the manual.
        title: Its label in the console.
        ge: The lowest value.
        le: The highest value.
        default: The value of an omitted number that cannot be null. It must equal the row's default. A `bool` is false by default.
        default_text: The default in words, if the value would not be clear. For a nullable setting, it is "no limit" unless given.
        default_in_schema: Whether the OpenAPI document states the default.
        since: The data format that the setting needs, if a cluster may still use an older one. Until the switch, a request that uses
            the setting gets 503, and responses omit it, because a client may send them back to an older node.
        waits: Whether a request that uses a queue setting is answered only once every node knows it.
        flag: Its command-line option, if that is not its name with hyphens and without `_s`.
        hint: A few words that the console shows beside its name.
        choices: The console's labels for false and true.
        details: More Markdown for the API reference alone, such as links.
    """
    field = DeclaredField(
        description=description,
        title=title,
        ge=ge,
        le=le,
        default=default,
        default_text=default_text,
        since=since,
        waits=waits,
        flag=flag,
        hint=hint,
        choices=choices,
        details=details,
    )
    schema = {"default": False if default is None else default} if default_in_schema else None
    return Meta(ge=ge, le=le, description=description, extra_json_schema=schema, extra={_KEY: field})


def since(format_version: int) -> Meta:
    """Return the annotation for a top-level request field that only this data format, or a later one, can store."""
    return Meta(extra={_KEY: DeclaredField(since=format_version)})


@cache
def declared_fields(model: type[msgspec.Struct]) -> tuple[DeclaredField, ...]:
    """Return the model's fields that have a `setting` or `since` annotation, in order."""
    found = []
    for field in msgspec.structs.fields(model):
        members: tuple[Any, ...] = (field.type,) if get_origin(field.type) is Annotated else get_args(field.type)
        for kind, *metas in (get_args(member) for member in members if get_origin(member) is Annotated):
            found += [
                replace(meta.extra[_KEY], name=field.name, kind=get_origin(kind) or kind, is_nullable=NoneType in members)
                for meta in metas
                if isinstance(meta, Meta) and meta.extra and _KEY in meta.extra
            ]
    return tuple(found)
