"""Writes the reference of a node's settings, from their declarations in `wheelsched/core/settings.py`."""

from __future__ import annotations

from collections import defaultdict

from codegen.regions import GeneratedFiles, markdown_file, markdown_table
from wheelsched.runtime.config_keys import KEYS, SettingDefinition


def files() -> GeneratedFiles:
    sections = defaultdict(list)
    for key in KEYS.values():
        sections[key.name.partition(".")[0]].append([f"`{key.name}`", _default(key), key.bounds, key.description.replace("|", "\\|")])
    tables = (f"## {name}\n\n{markdown_table(['setting', 'default', 'values', 'meaning'], rows)}" for name, rows in sections.items())
    yield markdown_file("docs/reference/settings.md", {"settings": "\n\n".join(tables)})


def _default(key: SettingDefinition) -> str:
    if key.default in ("", ()):
        return "empty"
    return f"`{str(key.default).lower() if isinstance(key.default, bool) else key.default}`"
