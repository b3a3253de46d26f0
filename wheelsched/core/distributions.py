"""Detects that the full package and the light SDK are both installed. They contain the same files, which pip does not check."""

from __future__ import annotations

from pathlib import Path
from typing import Final

REMEDY: Final = "run `pip uninstall wheelsched wheelsched-sdk`, and then install only one of them"
PROBLEM: Final = "wheelsched and wheelsched-sdk are both installed, so upgrading or removing either one breaks the other"
_SITE: Final = Path(__file__).parents[2]


def are_both_installed() -> bool:
    """Return True if both distributions have recorded files in the folder that this package was imported from."""
    return all(any(_SITE.glob(f"{name}-*.dist-info")) for name in ("wheelsched", "wheelsched_sdk"))
