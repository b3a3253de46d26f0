"""What the hook knows about the nodes' configuration, before or after the upgrade."""

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import yaml

from wheelsched.runtime.config import KEYS


class CannotTell(Exception):
    """A check needs something that the hook cannot see. The hook then warns and passes."""


@dataclass
class Configuration:
    """The nodes' settings. Index it by a dotted name to get a setting's value as text.

    `settings`: the text of the ConfigMap.
    `variables`: the names of the nodes' environment variables. The hook has those that it can share, with `prefix` before their names.
    `folders`: where the hook has mounted each of the nodes' Secrets, by its path on the nodes.
    """

    name: str
    replicas: int
    settings: str
    variables: list[str]
    prefix: str
    folders: dict[str, str]

    @cached_property
    def file_values(self) -> dict[str, Any]:
        return dict(_flatten(yaml.safe_load(self.settings)))

    @cached_property
    def environment(self) -> dict[str, str]:
        """The nodes' variables, including those of the image. One that refers to another variable is left out."""
        shared = {name.removeprefix(self.prefix): value for name, value in os.environ.items() if name.startswith(self.prefix)}
        return {name: value for name, value in (os.environ | shared).items() if name.startswith("WHEELSCHED_") and "$(" not in value}

    def __getitem__(self, setting: str) -> str:
        if setting not in KEYS:
            return ""  # this image is older than the setting
        for variable in (KEYS[setting].environment, KEYS[setting].environment.replace("__", "_")):
            if variable in self.environment:
                return self.environment[variable].strip()
            if not {variable, f"{variable}_FILE"}.isdisjoint([*self.variables, *self.environment]):
                raise CannotTell(f"only the nodes can see the value of {variable}")
        return str(self.file_values.get(setting, KEYS[setting].default))

    @property
    def pods(self) -> list[str]:
        return [f"{self.name}-{number}" for number in range(self.replicas)]

    @property
    def first_peer_address(self) -> str:
        return next((node["peer"] for node in yaml.safe_load(self["cluster.nodes"].strip("()")) or () if node["id"] == self.pods[0]), "")

    @property
    def data_location(self) -> str:
        return "memory" if self["store.kind"] == "memory" else os.path.normpath(Path("/var/lib/wheelsched", self["node.data_dir"]))

    def can_see(self, file: str) -> bool:
        return os.path.isdir(self.folders.get(os.path.dirname(file), ""))

    def file(self, setting: str) -> Path:
        """Return the hook's copy of the file that a setting names."""
        if not self.can_see(self[setting]):
            raise CannotTell(f"only the nodes can read {setting}")
        folder, name = os.path.split(self[setting])
        return Path(self.folders[folder], name)


def _flatten(section: Mapping[str, Any], path: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in section.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{path}{name}.")
        elif value is not None:
            yield f"{path}{name}", value
