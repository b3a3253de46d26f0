"""Hold a million sleeping jobs, and time signals beside them: `python -m benchmarks.scenarios.sleepers [--keep DIR] [--check]`.

The jobs wait for a year, which is beyond the horizon. `harness/sleeper_filler.py` adds them, and then the node starts and must find them
all. It has the caches of a small memory limit, so that they hide little. With `--keep`, a later run reuses them.

Beside 100 sleepers and beside all, this measures the node's memory, the lateness of another tenant's precise jobs, and the time from
sending a signal until its handler continues. The command's time includes its start.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.client import run_loop
from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, Node, percentile, report, temporary_directory
from benchmarks.harness.sleeper_filler import WAIT_NAME
from benchmarks.scenarios.batches import drive
from benchmarks.scenarios.memory import SMALL_MIB, limited_node, start
from tests.harness import typescript
from tests.harness.memory_limits import limit_memory
from wheelsched.client import AsyncClient, Client, NewJob
from wheelsched.core.limits import CLAIM_JOBS_MAX
from wheelsched.runtime.memory_limit import HIGH_SHARE, MIB
from wheelsched.runtime.memory_use import process_bytes

WAYS: Final = ("python", "typescript", "command")
QUEUE, OTHER_TENANT = "sleepers", "punctual"
FEW: Final = 100
# The aims. A timer in memory would take 450 bytes.
SIGNAL_MS_MAX, PRECISE_MS_MAX, BYTES_PER_SLEEPER_MAX = 10, 100, 100
_PRECISE_PER_S: Final = 50
_COMMAND_SIGNALS_MAX: Final = 5


def add_sleepers(node: Node, count: int, seconds_max: float) -> Any:
    """Stop the node, add sleepers until it has `count`, and return what the filler prints."""
    node.terminate()
    limit = [f"{name}={value}" for name, value in limit_memory(node.data_dir.with_name("system"), SMALL_MIB).items()]
    return drive(["env", *limit, sys.executable, "-m", "benchmarks.harness.sleeper_filler"], node.data_dir, QUEUE, count, seconds_max)


async def precise_lateness_ms(node: Node, seconds: int) -> list[float]:
    """Return how late a worker gets each of the other tenant's precise jobs."""
    count, lateness_ms = seconds * _PRECISE_PER_S, list[float]()
    async with asyncio.timeout(seconds + 120), AsyncClient(node.url, tenant=OTHER_TENANT) as client:
        await client.jobs.create_many([NewJob("precise", delay_s=0.5 + number / _PRECISE_PER_S) for number in range(count)])
        while len(lateness_ms) < count:
            jobs = await client.claim("precise", jobs_max=CLAIM_JOBS_MAX, wait_s=5)
            lateness_ms += [1000 * (time.time() - job.fire_at.timestamp()) for job in jobs if job.fire_at]
            await asyncio.gather(*(client.complete(job.lease_token) for job in jobs))
    return lateness_ms


def check_sleepers(node: Node, count: int) -> None:
    with Client(node.url) as client:
        sleeping_count = sum(client.queues.get(QUEUE).depth["RETRYING"].values())
        (first,) = client.jobs.list(queue=QUEUE, limit=1).items
        if (sleeping_count, client.jobs.get(first.job_id).waiting_for) != (count, WAIT_NAME):
            raise BenchmarkFailed(f"{count:,} jobs should sleep, but {sleeping_count:,} are RETRYING, and one is {first}")


def measure_delays(node: Node, name: str, programs: Mapping[str, Sequence[str]], given: argparse.Namespace) -> Iterator[Figure]:
    yield Figure(f"{name}: precise p99", percentile(run_loop(precise_lateness_ms(node, given.seconds)), 0.99), "ms", PRECISE_MS_MAX)
    for way, program in programs.items():
        is_command = way == "command"
        times_ms = drive(program, node.url, min(given.signals, _COMMAND_SIGNALS_MAX) if is_command else given.signals)
        note = f"of {len(times_ms)}; the slowest took {max(times_ms):.1f}"
        yield Figure(f"{name}: signal via {way}, median", percentile(times_ms, 0.5), "ms", None if is_command else SIGNAL_MS_MAX, note)


