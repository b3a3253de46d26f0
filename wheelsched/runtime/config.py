"""Loads the settings from a YAML file, the environment and the command line. Each of these overrides the one before it.

All errors are reported together, each with its line and a remedy.

The YAML file is parsed into a tree of strings, and each string is converted according to its setting's type, exactly like an environment
variable. So `id: no` is a name and not a boolean, `start: 2026-11-01T00:00:00Z` stays as written, and every error has a line number. Tags,
anchors and merge keys are rejected, so that a file means just what it shows.
"""

from __future__ import annotations

import difflib
import ipaddress
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import yaml
from msgspec import inspect

from wheelsched.core.durations import parse_duration
from wheelsched.core.instants import parse_instant, to_rfc_3339
from wheelsched.core.node_process_layout import process_errors
from wheelsched.core.settings import (
    AuthSettings,
    SettingProblem,
    Settings,
    SettingsError,
    own_address,
    peer_listener,
    raft_ids,
    split_address,
)
from wheelsched.core.text_files import SMALL_FILE_BYTES_MAX, TextFileReadError, check_encoding, read_bytes, read_text
from wheelsched.core.tokens import tokens_of
from wheelsched.core.urls import check_store_url
from wheelsched.core.yaml_documents import compose, is_null, line_of
from wheelsched.runtime.tls import client_port_context

ENVIRONMENT_PREFIX: Final = "WHEELSCHED_"
# Matches the VARIABLE=value pairs that Kubernetes adds to every pod for each service in its namespace. For a service named
# `wheelsched-http` they look like misspelt settings, and would stop every later node from starting.
_SERVICE_LINK: Final = re.compile(
    r"(?!\w*__)\w+(?:_SERVICE_(?:HOST|PORT(?:_\w+)?)=|_PORT=(?:tcp|udp|sctp)://|_PORT_\d+_(?:TCP|UDP|SCTP)(?:_(?:PROTO|PORT|ADDR))?=)"
)


@dataclass(frozen=True, slots=True)
class RawSettingListItem:
    """One element of a list setting. `value` is a string or a mapping of strings, and `where` is its source location for errors."""

    where: str
    value: str | Mapping[str, str]


Rows = tuple[RawSettingListItem, ...]
Value = str | int | float | Rows
Check = Callable[[Settings], Iterator[tuple[str, str]]]  # yields (key, message)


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
                return _describe_pattern(pattern)
            case inspect.VarTupleType(item_type=inspect.StructType(fields=fields)):
                return f"a list of {{{', '.join(f'{item.name}: …' for item in fields)}}}"
            case inspect.VarTupleType():
                return f"a list in which each item is {_describe_pattern(self.item_pattern)}"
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


def _describe_pattern(pattern: str) -> str:
    if "http://[" in pattern:
        return "an http:// address, like http://proxy.example.org:3128"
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


def load_settings(
    path: Path | None = None, *, environment: Mapping[str, str] | None = None, overrides: Mapping[str, Value] | None = None
) -> Settings:
    """Load and validate the settings. Raise `SettingsError` with all the errors found.

    `path` is a YAML file, or None to start from the defaults.
    `environment` overrides the file, and defaults to `os.environ`.
    `overrides` has values from the command line, by dotted name, and overrides both.
    """
    given = _MergedSettingSources(path, os.environ if environment is None else environment, overrides or {})
    settings = given.settings()
    given.raise_if_any(given.faults + given.contradictions(settings))
    return settings


def check_settings(path: Path, *, environment: Mapping[str, str] | None = None, more: Check | None = None) -> Settings:
    """Load the settings, and validate them for every node in `cluster.nodes`. Raise `SettingsError` with all the errors found.

    Return the settings of the node that `node.id` names, or of the first node if it is not set. `more` adds checks from higher layers.
    """
    given = _MergedSettingSources(path, os.environ if environment is None else environment, {})
    settings = [given.settings(node.id) for node in given.settings().cluster.nodes]
    if given.names_node or not settings:
        settings.insert(0, given.settings())
    faults = [fault for each in settings for fault in given.contradictions(each, more)]
    given.raise_if_any(given.faults + list(dict.fromkeys(faults)))
    return settings[0]


