"""Lists every setting of `core/settings.py` by its dotted name, with its default, description and allowed values."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from msgspec import inspect

from wheelsched.core.settings import Settings

ENVIRONMENT_PREFIX: Final = "WHEELSCHED_"


@dataclass(frozen=True, slots=True)
class RawSettingListItem:
    """One element of a list setting. `value` is a string or a mapping of strings, and `where` is its source location for errors."""

    where: str
    value: str | Mapping[str, str]


Rows = tuple[RawSettingListItem, ...]
Value = str | int | float | Rows


@dataclass(frozen=True, slots=True)
class SettingDefinition:
    """One setting: its dotted name, default, documentation, and the type and bounds its value must have."""

    name: str
    default: Value
    description: str
    type: inspect.Type

    @property
    def environment(self) -> str:
        return ENVIRONMENT_PREFIX + self.name.upper().replace(".", "__")

    @property
    def bounds(self) -> str:
        """A description of the allowed values, or an empty string if any value is allowed."""
        match self.type:
            case inspect.LiteralType(values=values):
                # List the default first; msgspec has sorted the values.
                return " or ".join(sorted(map(str, values), key=lambda value: (value != self.default, value)))
            case inspect.IntType(ge=low, le=high) if low is not None and high is not None:
                return f"{low:,} to {high:,}"
            case inspect.IntType(ge=low) if low is not None:
                return f"at least {low:,}"
            case inspect.FloatType(gt=low) if low is not None:
                return f"above {low:g}"
            case inspect.BoolType():
                return "true or false"
            case inspect.StrType(pattern=pattern) if pattern:
                return describe_pattern(pattern)
            case inspect.VarTupleType(item_type=inspect.StructType(fields=fields)):
                return f"a list of {{{', '.join(f'{item.name}: …' for item in fields)}}}"
            case inspect.VarTupleType():
                return f"a list in which each item is {describe_pattern(self.item_pattern)}"
        return ""

    @property
    def is_list(self) -> bool:
        return isinstance(self.type, inspect.VarTupleType)

    @property
    def item_pattern(self) -> str:
        """The pattern that each element must match, for a setting that is a list of strings."""
        assert isinstance(self.type, inspect.VarTupleType)
        return _pattern_of(self.type.item_type)

    @property
    def fields(self) -> dict[str, str]:
        """The pattern for each field, by name, if the setting is a list of mappings. It is empty for any other setting."""
        if isinstance(self.type, inspect.VarTupleType) and isinstance(self.type.item_type, inspect.StructType):
            return {item.name: _pattern_of(item.type) for item in self.type.item_type.fields}
        return {}


def _pattern_of(kind: inspect.Type) -> str:
    if isinstance(kind, inspect.Metadata):
        kind = kind.type
    assert isinstance(kind, inspect.StrType) and kind.pattern, "what stands in a list is a text with a pattern"
    return kind.pattern


def describe_pattern(pattern: str) -> str:
    if "http://[" in pattern:
        return "an http:// address without a user name or password, like http://proxy.example.org:3128"
    if "]+/[0-9]" in pattern:
        return "an address with its prefix length, like 10.1.0.0/16 or fd00::/8"
    if "://" in pattern:
        return "an origin, like https://tools.example.org or http://localhost:5173"
    if "[0-9]{1,5}" in pattern:
        return "host:port, like 10.0.0.1:7080 or [fd00::1]:7080"
    if "{0,127}" not in pattern:
        return "a host name without a port, like jobs.example.org"
    return "1 to 128 characters from A-Z a-z 0-9 . _ -, starting with a letter or digit"


def _keys() -> dict[str, SettingDefinition]:
    tree = inspect.type_info(Settings)
    assert isinstance(tree, inspect.StructType)
    keys: dict[str, SettingDefinition] = {}

    def collect(prefix: str, fields: tuple[inspect.Field, ...]) -> None:
        for item in fields:
            kind, description = item.type, ""
            if isinstance(kind, inspect.Metadata):
                description, kind = (kind.extra_json_schema or {}).get("description", ""), kind.type
            name = f"{prefix}{item.name}"
            if isinstance(kind, inspect.StructType):
                SECTIONS[name] = description
                collect(f"{name}.", kind.fields)
            else:
                keys[name] = SettingDefinition(name, item.default, description, kind)

    collect("", tree.fields)
    return keys


# The description of each section, by dotted name.
SECTIONS: Final[dict[str, str]] = {}
KEYS: Final = _keys()
