"""Loads the settings from a YAML file, the environment and the command line. Each of these overrides the one before it.

All errors are reported together, each with its line and a remedy.

`config_sources.py` reads the sources, `config_values.py` converts each value, and `config_checks.py` checks the settings together.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from wheelsched.core.settings import SettingProblem, Settings, SettingsError, own_address, split_address
from wheelsched.runtime.config_checks import find_contradictions, is_loopback
from wheelsched.runtime.config_keys import KEYS, RawSettingListItem, Value
from wheelsched.runtime.config_reference import reference_yaml
from wheelsched.runtime.config_sources import from_environment, from_file, from_overrides
from wheelsched.runtime.config_values import InvalidSettingValue, read_value

__all__ = ["KEYS", "RawSettingListItem", "Value", "check_settings", "data_dir", "is_loopback", "load_settings", "reference_yaml"]

Check = Callable[[Settings], Iterator[tuple[str, str]]]  # yields (key, message)


def load_settings(
    path: Path | None = None,
    *,
    environment: Mapping[str, str] | None = None,
    overrides: Mapping[str, Value] | None = None,
    defaults: Callable[[Settings], Mapping[str, Value]] | None = None,
) -> Settings:
    """Load and validate the settings. Raise `SettingsError` with all the errors found.

    `path` is a YAML file, or None to start from the defaults.
    `environment` overrides the file, and defaults to `os.environ`.
    `overrides` has values from the command line, by dotted name, and overrides both.
    `defaults` derives values from the other settings, by dotted name. Each is used only if none of those sources has that setting.
    """
    given = _MergedSettingSources(path, os.environ if environment is None else environment, overrides or {})
    settings = given.settings()
    given.raise_if_any(given.faults + given.contradictions(settings))
    return settings if defaults is None else given.settings(defaults=defaults(settings))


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
        for source in (from_file(path, self.faults), from_environment(environment, self.faults), from_overrides(overrides)):
            for where, name, text in source:
                value = read_value(KEYS[name], text)
                if isinstance(value, InvalidSettingValue):
                    self.faults.append(SettingProblem(where, value.text))
                    continue
                self._values[name], self._origins[name] = value, where
                if isinstance(value, tuple):
                    self._origins |= {f"{name}[{number}]": row.where for number, row in enumerate(value)}

    def settings(self, node_id: str = "", *, defaults: Mapping[str, Value] | None = None) -> Settings:
        """Build the settings. A non-empty `node_id` replaces the configured `node.id`."""
        values = dict(defaults or {}) | self._values | ({"node.id": node_id} if node_id else {})
        return _with_own_address(_build(values), values)

    @property
    def names_node(self) -> bool:
        return "node.id" in self._values

    def contradictions(self, settings: Settings, more: Check | None = None) -> list[SettingProblem]:
        found = [*find_contradictions(settings), *(more(settings) if more else ())]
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
