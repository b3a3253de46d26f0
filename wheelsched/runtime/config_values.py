"""Converts the text of a setting to the setting's type, and checks its bounds."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
from msgspec import inspect

from wheelsched.core.durations import parse_duration
from wheelsched.core.instants import to_rfc_3339
from wheelsched.runtime.config_keys import SettingDefinition, Value


@dataclass(frozen=True, slots=True)
class InvalidSettingValue:
    text: str


def read_value(key: SettingDefinition, given: Value) -> Value | InvalidSettingValue:
    """Convert a value to its setting's type and check its bounds. Return the value, or the reason why it is invalid."""
    if isinstance(given, tuple):
        return given
    text = str(given).strip()
    match key.type:
        case inspect.IntType():
            return _read_number(key, text, int, "a whole number")
        case inspect.FloatType():
            return _read_number(key, text, float, "a number")
        case inspect.BoolType():
            # Accept the spellings of YAML 1.1 too, since people write `yes` out of habit.
            known = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
            return known.get(text.lower(), InvalidSettingValue(f"{key.name} {text!r} must be true or false"))
        case inspect.LiteralType(values=values) if text not in values:
            return InvalidSettingValue(f"{key.name} {text!r} must be {key.bounds}")
    if key.name == "clock.start":
        with suppress(ValueError):
            text = to_rfc_3339(text)
    if key.name.endswith(("_dir", "_file")):
        path = _read_path(key, text)
        if isinstance(path, InvalidSettingValue):
            return path
        text = path
    if not text and key.default:
        return InvalidSettingValue(f"{key.name} is empty; set a value or remove the line (default {key.default})")
    try:
        msgspec.convert(text, _annotated(key))
    except msgspec.ValidationError:
        shown = re.sub(r"^(\w+://)?.*@", r"\1hidden@", text)  # a URL may contain a password
        return InvalidSettingValue(f"{key.name} {shown!r} is not {key.bounds}")
    return text


def _read_path(key: SettingDefinition, text: str) -> str | InvalidSettingValue:
    """Return the value of a path setting with `~` expanded, or the reason why it is invalid.

    Variables such as `$HOME` are rejected: they are not expanded, so they would become the literal name of a directory.
    """
    if not text.isprintable() and re.search("[\0\ud800-\udc7f\udd00-\udfff]", text):
        return InvalidSettingValue(f"{key.name} {text!a} contains a character that no path can have")
    # Earlier releases took these names literally, so such a directory may exist and hold data. It then stays in use.
    if os.path.exists(re.sub(r"(~[^/]*|\$[^/]*).*", r"\1", text)):  # Path.exists raises for a long name
        return text
    if found := re.search(r"\$\{[^}]*\}|^\$\w+", text):
        return InvalidSettingValue(
            f"{key.name} contains {found[0]}, but variables are not expanded; write the path out, or set {key.environment}"
        )
    path = os.path.expanduser(text)  # unlike Path.expanduser, it leaves the rest as it is
    if path.startswith("~"):
        return InvalidSettingValue(f"{key.name} {text!r} starts with a home directory that is unknown; write the path out")
    return path


def _read_duration(key: SettingDefinition, text: str, kind: Callable[[float], int | float]) -> int | float:
    """Convert a duration such as `10m` to the setting's unit (seconds or milliseconds) and to its number type, `kind`.

    Raise `ValueError` if the setting is not a duration, or if `kind` cannot hold the value exactly.
    """
    scale = {"s": 1, "ms": 1_000}.get(key.name.rpartition("_")[2])
    if scale is None or "_per_" in key.name:
        raise ValueError(text)
    value = round(parse_duration(text) * scale, 6)
    if kind(value) != value:
        raise ValueError(text)
    return kind(value)


def _read_number(key: SettingDefinition, text: str, kind: Callable[[Any], int | float], what: str) -> Value | InvalidSettingValue:
    try:
        value = _read_duration(key, text, kind) if text[:1].isdigit() and text[-1].isalpha() else kind(text)
    except ValueError:
        return InvalidSettingValue(f"{key.name} {text!r} is not {what} ({key.bounds}; default {key.default})")
    assert isinstance(key.type, inspect.IntType | inspect.FloatType)
    if value != value or value in (float("inf"), float("-inf")):
        return InvalidSettingValue(f"{key.name} {text} is not a number ({key.bounds}; default {key.default})")
    if key.type.ge is not None and value < key.type.ge:
        return InvalidSettingValue(f"{key.name} {text} is below {key.type.ge:,}; allowed: {key.bounds}")
    if key.type.gt is not None and value <= key.type.gt:
        return InvalidSettingValue(f"{key.name} {text} must be above {key.type.gt:g}")
    if key.type.le is not None and value > key.type.le:
        return InvalidSettingValue(f"{key.name} {text} is above {key.type.le:,}; allowed: {key.bounds}")
    return value


def _annotated(key: SettingDefinition) -> Any:
    pattern = key.type.pattern if isinstance(key.type, inspect.StrType) else None
    return Annotated[str, msgspec.Meta(pattern=pattern)] if pattern else str
