"""A single in-memory node on a virtual clock, for tests below the HTTP API that use commands, rows, binary ids and milliseconds.

The methods for that are in `wheelsched/testing/earlier.py`, because the first release made them public.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from wheelsched.core.settings import Settings
from wheelsched.testing.earlier import START_MS
from wheelsched.testing.node import TestNode as DirectNode
from wheelsched.testing.node import open_test_node, settings_of

__all__ = ["START_MS", "DirectNode", "make_settings", "open_test_node"]


def make_settings(given: Mapping[str, Mapping[str, Any]] | None = None, *, ready_queue_max: int | None = None) -> Settings:
    """Return a test node's settings. `ready_queue_max` may be below the configuration's minimum, so that a few jobs overflow it."""
    settings = settings_of(given)
    if ready_queue_max is not None:
        scheduler = replace(settings.scheduler, ready_queue_max=ready_queue_max)
        settings = replace(settings, scheduler=scheduler)
    return settings
