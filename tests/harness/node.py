"""The test node as our own tests use it: below HTTP, with commands, rows, ids as bytes and times in milliseconds.

Those methods are in `wheelsched/testing/earlier.py`, because the first release offered them to users.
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
    """Settings of a test node. `ready_queue_max` may lie below what a YAML file may say, so that a test can spill a few jobs."""
    settings = settings_of(given)
    if ready_queue_max is not None:
        scheduler = replace(settings.scheduler, ready_queue_max=ready_queue_max)
        settings = replace(settings, scheduler=scheduler)
    return settings
