"""The server's CPU time per job, beside a minimal PostgreSQL queue and optionally an earlier commit.

`python -m benchmarks.scenarios.cpu_per_job [--against COMMIT] [--nodes 1 3] [--only LOAD] [--rounds 5] [--own-keys] [--check]`.

All servers run at the same time, and each load goes to them in turn in short blocks, so a change in the machine's speed affects them
alike. Nodes have 32 groups. Every job has a 500-byte payload and an idempotency key, which is made as the SDK makes it. CPU time covers
all threads of all server processes. Each figure is the median of the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from functools import partial
from statistics import median
from typing import Final

from benchmarks.baselines import alternatives
from benchmarks.baselines.alternatives import Caller, Server
from benchmarks.harness.client import now_ms, run_loop
from benchmarks.harness.common import Figure, percentile, report
from benchmarks.harness.loads import create_jobs, work_jobs
from benchmarks.harness.served import built_tree

CALLERS: Final = 32
TRICKLE_PER_S: Final = 200
# Against an earlier commit, the goal is "no worse". The margin allows for noise.
NO_WORSE: Final = 1.1
_DAY_MS: Final = 86_400_000
_QUEUES: Final = (f"q{number}" for number in itertools.count())


@dataclass(frozen=True, slots=True)
class Load:
    """A workload and its goal. `run` returns the lateness of the claims, in milliseconds, if the load measures that.

    `table_ratio_max` bounds one node's CPU time relative to that of PostgreSQL.
    """

    run: Callable[[Sequence[Caller], int], Awaitable[list[float]]]
    jobs: int
    table_ratio_max: float


@dataclass(slots=True)
class Samples:
    """What one server's rounds of one load measured."""

    cpu_us: list[float] = field(default_factory=list)
    late_ms: list[float] = field(default_factory=list)


async def _creates(size: int, caller_count: int, callers: Sequence[Caller], jobs: int) -> list[float]:
    await create_jobs(callers[:caller_count], "later", size, [int(now_ms()) + _DAY_MS] * (jobs // size), has_keys=True)
    return []


async def _lives(size: int, caller_count: int, callers: Sequence[Caller], jobs: int) -> list[float]:
    queue = next(_QUEUES)
    creating = create_jobs(callers[:caller_count], queue, size, [int(now_ms())] * (jobs // size), has_keys=True)
    await asyncio.gather(creating, work_jobs(callers[-caller_count:], queue, size, jobs))
    return []


async def _trickle(callers: Sequence[Caller], jobs: int) -> list[float]:
    """Eight producers enqueue single jobs at random moments, due at once, while six workers wait."""
    queue, start_ms, rng = next(_QUEUES), now_ms(), random.Random(1)
    moments_ms = sorted(start_ms + rng.random() * jobs * 1_000 / TRICKLE_PER_S for _ in range(jobs))

    async def produce(index: int) -> None:
        for at_ms in moments_ms[index::8]:
            await asyncio.sleep(max(at_ms - now_ms(), 0) / 1_000)
            await callers[index].create(queue, 1, int(now_ms()), True)

    starts, *_ = await asyncio.gather(work_jobs(callers[-6:], queue, 1, jobs), *map(produce, range(8)))
    return [at_ms - due_ms for at_ms, due_ms in starts]


LOADS: Final = {
    "single-create": Load(partial(_creates, 1, 32), 2_000, 1.1),
    "single-life": Load(partial(_lives, 1, 16), 1_000, 1.0),
    "batch-create": Load(partial(_creates, 100, 8), 20_000, 1.8),
    "batch-life": Load(partial(_lives, 100, 4), 12_000, 1.2),
    "trickle": Load(_trickle, 400, 1.6),
}


async def measure(servers: Mapping[str, Server], load: Load, rounds: int, scale: float) -> dict[str, Samples]:
    """Run `load` on each server `rounds` times, in a different order each round."""
    jobs = max(int(load.jobs * scale) // 100, 1) * 100
    found = {name: Samples() for name in servers}
    async with asyncio.timeout(900), AsyncExitStack() as stack:
        callers = {name: [await stack.enter_async_context(server.connect()) for _ in range(CALLERS)] for name, server in servers.items()}
        for each in callers.values():
            await _lives(1, CALLERS // 2, each, 3 * CALLERS)  # warm up
        for _ in range(rounds):
            for name in random.sample(list(servers), len(servers)):
                before_s = servers[name].cpu_s()
                found[name].late_ms += await load.run(callers[name], jobs)
                found[name].cpu_us.append((servers[name].cpu_s() - before_s) * 1e6 / jobs)
    return found


def compare(size: int, given: argparse.Namespace) -> list[Figure]:
    """Measure every chosen load on clusters of `size` nodes."""
    title = "one node" if size == 1 else f"{size} nodes"
    earlier_tree = built_tree(given.against) if given.against else None
    with ExitStack() as stack:
        servers = {"now": stack.enter_context(alternatives.node(size, own_keys=given.own_keys))}
        if earlier_tree:
            servers["earlier"] = stack.enter_context(alternatives.node(size, earlier_tree, own_keys=given.own_keys))
        rss_mib = {name: server.rss_bytes() / 2**20 for name, server in servers.items()}
        figures = _figures(f"{title}: idle memory", rss_mib, "MiB")
        if size == 1 and not given.own_keys and (table := stack.enter_context(alternatives.table())):
            servers["table"] = table
        for name in given.only or LOADS:
            load = LOADS[name]
            found = run_loop(measure(servers, load, given.rounds, given.scale))
            cpu_us = {server: median(samples.cpu_us) for server, samples in found.items()}
            figures += _figures(f"{title}: {name}", cpu_us, "us", load.table_ratio_max)
            if found["now"].late_ms:
                p99_ms = {server: percentile(samples.late_ms, 0.99) for server, samples in found.items()}
                figures += _figures(f"{title}: {name}, p99 lateness", p99_ms, "ms")
    return figures


def _figures(name: str, values: Mapping[str, float], unit: str, table_ratio_max: float | None = None) -> list[Figure]:
    """Return the working tree's figure, and its ratio to that of each other server."""
    figures = [Figure(name, values["now"], unit)]
    for server, label, bound in (("earlier", "the earlier commit", NO_WORSE), ("table", "the table", table_ratio_max)):
        if server in values:
            note = f"it has {values[server]:,.1f} {unit}"
            figures.append(Figure(f"{name}, against {label}", values["now"] / values[server], "times", bound, note))
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--against", metavar="COMMIT", help="also run the nodes of this commit, which takes minutes to compile")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3], help="cluster sizes")
    parser.add_argument("--only", action="append", choices=LOADS, help="run only this load; may be repeated")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1.0, help="multiply the number of jobs in a round")
    parser.add_argument("--own-keys", action="store_true", help="send keys that the caller chose, which the server hashes")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    given = parser.parse_args()
    figures = [figure for size in given.nodes for figure in compare(size, given)]
    return report("server CPU per job", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
