"""A large backlog of waiting jobs: `python -m benchmarks.scenarios.backlog PART [--jobs N] [--beside COMMIT] [--check]`.

`fill`  Create 20 million jobs on one node. Measure the bytes written for each job, and the CPU time of each twentieth of the jobs.
`copy`  Create 2 million jobs on one node, and add a second node that copies all groups. Compare the CPU time of the copy, on both sides,
        with that of creating the jobs. Precise jobs run meanwhile, and their lateness is compared with that before the copy.
`cold`  Among 2 million jobs, 1,500 precise and 18,500 flexible ones are due in the same second. Restart the node with none of its files
        in the page cache, and measure their lateness and how much the event loop itself reads from disk. Then do so for a listing.

The jobs belong to 100 tenants, and have the caller's own keys and 500-byte payloads. The data goes to `$BENCH_DIR` or the temporary
directory, which must be on a disk. Everything is measured for the working tree, or for `--commit`, and with `--beside` for a second tree.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import shutil
import sys
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.client import now_ms, run_loop
from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, directory_bytes, percentile, process_cpu_s, report, temporary_directory
from benchmarks.harness.served import built_tree
from benchmarks.harness.tenant_load import FLEXIBLE, PRECISE, TenantLoad, for_each, open_load
from tests.harness.cluster_process import ClusterProcesses

TENANTS, QUEUES, BATCH_JOBS = 100, 10, 1_000
PRECISE_JOBS, BURST_JOBS = 1_500, 20_000
DAY_MS: Final = 86_400_000
# What a job may take on disk, with room for compactions.
DISK_BYTES_PER_JOB: Final = 1_200
PROBE_RATE, PROBE_ALONE_S = 20, 20
WRITTEN: Final = "bytes written per job"
_SETTINGS: Final = {"logging.level": "warning", "scheduler.loop_lag_max_ms": 60_000}
_WORDS: Final = ["invoice", "reminder", "payment", "seat", "hold", "release", "merchant", "settlement", "report", "order", "amount"]


@dataclass(frozen=True)
class Setup:
    tree: Path
    jobs: int
    groups: int
    settings: Mapping[str, object]

    @contextmanager
    def node(self, *, copies: int = 1, settings: Mapping[str, object] | None = None) -> Iterator[ClusterProcesses]:
        """Run one node, after checking that the disk has space for `copies` of the jobs."""
        with temporary_directory() as folder:
            needed, free = copies * self.jobs * DISK_BYTES_PER_JOB + 4 * 1024**3, shutil.disk_usage(folder).free
            if free < needed:
                raise BenchmarkFailed(f"{folder.parent} has {free / 1e9:.0f} GB free, but needs {needed / 1e9:.0f} GB; set BENCH_DIR")
            # The background check would fill the caches and add its CPU time. Release 0.2 has neither the check nor its setting.
            unchecked = {"store.check_interval_s": 0} if (self.tree / "wheelsched/node/damage_check.py").exists() else {}
            given = {**_SETTINGS, **unchecked, **(settings or {}), **self.settings}
            cluster = ClusterProcesses(folder, 1, group_count=self.groups, settings=given)
            cluster.nodes["n1"].release = self.tree
            try:
                cluster.start()
                yield cluster
            finally:
                cluster.kill()


def cpu_s(cluster: ClusterProcesses) -> float:
    """Return the CPU time of the running nodes, and of their child processes that have exited."""
    pids = [node.pid for node in cluster.nodes.values() if node.is_alive]
    child_ticks = (sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15])) for pid in pids)
    return sum(map(process_cpu_s, pids)) + sum(child_ticks) / os.sysconf("SC_CLK_TCK")


def disk_io_bytes(cluster: ClusterProcesses, field: str, *, of_loop: bool = False) -> int:
    """Return the first node's `read_bytes` or `write_bytes`, which count only what reaches the disk."""
    pid = cluster.nodes["n1"].pid
    lines = Path(f"/proc/{pid}/task/{pid}/io" if of_loop else f"/proc/{pid}/io").read_text().splitlines()
    return int(dict(line.split(": ") for line in lines)[field])


async def create_waiting(load: TenantLoad, count: int) -> None:
    """Create jobs that are due in 10 to 19 days."""
    rng = random.Random()
    texts = [" ".join(rng.choices(_WORDS, k=26)) for _ in range(BATCH_JOBS)]

    async def create(first: int) -> None:
        queue = f"waiting-{rng.randrange(QUEUES)}"
        jobs = [
            {
                "queue": queue,
                "delay_s": rng.randrange(864_000, 1_641_600),
                "idempotency_key": f"reminder-{rng.randbytes(12).hex()}",
                "payload": {"id": rng.randbytes(16).hex(), "signature": rng.randbytes(100).hex(), "text": text},
            }
            for text in texts[: count - first]
        ]
        await load.must("POST", "/v1/jobs:batch", rng.randrange(TENANTS), {"jobs": jobs}, headers="Prefer: return=minimal\r\n")

    await for_each(range(0, count, BATCH_JOBS), create, 2)


