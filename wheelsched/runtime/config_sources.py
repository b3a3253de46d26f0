"""Reads settings from a YAML file, the environment and the command line.

Each source yields (location, dotted name, value) for the settings that it sets, and records an error for an unknown name.

The YAML file is parsed into a tree of strings, and each string is converted according to its setting's type, exactly like an environment
variable. So `id: no` is a name and not a boolean, `start: 2026-11-01T00:00:00Z` stays as written, and every error has a line number. Tags,
anchors and merge keys are rejected, so that a file means just what it shows.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import yaml

from wheelsched.core.settings import SettingProblem
from wheelsched.core.text_files import SMALL_FILE_BYTES_MAX, TextFileReadError, check_encoding, read_text
from wheelsched.core.yaml_documents import compose, is_null, line_of
from wheelsched.runtime.config_keys import (
    ENVIRONMENT_PREFIX,
    KEYS,
    SECTIONS,
    RawSettingListItem,
    Rows,
    SettingDefinition,
    Value,
    describe_pattern,
)

# Matches the VARIABLE=value pairs that Kubernetes adds to every pod for each service in its namespace. For a service named
# `wheelsched-http` they look like misspelt settings, and would stop every later node from starting.
_SERVICE_LINK: Final = re.compile(
    r"(?!\w*__)\w+(?:_SERVICE_(?:HOST|PORT(?:_\w+)?)=|_PORT=(?:tcp|udp|sctp)://|_PORT_\d+_(?:TCP|UDP|SCTP)(?:_(?:PROTO|PORT|ADDR))?=)"
)


_Item = tuple[str, str, Value]


def from_file(path: Path | None, faults: list[SettingProblem]) -> Iterator[_Item]:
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
        errors.append((node, f"{name} {text!r} is not {describe_pattern(pattern)}"))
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


def from_environment(environment: Mapping[str, str], faults: list[SettingProblem]) -> Iterator[_Item]:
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


def from_overrides(overrides: Mapping[str, Value]) -> Iterator[_Item]:
    for name, value in overrides.items():
        yield "command line", name, value


def _nearest(name: str, names: tuple[str, ...]) -> str:
    close = difflib.get_close_matches(name, names, n=1, cutoff=0.6)
    return f"did you mean {close[0]}?" if close else "see conf/reference.yaml (`wheelsched config reference`)"
