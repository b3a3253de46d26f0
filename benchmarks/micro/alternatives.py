"""A node beside a hand-made PostgreSQL table and Redis sorted set: `python -m benchmarks.micro.alternatives [small|large]`.

The same loads from the same Python process, one server after the other; medians of the rounds. A server that is not
installed is left out, and its rows say so. Rows called `keyed` have an idempotency key on every job, at all three.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final

from benchmarks.baselines import alternatives
from benchmarks.baselines.alternatives import Caller, Server
from benchmarks.harness.client import now_ms, run_loop
from benchmarks.harness.common import BenchmarkFailed, Row, main_of, percentile, process_cpu_s, row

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
        await _create(callers, "warm", 1, [int(now_ms())] * CALLERS)
        await _work(callers, "warm", 1, CALLERS)
        return await load(server, callers, n)


async def _creates(_server: Server, callers: list[Caller], n: int) -> Figures:
    figures: Figures = {}
    for keyed, (size, count, lines) in product(("", "_keyed"), ((1, n // 10, CALLERS), (100, n, 8), (1_000, n, 4))):
        began = time.perf_counter()
        await _create(callers[:lines], "later", size, [int(now_ms()) + DAY_MS] * (count // size), has_keys=bool(keyed))
        figures[f"create_by_{size}{keyed}", "jobs/s"] = count / (time.perf_counter() - began)
    return figures


async def _lives(server: Server, callers: list[Caller], n: int) -> Figures:
    figures = await _steady(server, callers, n // 50)
    await _create(callers[:8], "burst", 100, [int(now_ms()) + 200 + n // 50] * (n // 1_000))
    figures["burst_last_start", "ms"] = max(at_ms - due_ms for at_ms, due_ms in await _work(callers[:8], "burst", 100, n // 10))
    for keyed, (size, count, lines) in product(("", "_keyed"), ((1, n // 10, CALLERS // 2), (100, n, 4))):
        began_ms = int(now_ms())
        creating = _create(callers[:lines], f"life{size}{keyed}", size, [began_ms] * (count // size), has_keys=bool(keyed))
        _, starts = await asyncio.gather(creating, _work(callers[-lines:], f"life{size}{keyed}", size, count))
        figures[f"whole_life_by_{size}{keyed}", "jobs/s"] = count / (starts[-1][0] - began_ms) * 1_000
    return figures


async def _steady(server: Server, callers: list[Caller], count: int) -> Figures:
    """Jobs at random instants, and four workers that wait for them."""
    rng, first_ms, span_ms = random.Random(1), int(now_ms()) + 200 + count, count * 1_000 // STEADY_PER_S
    await _create(callers, "steady", 1, [first_ms + rng.randrange(span_ms) for _ in range(count)])
    await asyncio.sleep((first_ms - 50 - now_ms()) / 1_000)
    cpu_s = _cpu_s(server.pid)
    late_ms = [at_ms - due_ms for at_ms, due_ms in await _work(callers[:4], "steady", 1, count)]
    return {
        ("steady_late_p50", "ms"): percentile(late_ms, 0.5),
        ("steady_late_p99", "ms"): percentile(late_ms, 0.99),
        ("steady_cpu", "cores"): (_cpu_s(server.pid) - cpu_s) * 1_000 / span_ms,
    }


async def _create(callers: Sequence[Caller], queue: str, size: int, instants_ms: Iterable[int], *, has_keys: bool = False) -> None:
    left = iter(instants_ms)

    async def create(caller: Caller) -> None:
        for at_ms in left:
            await caller.create(queue, size, at_ms, has_keys)

    await asyncio.gather(*map(create, callers))


async def _work(callers: Sequence[Caller], queue: str, size: int, count: int) -> list[tuple[float, float]]:
    """Take and end so many jobs; of each answer (when it came, when its first job was due)."""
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


def _cpu_s(pid: int) -> float:
    """Of a process and its children."""
    total = process_cpu_s(pid)
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # it has ended
            if int(stat.read_text().rpartition(")")[2].split()[1]) == pid:
                total += process_cpu_s(int(stat.parent.name))
    return total


if __name__ == "__main__":
    main_of("alternatives", run)