def with_load(cluster: ClusterProcesses, measure: Callable[[TenantLoad], Coroutine[Any, Any, Any]]) -> Any:
    async def run() -> Any:
        async with open_load(cluster, TENANTS) as load:
            return await measure(load)

    return run_loop(run())


def fill(setup: Setup) -> list[Figure]:
    step, cpu_us, written = setup.jobs // 20, list[float](), list[float]()

    async def measure(load: TenantLoad) -> None:
        for number in range(1, 21):
            cpu_before, written_before = cpu_s(cluster), disk_io_bytes(cluster, "write_bytes")
            await create_waiting(load, step)
            cpu_us.append((cpu_s(cluster) - cpu_before) * 1e6 / step)
            written.append((disk_io_bytes(cluster, "write_bytes") - written_before) / step)
            print(f"{number * step:,} jobs: {cpu_us[-1]:.0f} us and {written[-1]:,.0f} bytes written per job", file=sys.stderr, flush=True)

    with setup.node() as cluster:
        with_load(cluster, measure)
        disk_bytes = directory_bytes(cluster.nodes["n1"].data_dir / "db")
    return [
        Figure(WRITTEN, sum(written) / 20, "bytes"),
        Figure("the same in the last twentieth", written[-1], "bytes"),
        Figure("disk per job", disk_bytes / (20 * step), "bytes"),
        Figure("CPU per job", sum(cpu_us) / 20, "us"),
        Figure("CPU per job in the second twentieth", cpu_us[1], "us"),
        Figure("CPU per job in the last twentieth", cpu_us[-1], "us"),
        Figure("CPU in the last twentieth, to the second", cpu_us[-1] / cpu_us[1], "x", 1.3),
    ]


def copy(setup: Setup) -> list[Figure]:
    async def probe_until(load: TenantLoad, done: asyncio.Future[Any]) -> tuple[float, float, float]:
        """Run precise jobs at the first node until `done`. Return their p99 lateness, the CPU time and the seconds that passed."""
        cpu_before, start_s, creates = cpu_s(cluster), time.monotonic(), list[asyncio.Future[bool]]()
        expected = load.started_count
        while not done.done():
            creates.append(asyncio.ensure_future(load.try_create(0, load.job(0, PRECISE, now_ms() + 500))))
            await asyncio.sleep(1 / PROBE_RATE)
        done.result()
        spent = cpu_s(cluster) - cpu_before, time.monotonic() - start_s
        await load.wait_started(expected + sum(await asyncio.gather(*creates)))
        return percentile(load.take_lateness()[PRECISE], 0.99), *spent

    def is_copied() -> bool:
        groups = (cluster.ask("n1", "/v1/cluster") or {}).get("groups", ())
        return bool(groups) and all(sum(replica["role"] == "voter" for replica in group["replicas"]) == 2 for group in groups)

    async def create(load: TenantLoad) -> float:
        before = cpu_s(cluster)
        await create_waiting(load, setup.jobs)
        return (cpu_s(cluster) - before) * 1e6 / setup.jobs

    async def measure(load: TenantLoad) -> list[Figure]:
        load.add_worker(0)
        await asyncio.sleep(5)  # lets the compactions after the restart finish
        alone_ms, alone_cpu_s, alone_s = await probe_until(load, asyncio.ensure_future(asyncio.sleep(PROBE_ALONE_S)))
        await load.must("POST", "/v1/cluster/nodes", None, {"id": "n2", **addresses})
        await asyncio.to_thread(second.start)
        copying = asyncio.to_thread(cluster.wait, "all groups are copied", is_copied, 600 + setup.jobs / 1_000, pause_s=0.5)
        during_ms, copy_cpu_s, copy_s = await probe_until(load, asyncio.ensure_future(copying))
        copy_us = (copy_cpu_s - alone_cpu_s / alone_s * copy_s) * 1e6 / setup.jobs
        return [
            Figure("CPU to create a job", create_us, "us"),
            Figure("CPU to copy a job, on both sides", copy_us, "us", note="without what the source used for the precise jobs before"),
            Figure("CPU to copy, to that to create", copy_us / create_us, "x", 0.25),
            Figure("rate of the copy", setup.jobs / copy_s, "jobs/s"),
            Figure("precise p99 before the copy", alone_ms, "ms"),
            Figure("precise p99 during the copy", during_ms, "ms"),
            Figure("precise p99 during the copy, to that before", during_ms / alone_ms, "x", 2),
        ]

    with setup.node(copies=2) as cluster:
        create_us = with_load(cluster, create)
        cluster.nodes["n1"].terminate(120)
        cluster.replication_factor = 3
        cluster.add("n3")  # the configuration needs a third node, which never joins
        second = cluster.add("n2")
        second.release = setup.tree
        addresses = {"http": f"127.0.0.1:{cluster.http_ports['n2']}", "peer": f"127.0.0.1:{cluster.peer_ports['n2']}"}
        cluster.http_ports = {"n1": cluster.http_ports["n1"]}  # the load goes only to the source
        cluster.nodes["n1"].start()
        cluster.wait_ready(["n1"])
        figures: list[Figure] = with_load(cluster, measure)
        return figures


