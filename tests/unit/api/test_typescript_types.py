"""The TypeScript SDK's generated files and package metadata. These checks need no Node.js."""

from __future__ import annotations

import json
import runpy
from pathlib import Path

import pytest

from wheelsched import __version__

FOLDER = Path(__file__).resolve().parents[3] / "sdk/typescript"


@pytest.mark.slow
def test_the_generated_types_are_up_to_date() -> None:
    wanted = runpy.run_path(str(FOLDER / "generate_types.py"))["files"]()
    found = {path.name: path.read_text(encoding="utf-8") for path in (FOLDER / "src/generated").iterdir()}
    stale = sorted(name for name in {*wanted, *found} if wanted.get(name) != found.get(name))
    assert not stale, "run: python sdk/typescript/generate_types.py"


def test_the_package_has_the_servers_version_and_no_runtime_dependencies() -> None:
    package = json.loads((FOLDER / "package.json").read_text(encoding="utf-8"))
    assert package["version"] == __version__
    assert [key for key in package if key.lower().endswith("dependencies")] == ["peerDependencies", "devDependencies"]
    assert list(package["peerDependencies"]) == ["@types/node"] and package["peerDependenciesMeta"]["@types/node"]["optional"]


def test_the_lock_file_names_no_registry() -> None:
    assert '"resolved"' not in (FOLDER / "package-lock.json").read_text(encoding="utf-8")