class _MergedSettingSources:
    """The merged settings from the file, the environment and the command line. It also records where each value came from.

    `faults` lists the errors found while reading individual values. It does not include conflicts between settings.
    """

    def __init__(self, path: Path | None, environment: Mapping[str, str], overrides: Mapping[str, Value]) -> None:
        self.faults: list[SettingProblem] = []
        self._values: dict[str, Value] = {}
        self._origins: dict[str, str] = {}
        self._default_origin = str(path) if path else "settings"
        for source in (_from_file(path, self.faults), _from_environment(environment, self.faults), _from_overrides(overrides)):
            for where, name, text in source:
                value = _read_value(KEYS[name], text)
                if isinstance(value, _InvalidSettingValue):
                    self.faults.append(SettingProblem(where, value.text))
                    continue
                self._values[name], self._origins[name] = value, where
                if isinstance(value, tuple):
                    self._origins |= {f"{name}[{number}]": row.where for number, row in enumerate(value)}

    def settings(self, node_id: str = "") -> Settings:
        """Build the settings. A non-empty `node_id` replaces the configured `node.id`."""
        values = self._values | ({"node.id": node_id} if node_id else {})
        return _with_own_address(_build(values), values)

    @property
    def names_node(self) -> bool:
        return "node.id" in self._values

    def contradictions(self, settings: Settings, more: Check | None = None) -> list[SettingProblem]:
        found = [*_contradictions(settings), *(more(settings) if more else ())]
        return [SettingProblem(self._origins.get(name, self._default_origin), message) for name, message in found]

    def raise_if_any(self, faults: list[SettingProblem]) -> None:
        if faults:
            raise SettingsError(sorted(faults, key=_line_order))


def _line_order(fault: SettingProblem) -> tuple[bool, int]:
    line = fault.where.rpartition(":")[2]
    return (not line.isdigit(), int(line) if line.isdigit() else 0)


def data_dir(settings: Settings) -> Path:
    """Return this node's data directory, with `{id}` replaced by the node's id."""
    return Path(settings.node.data_dir.replace("{id}", settings.node.id))


def reference_yaml() -> str:
    """Return the text of `conf/reference.yaml`, which lists every setting with its default, description and allowed values."""
    lines = [
        "# Every wheelsched setting with its default. Generated by `wheelsched config reference > conf/reference.yaml`.",
        "# Omit the settings that you do not change. Environment variables override the file: WHEELSCHED_HTTP__PORT=9000",
        "# (or WHEELSCHED_HTTP_PORT) sets http.port, and WHEELSCHED_HTTP__PORT_FILE reads the value from a file.",
    ]
    sections_written: set[str] = set()
    for key in KEYS.values():
        *sections, last = key.name.split(".")
        for depth in range(1, len(sections) + 1):
            section = ".".join(sections[:depth])
            if section not in sections_written:
                sections_written.add(section)
                indent = "  " * (depth - 1)
                lines += [""] if depth == 1 else [f"{indent}# {SECTIONS[section]}"]
                lines.append(f"{indent}{sections[depth - 1]}:")
        indent, bounds = "  " * len(sections), f" ({key.bounds})" if key.bounds else ""
        lines += [f"{indent}# {key.description}{bounds}", f"{indent}{last}: {_yaml_text(key.default)}"]
    return "\n".join(lines) + "\n"


def _yaml_text(value: Value) -> str:
    if isinstance(value, tuple):
        assert not value, "a list is empty by default"
        return "[]"
    if isinstance(value, bool):
        return str(value).lower()
    return f'"{value}"' if isinstance(value, str) and not value[:1].isalnum() else str(value)


# Sources. Each yields (location, dotted name, value) for the settings that it sets, and records an error for an unknown name.

_Item = tuple[str, str, Value]


def _from_file(path: Path | None, faults: list[SettingProblem]) -> Iterator[_Item]:
    if path is None:
        return
    try:
        text = read_text(path, bytes_max=SMALL_FILE_BYTES_MAX)
    except (OSError, TextFileReadError) as error:
        faults.append(SettingProblem(str(path), f"cannot be read: {getattr(error, 'strerror', None) or error}"))
        return
    yield from _items_of(text, str(path), faults)


