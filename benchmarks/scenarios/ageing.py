"""Whether a node slows down with age: `python -m benchmarks.scenarios.ageing [--days 60] [--check]`.

One node on RocksDB and a virtual clock works through a steady load. A busy queue is purged in ranges and a quiet one row by row, and
every tenth job is retried. Purging starts after half of the days. Memory, read latency and the time to restart after a crash are
measured on the first day of purging and on the last day, and may grow by at most half.

The memtables and the block cache are scaled down with the load. Otherwise the run would only watch them fill up for the first time.
Times are CPU times, so other work on the machine matters little.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Final

import structlog

from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, report
from wheelsched.client import AsyncClient, Completion
from wheelsched.store.rocks import RocksStore
from wheelsched.testing import TestNode

DAY_S: Final = 86_400
STEPS_PER_DAY: Final = 96
STEP_S: Final = DAY_S // STEPS_PER_DAY
JOBS_PER_STEP: Final = {"busy": 24, "quiet": 4}
RETRY_EVERY: Final = 10
RESTARTS_PER_DAY: Final = 8
GROWTH_MAX: Final = 1.5

Samples = defaultdict[str, list[float]]


async def open_node(data_dir: Path, write_buffer_mib: int, start: str) -> TestNode:
    store = {"write_buffer_mib": write_buffer_mib, "block_cache_mib": 8}
    # The periodic audit would stop the virtual clock every minute.
    node = TestNode(start=start, settings={"cluster": {"group_count": 2}, "store": store, "scheduler": {"audit_interval_s": STEP_S}})
    # No ballast file is made on a disk of this total size.
    node.store = RocksStore(data_dir, node.settings.store, disk=lambda _: (1 << 40, 0))  # type: ignore[assignment]
    await node.open()
    return node


async def work_one_step(node: TestNode) -> str:
    """Create and finish one step's jobs, then move the clock to the next step. Return the id of one of the jobs."""
    client = node.client
    wanted = [queue for queue, count in JOBS_PER_STEP.items() for _ in range(count)]
    await client.jobs.create_many([{"queue": queue, "payload": os.urandom(150).hex()} for queue in wanted])
    claimed = await client.claim([*JOBS_PER_STEP], jobs_max=100)
    if len(claimed) != len(wanted):
        raise BenchmarkFailed(f"{len(claimed)} of {len(wanted)} jobs could be claimed")
    await client.complete_many(
        Completion(job.lease_token, "succeeded") if number % RETRY_EVERY else Completion(job.lease_token, "retryable_failure", "busy")
        for number, job in enumerate(claimed)
    )
    await node.advance(s=60)
    await client.complete_many(Completion(job.lease_token, "succeeded") for job in await client.claim([*JOBS_PER_STEP], jobs_max=100))
    await node.advance(s=STEP_S - 60)
    return claimed[0].job_id


async def sample_reads(client: AsyncClient, job_id: str, samples: Samples) -> None:
    """Listing the oldest finished jobs starts where the purge has just deleted rows."""
    reads: dict[str, Callable[[], Awaitable[object]]] = {
        "oldest jobs of the busy queue": lambda: client.jobs.list(queue="busy", status="SUCCEEDED", limit=5),
        "oldest jobs of the quiet queue": lambda: client.jobs.list(queue="quiet", status="SUCCEEDED", limit=5),
        "one job's attempts": lambda: client.jobs.attempts(job_id),
    }
    for name, read in reads.items():
        began_s = time.thread_time()
        await read()
        samples[name].append((time.thread_time() - began_s) * 1_000)


def resident_mib(field: str = "VmRSS") -> float:
    """Return this process's resident memory, or with `VmHWM` its peak."""
    (line,) = (line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(field))
    return int(line.split()[1]) / 1024


def copy_as_crashed(db_path: Path, copy: Path) -> None:
    """Copy an open database as `kill -9` would leave it, trying again if a flush or a compaction ended meanwhile."""
    while True:
        (manifest,) = db_path.glob("MANIFEST-*")
        size = manifest.stat().st_size
        shutil.rmtree(copy, ignore_errors=True)
        copy.mkdir(parents=True)
        for file in db_path.iterdir():
            with suppress(FileNotFoundError):
                (os.link if file.suffix in (".sst", ".blob") else shutil.copy)(file, copy / file.name)
        if manifest.stat().st_size == size:
            return


