"""A node beside a hand-made PostgreSQL table and Redis sorted set: `python -m benchmarks.micro.alternatives [small|large]`.

The same loads from the same Python process, one server after the other; medians of the rounds. A server that is not
installed is left out, and its rows say so. Rows called `keyed` have an idempotency key on every job, at all three. The node has
32 groups, and its keys are made as the SDK makes them.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from itertools import product
from statistics import median
from typing import Final

from benchmarks.baselines import alternatives
from benchmarks.baselines.alternatives import Caller, Server
from benchmarks.harness.client import now_ms, run_loop
from benchmarks.harness.common import Row, main_of, percentile, row
from benchmarks.harness.loads import create_jobs, work_jobs

SERVERS: Final = {"wheelsched": alternatives.node, "PostgreSQL table": alternatives.table, "Redis sorted set": alternatives.sorted_set}
SIZES: Final = {"small": (1_000, 1), "large": (100_000, 3), "scaling": (300_000, 1)}  # jobs in batches, rounds; a tenth one by one
CALLERS: Final = 32
DAY_MS: Final = 86_400_000
STEADY_PER_S: Final = 200

Figures = dict[tuple[str, str], float]  # by name and unit


def run(size: str = "small") -> list[Row]:
    n, rounds = SIZES[size]
    found: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for load in (_creates, _lives) * rounds:
        for name, start in SERVERS.items():
            with start() as server:
                for figure, value in (run_loop(_connected(load, server, n)) if server else {}).items():
                    found[figure][name].append(value)
    ours, *others = SERVERS
    return [
        row(name, n, median(values[ours]), unit, *((other, median(values[other])) if values[other] else (f"{other}: no server", None)))
        for (name, unit), values in found.items()
        for other in others
    ]


async def _connected(load: Callable[[Server, list[Caller], int], Awaitable[Figures]], server: Server, n: int) -> Figures:
    async with asyncio.timeout(600), AsyncExitStack() as stack:
        callers = [await stack.enter_async_context(server.connect()) for _ in range(CALLERS)]
        await create_jobs(callers, "warm", 1, [int(now_ms())] * CALLERS)
        await work_jobs(callers, "warm", 1, CALLERS)
        return await load(server, callers, n)


async def _creates(_server: Server, callers: list[Caller], n: int) -> Figures:
    figures: Figures = {}
    for keyed, (size, count, lines) in product(("", "_keyed"), ((1, n // 10, CALLERS), (100, n, 8), (1_000, n, 4))):
        began = time.perf_counter()
        await create_jobs(callers[:lines], "later", size, [int(now_ms()) + DAY_MS] * (count // size), has_keys=bool(keyed))
        figures[f"create_by_{size}{keyed}", "jobs/s"] = count / (time.perf_counter() - began)
    return figures


async def _lives(server: Server, callers: list[Caller], n: int) -> Figures:
    figures = await _steady(server, callers, n // 50)
    await create_jobs(callers[:8], "burst", 100, [int(now_ms()) + 200 + n // 50] * (n // 1_000))
    figures["burst_last_start", "ms"] = max(at_ms - due_ms for at_ms, due_ms in await work_jobs(callers[:8], "burst", 100, n // 10))
    for keyed, (size, count, lines) in product(("", "_keyed"), ((1, n // 10, CALLERS // 2), (100, n, 4))):
        began_ms = int(now_ms())
        creating = create_jobs(callers[:lines], f"life{size}{keyed}", size, [began_ms] * (count // size), has_keys=bool(keyed))
        _, starts = await asyncio.gather(creating, work_jobs(callers[-lines:], f"life{size}{keyed}", size, count))
        figures[f"whole_life_by_{size}{keyed}", "jobs/s"] = count / (starts[-1][0] - began_ms) * 1_000
    return figures


async def _steady(server: Server, callers: list[Caller], count: int) -> Figures:
    """Jobs at random instants, and four workers that wait for them."""
    rng, first_ms, span_ms = random.Random(1), int(now_ms()) + 200 + count, count * 1_000 // STEADY_PER_S
    await create_jobs(callers, "steady", 1, [first_ms + rng.randrange(span_ms) for _ in range(count)])
    await asyncio.sleep((first_ms - 50 - now_ms()) / 1_000)
    cpu_s = server.cpu_s()
    late_ms = [at_ms - due_ms for at_ms, due_ms in await work_jobs(callers[:4], "steady", 1, count)]
    return {
        ("steady_late_p50", "ms"): percentile(late_ms, 0.5),
        ("steady_late_p99", "ms"): percentile(late_ms, 0.99),
        ("steady_cpu", "cores"): (server.cpu_s() - cpu_s) * 1_000 / span_ms,
    }


if __name__ == "__main__":
    main_of("alternatives", run)