def _items_of(text: str, file: str, faults: list[SettingProblem]) -> Iterator[_Item]:
    def fault(node: yaml.Node, message: str) -> None:
        faults.append(SettingProblem(f"{file}:{node.start_mark.line + 1}", message))

    try:
        roots = _compose(text, lambda line, message: faults.append(SettingProblem(f"{file}:{line}", message)))
    except TextFileReadError as error:
        faults.append(SettingProblem(f"{file}:{error.line}", re.sub(r"^not YAML \((.*)\)", r"is not valid YAML: \1", error.message)))
        return
    for root in roots[1:]:
        fault(root, "a second YAML document starts here, but settings are one document; remove the --- above this line")
    if roots:
        yield from _items_below(roots[0], "", file, fault)


_Fault = Callable[[yaml.Node, str], None]


def _items_below(node: yaml.Node, prefix: str, file: str, fault: _Fault) -> Iterator[_Item]:
    for name, pair in _pairs(node, prefix, fault):
        where = f"{file}:{pair.value.start_mark.line + 1}"
        key = KEYS.get(name)
        if name in SECTIONS:
            if not is_null(pair.value):
                yield from _items_below(pair.value, name + ".", file, fault)
        elif key is None:
            fault(pair.key, f"{name} is not a setting; {_nearest(name, tuple(KEYS) if prefix else tuple(SECTIONS))}")
        elif key.is_list:
            if not is_null(pair.value):
                yield where, name, _rows(pair.value, key, file, fault)
        elif not isinstance(pair.value, yaml.ScalarNode):
            fault(pair.value, f"{name} takes one value, not a {_shape(pair.value)}")
        elif name == "node.data_dir" and is_null(pair.value) and pair.value.value and Path(pair.value.value).is_dir():
            yield where, name, pair.value.value  # an earlier release took `null` or `~` as a name, and stored its data there
        elif not is_null(pair.value) or (not pair.value.value and key.default):
            # `null` leaves a setting unset. An empty value is passed on to be reported as an error, unless the default is empty too.
            yield where, name, pair.value.value


def _shape(node: yaml.Node) -> str:
    return type(node).__name__.removesuffix("Node").lower()


def _rows(node: yaml.Node, key: SettingDefinition, file: str, fault: _Fault) -> Rows:
    """Return the valid elements of a list setting, and report the invalid ones to `fault`."""
    if not isinstance(node, yaml.SequenceNode):
        fault(node, f"{key.name} takes {key.bounds}, not a {_shape(node)}")
        return ()
    rows = []
    fields = key.fields
    for number, element in enumerate(node.value):
        errors: list[tuple[yaml.Node, str]] = []
        name = f"{key.name}[{number}]"
        value = _string_fields(element, name, fields, errors) if fields else _string(element, name, key.item_pattern, errors)
        for place, text in errors:
            fault(place, text)
        if not errors:
            rows.append(RawSettingListItem(f"{file}:{element.start_mark.line + 1}", value))
    return tuple(rows)


def _string(node: yaml.Node, name: str, pattern: str, errors: list[tuple[yaml.Node, str]]) -> str:
    if not isinstance(node, yaml.ScalarNode):
        errors.append((node, f"{name} takes one value, not a {_shape(node)}"))
        return ""
    text: str = node.value
    if not re.search(pattern, text):
        errors.append((node, f"{name} {text!r} is not {_describe_pattern(pattern)}"))
    return text


def _string_fields(element: yaml.Node, name: str, fields: Mapping[str, str], errors: list[tuple[yaml.Node, str]]) -> dict[str, str]:
    texts: dict[str, str] = {}
    for dotted, pair in _pairs(element, f"{name}.", lambda node, text: errors.append((node, text))):
        field = dotted.removeprefix(f"{name}.")
        pattern = fields.get(field)
        if pattern is None:
            errors.append((pair.key, f"{dotted} is not a setting; {_nearest(field, tuple(fields))}"))
        else:
            texts[field] = _string(pair.value, dotted, pattern, errors)
    missing = [field for field in fields if field not in texts]
    if missing and not errors:
        errors.append((element, f"{name} is missing {' and '.join(missing)}; it needs {', '.join(fields)}"))
    return texts


