"""Enqueue and worker loops that run against any of the servers in `baselines/alternatives.py`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from benchmarks.baselines.alternatives import Caller
from benchmarks.harness.client import now_ms
from benchmarks.harness.common import BenchmarkFailed


async def create_jobs(callers: Sequence[Caller], queue: str, size: int, instants_ms: Iterable[int], *, has_keys: bool = False) -> None:
    """Send one request with `size` jobs for each due time in `instants_ms`. Each caller has one request in flight."""
    left = iter(instants_ms)

    async def create(caller: Caller) -> None:
        for at_ms in left:
            await caller.create(queue, size, at_ms, has_keys)

    await asyncio.gather(*map(create, callers))


async def work_jobs(callers: Sequence[Caller], queue: str, size: int, count: int) -> list[tuple[float, float]]:
    """Claim and complete `count` jobs, `size` at a time. For each claim, return when it arrived and when its first job was due."""
    starts = []

    async def work(caller: Caller) -> None:
        nonlocal count
        taken = 0
        while count > 0 or taken:
            taken, due_ms = await caller.work(queue, size)
            if taken:
                count -= taken
                starts.append((now_ms(), due_ms))

    await asyncio.gather(*map(work, callers))
    if count:
        raise BenchmarkFailed(f"{-count} jobs were handed out twice")
    return starts
