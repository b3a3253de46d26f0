"""Stores whose disk behaviour a test can control."""

from __future__ import annotations

import asyncio

from wheelsched.store.memory import MemoryStore


class GatedStore(MemoryStore):
    """A store whose syncs block while `gate` is cleared."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = asyncio.Event()
        self.gate.set()

    async def sync(self) -> None:
        await self.gate.wait()
        await super().sync()