def _rows_of_text(key: SettingDefinition, text: str, where: str, faults: list[SettingProblem]) -> Rows:
    """Parse a list setting from an environment variable, which holds it as one line of YAML."""
    extras: list[str] = []
    try:
        (node,) = _compose(text, lambda _, message: extras.append(message)) or (None,)
    except ValueError:
        example = "{id: n1, …}" if key.fields else "…"
        faults.append(SettingProblem(where, f"{key.name} is not valid YAML; write it on one line, like [{example}, …]"))
        return ()
    if extras:
        faults += [SettingProblem(where, message) for message in extras]
        return ()
    if node is None:
        return ()
    rows = _rows(node, key, where, lambda _, message: faults.append(SettingProblem(where, message)))
    return tuple(RawSettingListItem(where, row.value) for row in rows)


@dataclass(frozen=True, slots=True)
class _YamlMappingEntry:
    key: yaml.ScalarNode
    value: yaml.Node


def _pairs(node: yaml.Node, prefix: str, fault: _Fault) -> Iterator[tuple[str, _YamlMappingEntry]]:
    if not isinstance(node, yaml.MappingNode):
        what = prefix.rstrip(".") or "the file"
        fault(node, f"{what} must contain keys and values, like `{prefix or 'http.'}{'port: 8080' if not prefix else '…'}`")
        return
    lines: dict[str, int] = {}
    for key, value in node.value:
        if not isinstance(key, yaml.ScalarNode):
            fault(key, "a key must be a plain word")
            continue
        name = prefix + key.value
        if name in lines:
            fault(key, f"{name} is set twice, first on line {lines[name]}; remove one")
            continue
        lines[name] = key.start_mark.line + 1
        yield name, _YamlMappingEntry(key, value)


def _compose(text: str, complain: Callable[[int, str], None]) -> list[yaml.Node]:
    """Return the non-empty YAML documents. Call `complain` with the line number for each anchor, alias or tag."""

    def check(event: yaml.Event) -> None:
        if isinstance(event, yaml.AliasEvent) or getattr(event, "anchor", None):
            complain(line_of(event), "anchors and aliases (& and *) are not allowed here; write the value out")
        elif tag := getattr(event, "tag", None):
            complain(line_of(event), f"the tag {tag} is not allowed here; write the plain value")

    return [root for root in compose(text, on_event=check) if not is_null(root)]


def _from_environment(environment: Mapping[str, str], faults: list[SettingProblem]) -> Iterator[_Item]:
    known = {key.environment: name for name, key in KEYS.items()}
    known |= {variable.replace("__", "_"): name for variable, name in known.items()}
    sections = tuple(f"{ENVIRONMENT_PREFIX}{section.upper()}_" for section in SECTIONS if "." not in section)
    for variable, given in sorted(environment.items()):
        if _SERVICE_LINK.match(f"{variable}={given}"):
            continue
        # An exact match comes first, because some settings have names that end in _FILE.
        if name := known.get(variable) or known.get(variable.removesuffix("_FILE")):
            where = f"environment {variable}"
            try:
                text = given if variable in known else read_text(given, bytes_max=SMALL_FILE_BYTES_MAX)
                if variable not in known:
                    check_encoding(text)
            except (OSError, TextFileReadError) as error:
                faults.append(SettingProblem(where, f"{given} cannot be read: {getattr(error, 'strerror', None) or error}"))
                continue
            if f"{variable}_FILE" in environment:
                faults.append(SettingProblem(where, f"{variable}_FILE is set as well; remove one"))
            value: Value = _rows_of_text(KEYS[name], text, where, faults) if KEYS[name].is_list else text
            yield where, name, value
        elif variable.startswith(sections):
            # A variable that starts with a section's name is probably a misspelt setting. Others, such as WHEELSCHED_URL and
            # WHEELSCHED_PURE, have their own uses.
            faults.append(SettingProblem("environment", f"{variable} is not a setting; {_nearest(variable, tuple(known))}"))