def evict_from_page_cache(folder: Path) -> None:
    for path in folder.rglob("*"):
        with suppress(OSError), path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cold(setup: Setup) -> list[Figure]:
    # Each burst has its own day, to which the node's clock is moved. It falls due after the loader's horizon, as any old job does.
    horizon_s, lead_ms, rounds = 10, 25_000, 5
    bursts = {now_ms() + 2 * DAY_MS: BURST_JOBS, now_ms() + 3 * DAY_MS: PRECISE_JOBS}

    async def create(load: TenantLoad) -> None:
        for turn in range(rounds):
            for due_ms, count in bursts.items():
                numbers = range(turn, count, rounds)
                for tenant in range(TENANTS):
                    if jobs := [load.job(tenant, PRECISE if n < PRECISE_JOBS else FLEXIBLE, due_ms) for n in numbers[tenant::TENANTS]]:
                        await load.must("POST", "/v1/jobs:batch", tenant, {"jobs": jobs})
            await create_waiting(load, setup.jobs // rounds)

    def with_cold_node(measure: Callable[[TenantLoad], Coroutine[Any, Any, tuple[float, float]]]) -> Any:
        cluster.nodes["n1"].terminate(120)
        evict_from_page_cache(cluster.nodes["n1"].data_dir)
        cluster.start()
        return with_load(cluster, measure)

    async def run_burst(load: TenantLoad, *, due_ms: float, count: int) -> tuple[float, float]:
        """Return precise p99, and the KiB that the loop read from disk."""
        for tenant in range(TENANTS):
            load.add_worker(tenant)
        offset_ms = round(due_ms - lead_ms - now_ms())
        cluster.clock_file("n1").write_text(str(offset_ms))
        before = disk_io_bytes(cluster, "read_bytes", of_loop=True)
        await load.wait_started(count)
        return percentile(load.late_ms[PRECISE], 0.99) + offset_ms, (disk_io_bytes(cluster, "read_bytes", of_loop=True) - before) / 1024

    async def list_jobs(load: TenantLoad) -> tuple[float, float]:
        before, start_ms = disk_io_bytes(cluster, "read_bytes", of_loop=True), now_ms()
        await load.must("GET", "/v1/jobs?status=SCHEDULED", 1, None)
        return now_ms() - start_ms, (disk_io_bytes(cluster, "read_bytes", of_loop=True) - before) / 1024

    # Events are kept for a week, because moving the clock would otherwise make the node trim all of them during the first burst.
    with setup.node(settings={"scheduler.horizon_s": horizon_s, "feed.keep_s": 604_800}) as cluster:
        with_load(cluster, create)
        (with_ms, burst_kib), (alone_ms, _) = (with_cold_node(partial(run_burst, due_ms=at_ms, count=n)) for at_ms, n in bursts.items())
        page_ms, page_kib = with_cold_node(list_jobs)
    return [
        Figure("precise p99", with_ms, "ms", 1_000),
        Figure("the same without the flexible jobs", alone_ms, "ms"),
        Figure("precise p99 with them, to that without", with_ms / alone_ms, "x", 1.25),
        Figure("read from disk by the event loop for the burst", burst_kib, "KiB"),
        Figure("first page of one tenant's jobs", page_ms, "ms"),
        Figure("read from disk by the event loop for that page", page_kib, "KiB"),
    ]


PARTS: Final = {"fill": (fill, 20_000_000), "copy": (copy, 2_000_000), "cold": (cold, 2_000_000)}


def tree_of(commit: str) -> Path:
    return Path(commit).resolve() if Path(commit, "wheelsched").is_dir() else built_tree(commit)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--jobs", type=int, help="how many waiting jobs to create")
    parser.add_argument("--groups", type=int, default=32)
    parser.add_argument("--settings", type=json.loads, default={}, help='settings of the nodes, such as {"store.write_buffer_mib": 16}')
    parser.add_argument("--commit", help="run the nodes of this commit, or of this built tree, instead of the working tree")
    parser.add_argument("--beside", metavar="COMMIT", help="also measure this commit or built tree, and show its figures as notes")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    arguments = parser.parse_args()
    part, jobs = PARTS[arguments.part]
    setup = Setup(tree_of(arguments.commit) if arguments.commit else ROOT, arguments.jobs or jobs, arguments.groups, arguments.settings)
    figures = part(setup)
    if arguments.beside:
        report(f"{arguments.part}, before measuring {arguments.beside}", figures, check=False)
        others = {figure.name: figure.value for figure in part(replace(setup, tree=tree_of(arguments.beside)))}
        figures = [replace(figure, note=f"{arguments.beside}: {others[figure.name]:,.2f}") for figure in figures]
        if WRITTEN in others:
            figures.append(Figure(f"bytes written, to those of {arguments.beside}", figures[0].value / others[WRITTEN], "x", 0.5))
    return report(f"{arguments.part}, {setup.jobs:,} jobs", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
