"""Compiled modules (`native/*.pyx`), and the one place that says whether there are any.

What they do, Python does as well: a module is an addition, never a condition. Wheels and ready queues have plain twins
(`wheelsched.scheduler.structures`); what is done with many jobs at once is done one by one without it.
"""

from __future__ import annotations

import os
from importlib import import_module
from types import ModuleType
from typing import Final


def compiled(name: str) -> ModuleType | None:
    """The compiled module of this name; None where it could not be built, and with `WHEELSCHED_PURE=1` in the environment."""
    if os.environ.get("WHEELSCHED_PURE") == "1":
        return None
    try:
        return import_module(f"wheelsched._native.{name}")
    except ImportError:
        return None


# Whether the timing wheel and the ready queues are the compiled ones.
NATIVE: Final = compiled("wheel") is not None and compiled("ready") is not None