def _from_overrides(overrides: Mapping[str, Value]) -> Iterator[_Item]:
    for name, value in overrides.items():
        yield "command line", name, value


def _nearest(name: str, names: tuple[str, ...]) -> str:
    close = difflib.get_close_matches(name, names, n=1, cutoff=0.6)
    return f"did you mean {close[0]}?" if close else "see conf/reference.yaml (`wheelsched config reference`)"


# Values.


@dataclass(frozen=True, slots=True)
class _InvalidSettingValue:
    text: str


def _read_value(key: SettingDefinition, given: Value) -> Value | _InvalidSettingValue:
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
            return known.get(text.lower(), _InvalidSettingValue(f"{key.name} {text!r} must be true or false"))
        case inspect.LiteralType(values=values) if text not in values:
            return _InvalidSettingValue(f"{key.name} {text!r} must be {key.bounds}")
    if key.name == "clock.start":
        with suppress(ValueError):
            text = to_rfc_3339(text)
    if key.name.endswith(("_dir", "_file")):
        path = _read_path(key, text)
        if isinstance(path, _InvalidSettingValue):
            return path
        text = path
    if not text and key.default:
        return _InvalidSettingValue(f"{key.name} is empty; set a value or remove the line (default {key.default})")
    try:
        msgspec.convert(text, _annotated(key))
    except msgspec.ValidationError:
        return _InvalidSettingValue(f"{key.name} {text!r} is not {key.bounds}")
    return text


def _read_path(key: SettingDefinition, text: str) -> str | _InvalidSettingValue:
    """Return the value of a path setting with `~` expanded, or the reason why it is invalid.

    Variables such as `$HOME` are rejected: they are not expanded, so they would become the literal name of a directory.
    """
    if not text.isprintable() and re.search("[\0\ud800-\udc7f\udd00-\udfff]", text):
        return _InvalidSettingValue(f"{key.name} {text!a} contains a character that no path can have")
    # Earlier releases took these names literally, so such a directory may exist and hold data. It then stays in use.
    if os.path.exists(re.sub(r"(~[^/]*|\$[^/]*).*", r"\1", text)):  # Path.exists raises for a long name
        return text
    if found := re.search(r"\$\{[^}]*\}|^\$\w+", text):
        return _InvalidSettingValue(
            f"{key.name} contains {found[0]}, but variables are not expanded; write the path out, or set {key.environment}"
        )
    path = os.path.expanduser(text)  # unlike Path.expanduser, it leaves the rest as it is
    if path.startswith("~"):
        return _InvalidSettingValue(f"{key.name} {text!r} starts with a home directory that is unknown; write the path out")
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


def _read_number(key: SettingDefinition, text: str, kind: Callable[[Any], int | float], what: str) -> Value | _InvalidSettingValue:
    try:
        value = _read_duration(key, text, kind) if text[:1].isdigit() and text[-1].isalpha() else kind(text)
    except ValueError:
        return _InvalidSettingValue(f"{key.name} {text!r} is not {what} ({key.bounds}; default {key.default})")
    assert isinstance(key.type, inspect.IntType | inspect.FloatType)
    if value != value or value in (float("inf"), float("-inf")):
        return _InvalidSettingValue(f"{key.name} {text} is not a number ({key.bounds}; default {key.default})")
    if key.type.ge is not None and value < key.type.ge:
        return _InvalidSettingValue(f"{key.name} {text} is below {key.type.ge:,}; allowed: {key.bounds}")
    if key.type.gt is not None and value <= key.type.gt:
        return _InvalidSettingValue(f"{key.name} {text} must be above {key.type.gt:g}")
    if key.type.le is not None and value > key.type.le:
        return _InvalidSettingValue(f"{key.name} {text} is above {key.type.le:,}; allowed: {key.bounds}")
    return value


def _annotated(key: SettingDefinition) -> Any:
    pattern = key.type.pattern if isinstance(key.type, inspect.StrType) else None
    return Annotated[str, msgspec.Meta(pattern=pattern)] if pattern else str


