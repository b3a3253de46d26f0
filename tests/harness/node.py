"""A single in-memory node on a virtual clock, for tests below the HTTP API that use commands, rows, binary ids and milliseconds."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

from msgspec.structs import replace

from tests.harness.direct_node import START_MS, DirectNode
from wheelsched.core.settings import Settings
from wheelsched.testing.node import settings_of

__all__ = ["START_MS", "DirectNode", "make_settings", "open_test_node"]


@asynccontextmanager
async def open_test_node(**options: Any) -> AsyncIterator[DirectNode]:
    """Start a `DirectNode` for the duration of an `async with` block."""
    node = DirectNode(**options)
    await node.open()
    try:
        yield node
    finally:
        await node.close()


def make_settings(given: Mapping[str, Mapping[str, Any]] | None = None, *, ready_queue_max: int | None = None) -> Settings:
    """Return a test node's settings. `ready_queue_max` may be below the configuration's minimum, so that a few jobs overflow it."""
    settings = settings_of(given)
    if ready_queue_max is not None:
        scheduler = replace(settings.scheduler, ready_queue_max=ready_queue_max)
        settings = replace(settings, scheduler=scheduler)
    return settings