def sample_restart(node: TestNode, data_dir: Path, write_buffer_mib: int, samples: Samples) -> None:
    crashed = data_dir.with_name("crashed")
    copy_as_crashed(data_dir / "db", crashed / "db")
    arguments = ["--restart", str(crashed), node.now.isoformat(), "--write-buffer-mib", str(write_buffer_mib)]
    done = subprocess.run([sys.executable, "-m", __spec__.name, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchmarkFailed(f"the restart failed: {done.stderr[-2_000:]}")
    for name, value in json.loads(done.stdout).items():
        samples[name].append(value)


async def restart(data_dir: Path, now: str, write_buffer_mib: int) -> None:
    """Run in a child process: start on a crashed directory and print what that cost, not counting Python's imports."""
    began_s = time.process_time()
    await open_node(data_dir, write_buffer_mib, now)
    took_ms = (time.process_time() - began_s) * 1_000
    print(json.dumps({"restart": took_ms, "memory of a restart": resident_mib("VmHWM")}), flush=True)
    os._exit(0)  # the copy is thrown away, so nothing needs to be flushed


async def age(data_dir: Path, days: int, write_buffer_mib: int) -> tuple[Samples, Samples]:
    """Return the samples of the first day of purging and of the last day."""
    retention_days = days // 2
    measured: dict[int, Samples] = {retention_days: defaultdict(list), days - 1: defaultdict(list)}
    node = await open_node(data_dir, write_buffer_mib, "2026-01-01T00:00:00Z")
    try:
        for queue in JOBS_PER_STEP:
            await node.client.queues.put(queue, retention_s=retention_days * DAY_S)
        for day in range(days):
            for step in range(STEPS_PER_DAY):
                began_s = time.thread_time()
                job_id = await work_one_step(node)
                if (samples := measured.get(day)) is None:
                    continue
                samples["one step of the load"].append((time.thread_time() - began_s) * 1_000)
                samples["memory"].append(resident_mib())
                await sample_reads(node.client, job_id, samples)
                if step % (STEPS_PER_DAY // RESTARTS_PER_DAY) == 0:
                    sample_restart(node, data_dir, write_buffer_mib, samples)
            print(f"day {day + 1}: {resident_mib():.0f} MiB, {time.process_time():.0f} s of CPU", file=sys.stderr)
        for queue in JOBS_PER_STEP:
            (oldest,) = (await node.client.jobs.list(queue=queue, limit=1)).items
            if abs(node.now - oldest.created_at - timedelta(days=retention_days)) > timedelta(seconds=2 * STEP_S):
                raise BenchmarkFailed(f"queue {queue} was not purged to its retention: its oldest job is from {oldest.created_at}")
    finally:
        await node.close()
    return measured[retention_days], measured[days - 1]


def compare(first: Samples, last: Samples) -> list[Figure]:
    figures = []
    for name in first:
        summary, unit = (max, "MiB at most") if name.startswith("memory") else (statistics.median, "ms at the median")
        before, after = summary(first[name]), summary(last[name])
        figures.append(Figure(name, after / before, "times", GROWTH_MAX, f"{before:.2f} -> {after:.2f} {unit}"))
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description="Memory, read latency and restart time after weeks of steady load with purging.")
    parser.add_argument("--days", type=int, default=60, help="virtual days, at least 3; jobs are kept for half of them (60)")
    parser.add_argument("--write-buffer-mib", type=int, default=4, help="store.write_buffer_mib (4)")
    parser.add_argument("--restart", nargs=2, help=argparse.SUPPRESS)
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    arguments = parser.parse_args()
    if arguments.days < 3:
        parser.error("--days must be at least 3")
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    if arguments.restart:
        asyncio.run(restart(Path(arguments.restart[0]), arguments.restart[1], arguments.write_buffer_mib))
    with tempfile.TemporaryDirectory(prefix="wheelsched-ageing-") as directory:
        first, last = asyncio.run(age(Path(directory) / "data", arguments.days, arguments.write_buffer_mib))
    return report(f"day {arguments.days} against day {arguments.days // 2 + 1}", compare(first, last), check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