def _build(values: Mapping[str, Value]) -> Settings:
    tree: dict[str, Any] = {}
    for name, value in values.items():
        *sections, last = name.split(".")
        inner = tree
        for section in sections:
            inner = inner.setdefault(section, {})
        inner[last] = [row.value for row in value] if isinstance(value, tuple) else value
    return msgspec.convert(tree, Settings)


def _with_own_address(settings: Settings, values: Mapping[str, Value]) -> Settings:
    """Return the settings with `http.host` and `http.port` defaulting to this node's address in `cluster.nodes`.

    Explicit values are kept, because behind a proxy or NAT a node listens on a different address than the one that others use.
    """
    own = own_address(settings)
    if own is None:
        return settings
    host, port = split_address(own.http)
    given = {name: values.get(f"http.{name}", default) for name, default in (("host", host), ("port", port))}
    return msgspec.structs.replace(settings, http=msgspec.structs.replace(settings.http, **given))


def _contradictions(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield (setting name, message) for each conflict between settings, and for each value that fails a check specific to its setting.

    Types and bounds have been checked already.
    """
    groups = settings.cluster.group_count
    if groups & (groups - 1):
        below = 1 << (groups.bit_length() - 1)
        yield "cluster.group_count", f"cluster.group_count {groups} is not a power of two; use {below} or {below * 2}"
    yield from _cluster_contradictions(settings)
    yield from process_errors(settings)
    yield from _client_security_errors(settings)
    yield from _peer_security_errors(settings)
    for number, text in enumerate(settings.executor.allow_networks):
        try:
            ipaddress.ip_network(text)
        except ValueError as error:
            yield f"executor.allow_networks[{number}]", f"executor.allow_networks {text!r} is not a valid network: {error}"
    for key, url in (("blobs.url", settings.blobs.url), ("archive.url", settings.archive.url)):
        try:
            if url:
                check_store_url(url)
        except ValueError as error:
            yield key, f"{key} {error}"
    store = settings.store
    if store.free_bytes_stop > store.free_bytes_min:
        yield (
            "store.free_bytes_stop",
            (
                f"store.free_bytes_stop {store.free_bytes_stop:,} is above store.free_bytes_min {store.free_bytes_min:,}; lower it, or "
                "the node would stop before it starts rejecting new jobs"
            ),
        )
    if settings.clock.start and settings.clock.kind != "virtual":
        yield "clock.start", "clock.start applies only to a virtual clock; set clock.kind to virtual, or remove clock.start"
    if settings.clock.start:
        try:
            parse_instant(settings.clock.start)
        except ValueError as error:
            yield "clock.start", f"clock.start {settings.clock.start!r} {error}"


def _client_security_errors(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield errors for TLS and authentication settings that would leave the HTTP API unprotected or unusable."""
    auth, http = settings.auth, settings.http
    if http.tls.client_ca_file and not http.tls.cert_file:
        yield "http.tls.client_ca_file", "http.tls.client_ca_file requires TLS; set http.tls.cert_file"
    if bool(http.tls.cert_file) != bool(http.tls.key_file):
        given, empty = ("cert_file", "key_file") if http.tls.cert_file else ("key_file", "cert_file")
        yield f"http.tls.{given}", f"http.tls.{given} requires http.tls.{empty}; set both"
    elif http.tls.cert_file:
        try:
            client_port_context(http.tls)
        except ValueError as error:
            yield "http.tls.cert_file", str(error)
    if not is_loopback(http.host):
        reachable = f"http.host {http.host} is reachable from other machines"
        if auth.mode == "none":
            yield "http.host", f"{reachable} and auth.mode is none; set auth.mode to token, or listen on 127.0.0.1"
        elif not http.tls.cert_file and not http.behind_proxy:
            yield (
                "http.host",
                f"{reachable} and tokens would be sent unencrypted; set http.tls, or set http.behind_proxy if a proxy terminates TLS",
            )
    if auth.mode == "token":
        if not auth.admin_token_file:
            yield (
                "auth.mode",
                "auth.mode token requires auth.admin_token_file; create the file with `wheelsched tokens new > admin-token`",
            )
            return
        try:
            read_admin_tokens(auth)
        except ValueError as error:
            yield "auth.admin_token_file", str(error)


def read_admin_tokens(auth: AuthSettings) -> tuple[str, ...]:
    """Return the tokens in `auth.admin_token_file`. Raise a `ValueError` that names the setting if the file is unusable."""
    file = auth.admin_token_file
    try:
        return tokens_of(read_bytes(file, bytes_max=SMALL_FILE_BYTES_MAX))
    except OSError as error:
        raise ValueError(f"auth.admin_token_file {file} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ValueError(f"auth.admin_token_file {file}: {error}; generate a token with `wheelsched tokens new`") from None


def _peer_security_errors(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield an error if the peer port is reachable from other machines but does not require authentication.

    Whoever can connect to that port can do anything, and read every row.
    """
    cluster, listener = settings.cluster, peer_listener(settings)
    if not listener or cluster.secret_file or cluster.tls.cert_file or is_loopback(split_address(listener)[0]):
        return
    ids = [node.id for node in cluster.nodes]
    place = "node.peer_listen" if settings.node.peer_listen else f"cluster.nodes[{ids.index(settings.node.id)}]"
    name = place if settings.node.peer_listen else f"{place}.peer"
    yield (
        place,
        (f"{name} {listener} is reachable from other machines, but peers are not authenticated; set cluster.secret_file or cluster.tls"),
    )


def _cluster_contradictions(settings: Settings) -> Iterator[tuple[str, str]]:
    cluster = settings.cluster
    tls = {name: getattr(cluster.tls, name) for name in ("cert_file", "key_file", "ca_file")}
    if any(tls.values()) and not all(tls.values()):
        empty = [f"cluster.tls.{name}" for name, value in tls.items() if not value]
        yield empty[0], f"{' and '.join(empty)} {'is' if len(empty) == 1 else 'are'} empty; mutual TLS needs all three files"
    if 0 < cluster.standby_lag_max_s < 5:
        yield (
            "cluster.standby_lag_max_s",
            f"cluster.standby_lag_max_s {cluster.standby_lag_max_s} is shorter than an ordinary delay; use 5 to 3,600, or 0 for no limit",
        )
    if not cluster.nodes:
        return
    ids = [node.id for node in cluster.nodes]
    seen: dict[str, str] = {}
    for number, node in enumerate(cluster.nodes):
        place = f"cluster.nodes[{number}]"
        if node.id in ids[:number]:
            yield place, f"{place}.id {node.id} is already used by cluster.nodes[{ids.index(node.id)}]; every node needs a unique id"
        for kind, address in (("http", node.http), ("peer", node.peer)):
            port = split_address(address)[1]
            if not 1 <= port <= 65_535:
                yield place, f"{place}.{kind} {address} has an invalid port; allowed: 1 to 65,535"
            elif address in seen:
                yield place, f"{place}.{kind} {address} is already used by {seen[address]}; every address must be unique"
            else:
                seen[address] = f"{place}.{kind}"
    try:
        raft_ids(dict.fromkeys(ids))
    except ValueError as error:
        yield "cluster.nodes", f"cluster.nodes: {error}"
    if settings.node.id not in ids:
        yield (
            "node.id",
            f"node.id {settings.node.id} is not in cluster.nodes ({', '.join(ids)}); select one of them with --node or node.id",
        )
    if cluster.replication_factor > len(ids):
        fitting = len(ids) - 1 + len(ids) % 2
        yield (
            "cluster.replication_factor",
            f"cluster.replication_factor {cluster.replication_factor} is more than the number of cluster.nodes ({len(ids)}); set it to "
            f"{fitting} or add nodes",
        )
    elif cluster.replication_factor % 2 == 0:
        below = cluster.replication_factor - 1
        yield (
            "cluster.replication_factor",
            f"cluster.replication_factor {below + 1} survives no more failures than {below}; use {below} or {below + 2}",
        )


def is_loopback(host: str) -> bool:
    """Return True if `host` is a loopback address, which other machines cannot reach."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