def measure_start(node: Node, name: str, seconds: int) -> Iterator[Figure]:
    began_s = time.monotonic()
    start(node, SMALL_MIB)
    lateness_ms = run_loop(precise_lateness_ms(node, seconds))
    note = "the loading ended sooner" if node.status()["loaded"] else "all during the loading"
    yield Figure(f"{name}: precise p99 after a start", percentile(lateness_ms, 0.99), "ms", PRECISE_MS_MAX, note)
    while not node.status()["loaded"]:
        time.sleep(0.2)
    yield Figure(f"{name}: loaded within", time.monotonic() - began_s, "s")


def measure(programs: Mapping[str, Sequence[str]], given: argparse.Namespace) -> Iterator[Figure]:
    sizes = []
    for wanted, directory in ((FEW, None), (given.jobs, given.keep)):
        with limited_node(SMALL_MIB, directory) as node:
            with Client(node.url) as client:
                client.tenants.put(OTHER_TENANT)
            filled = add_sleepers(node, wanted, given.fill_s)
            count = filled["found"] + filled["added"]
            name = f"{count:,} sleepers"
            if filled["added"]:
                yield Figure(f"{name}: CPU to add one", 1e6 * filled["cpu_s"] / filled["added"], "µs")
                yield Figure(f"{name}: memory of the node that added them", filled["memory_bytes"] / MIB, "MiB", HIGH_SHARE * SMALL_MIB)
            yield from measure_start(node, name, given.seconds)
            check_sleepers(node, count)
            sizes.append(process_bytes(node.pid))
            yield Figure(f"{name}: memory", sizes[-1] / MIB, "MiB", HIGH_SHARE * SMALL_MIB)
            yield Figure(f"{name}: timers in memory", node.status()["timers"]["count"], "")
            yield from measure_delays(node, name, programs, given)
            node.terminate()
    yield Figure("memory per sleeper", (sizes[1] - sizes[0]) / (count - FEW), "bytes", BYTES_PER_SLEEPER_MAX, "with the caches' growth")


def program_for(way: str, project: Path) -> list[str]:
    """Return the command that times signals in one way. The TypeScript SDK is installed in the empty folder `project`."""
    if way != "typescript":
        return [sys.executable, "-m", "benchmarks.harness.signal_timer", way]
    typescript.install_packed(project)
    return ["env", f"NODE_PATH={project / 'node_modules'}", "node", os.fspath(ROOT / "benchmarks/harness/signal_timer.cjs")]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=1_000_000, help="how many jobs sleep (1,000,000)")
    parser.add_argument("--fill-s", type=float, default=1_200, help="stop adding sleepers after this long, and go on with fewer (1,200)")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the sleepers in this directory, and add only those that it lacks")
    parser.add_argument("--signals", type=int, default=50, help="how many signals to time through each SDK (50)")
    parser.add_argument("--seconds", type=int, default=4, help="how long each run of precise jobs lasts (4)")
    parser.add_argument("--via", nargs="+", choices=WAYS, default=WAYS, help="what sends the signals (all)")
    parser.add_argument("--check", action="store_true", help="exit with 1 if an aim is missed")
    given = parser.parse_args()
    if given.jobs < 10 * FEW or min(given.signals, given.seconds) < 1:
        parser.error(f"--jobs must be at least {10 * FEW:,}, and --signals and --seconds at least 1")
    if "typescript" in given.via and not (typescript.has_node() and (typescript.SDK / "node_modules").is_dir()):
        parser.error("the TypeScript SDK needs Node.js and `npm ci` in sdk/typescript; to omit it, pass --via python command")
    figures = []
    with temporary_directory() as project:
        for figure in measure({way: program_for(way, project) for way in given.via}, given):
            print(f"{figure.name}: {figure.value:,.1f} {figure.unit}", file=sys.stderr, flush=True)  # in case the run is cut short
            figures.append(figure)
    return report("sleeping jobs and their signals", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
