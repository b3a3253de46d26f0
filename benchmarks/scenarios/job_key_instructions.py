"""Machine instructions per job under each setting for job keys: `python -m benchmarks.scenarios.job_key_instructions [--check]`.

Each of 100,000 keys has two due jobs. A sample of further jobs is created, claimed and completed in batches of 100, and counted as in
`instructions.py`. This needs valgrind.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import msgspec

from benchmarks.harness.common import BenchmarkFailed, Figure, report, temporary_directory
from benchmarks.scenarios.instructions import UnsyncedStore, count_phases
from tests.harness.http import call, open_api
from wheelsched.core.settings import Settings
from wheelsched.model.states import LANES
from wheelsched.node import Node
from wheelsched.node.build import open_alone
from wheelsched.runtime.clock import VirtualClock
from wheelsched.runtime.logs import setup_logs

CASES: Final = ({"max_concurrency_per_key": 1}, {"ordered_keys": True}, {"fair_keys": True}, {"fair_keys": True, "ordered_keys": True})
BATCH, SAMPLE = 100, 2_000
RATIO_MAX: Final = 1.3


@asynccontextmanager
async def open_node(folder: str) -> AsyncIterator[Node]:
    setup_logs(level="error", format="text")
    scheduler = {"loop_lag_max_ms": 3_600_000, "audit_interval_s": 3_600}
    settings = msgspec.convert({"node": {"data_dir": folder}, "scheduler": scheduler}, Settings)
    node = await open_alone(settings, store=UnsyncedStore(Path(folder, "data"), settings.store), clock=VirtualClock(1_800_000_000_000))
    running = asyncio.create_task(node.run())
    open_api(node)
    for lane in LANES:  # the node serves while it loads its backlog, and that work must not be counted
        await node.dispatcher.loader.rebuild_lane(lane)
    await node.dispatcher.loader.load_ahead()
    yield node
    node.stop()
    await running


async def create(node: Node, keys: Iterable[int]) -> None:
    await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q", "job_key": f"customer-{key}"} for key in keys]})


async def prepare(folder: str, settings: dict[str, Any], key_count: int) -> None:
    async with open_node(folder) as node:
        await call(node, "PUT", "/v1/queues/q", settings)
        for start in 2 * list(range(0, key_count, 1_000)):
            await create(node, range(start, start + 1_000))


async def run_phases(folder: str, prepared: str) -> None:
    shutil.copytree(prepared, folder, dirs_exist_ok=True)
    async with open_node(folder) as node:
        for start in range(0, BATCH + SAMPLE, BATCH):
            if start == BATCH:  # the first batch only warms up
                await asyncio.to_thread(subprocess.run, ["vgdb", f"--pid={os.getpid()}", "instrumentation", "on"], capture_output=True)
                os.getppid()
            await create(node, range(start, start + BATCH))
            jobs = (await call(node, "POST", "/v1/queues/q:claim", {"max": BATCH}))["jobs"]
            if len(jobs) != BATCH:
                raise BenchmarkFailed(f"a claim for {BATCH} jobs got {len(jobs)}")
            await call(
                node,
                "POST",
                "/v1/attempts:complete",
                {"completions": [{"token": job["lease_token"], "outcome": "succeeded"} for job in jobs]},
            )
        os.getppid()
        print(SAMPLE, "a job", flush=True)
        os._exit(0)  # closing the store under valgrind takes long


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000, help="a multiple of 1,000 (100,000)")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    given = parser.parse_args()
    figures: list[Figure] = []
    with temporary_directory() as folder:
        for settings in CASES:
            asyncio.run(prepare(str(folder), settings, 0 if figures else given.keys))
            ((_, count),) = count_phases("job_key_instructions", repr(str(folder)))
            figures.append(Figure(json.dumps(settings), count / 1_000, "thousand", RATIO_MAX * figures[0].value if figures else None))
            print(f"{figures[-1].name}: {figures[-1].value:.0f} thousand", file=sys.stderr)
    return report(f"instructions per job with {given.keys:,} keys", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
