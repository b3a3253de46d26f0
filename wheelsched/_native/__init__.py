"""Loads the compiled modules, which are built from `native/*.pyx`. This is the only place that decides whether they are used.

They are optional, because Python code does everything that they do. The timing wheel and the ready queues have Python versions in
`wheelsched.scheduler.structures`, and batch operations fall back to handling jobs one by one.
"""

from __future__ import annotations

import os
from importlib import import_module
from types import ModuleType
from typing import Final

MODULES: Final = ("wheel", "ready", "batches", "rows", "heads")


def compiled(name: str) -> ModuleType | None:
    """Return the compiled module with this name, or None if it was not built or `WHEELSCHED_PURE=1` is set."""
    if os.environ.get("WHEELSCHED_PURE") == "1":
        return None
    try:
        return import_module(f"wheelsched._native.{name}")
    except ImportError:
        return None


def missing_modules() -> list[str]:
    """Return the names of the compiled modules that are not in use."""
    return [name for name in MODULES if compiled(name) is None]


# Whether the timing wheel and the ready queues are the compiled ones.
NATIVE: Final = compiled("wheel") is not None and compiled("ready") is not None
