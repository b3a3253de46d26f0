"""Adds the SDK's source files to a build. They are two folders up in the repository, and beside this file in an sdist."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class SourcesHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        here = Path(self.root)
        root = here if (here / "wheelsched").is_dir() else here.parents[1]
        files = runpy.run_path(str(here / "sources.py"))["sdk_files"](root)
        build_data["force_include"].update({str(file): file.relative_to(root).as_posix() for file in files})
        if self.target_name == "wheel":
            build_data["extra_metadata"][str(root / "LICENSE")] = "LICENSE"
        else:
            build_data["force_include"][str(root / "LICENSE")] = "LICENSE"
