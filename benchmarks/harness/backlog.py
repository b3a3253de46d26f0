"""A node with a large backlog of realistic waiting jobs, and what it costs in CPU time and disk traffic."""

from __future__ import annotations

import os
import random
import shutil
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.client import run_loop
from benchmarks.harness.common import BenchmarkFailed, temporary_directory
from benchmarks.harness.tenant_load import TenantLoad, for_each, open_load
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.core.settings import StoreSettings

TENANTS, QUEUES, BATCH_JOBS = 100, 10, 1_000
# What a job may take on disk, with room for compactions.
DISK_BYTES_PER_JOB: Final = 1_200
# A node's ballast and write-ahead log, and the free space below which it rejects new jobs.
_NODE_BYTES: Final = 256 * 1024**2
_RESERVE_BYTES: Final = StoreSettings().free_bytes_min
# The background check for damage would fill the caches and add its CPU time.
_SETTINGS: Final = {"logging.level": "warning", "scheduler.loop_lag_max_ms": 60_000, "store.check_interval_s": 0}
_WORDS: Final = ["invoice", "reminder", "payment", "seat", "hold", "release", "merchant", "settlement", "report", "order", "amount"]


@dataclass(frozen=True)
class Setup:
    tree: Path
    jobs: int
    groups: int
    settings: Mapping[str, object]
    second_dir: Path | None

    @contextmanager
    def node(self, *, copies: int = 1, settings: Mapping[str, object] | None = None) -> Iterator[ClusterProcesses]:
        """Run one node, after checking that the disk has space for `copies` of the jobs."""
        with temporary_directory() as folder:
            needed, free = copies * (self.jobs * DISK_BYTES_PER_JOB + _NODE_BYTES) + _RESERVE_BYTES, shutil.disk_usage(folder).free
            if free < needed:
                raise BenchmarkFailed(f"{folder.parent} has {free // 10**6:,} MB free, but needs {needed // 10**6:,} MB; set BENCH_DIR")
            given = {**_SETTINGS, **(settings or {}), **self.settings}
            cluster = ClusterProcesses(folder, 1, group_count=self.groups, settings=given)
            cluster.nodes["n1"].release = self.tree
            try:
                cluster.start()
                yield cluster
            finally:
                cluster.kill()


def cpu_s(cluster: ClusterProcesses) -> float:
    """Return the CPU time of the running nodes, and of their child processes, whether those have exited or not."""
    pids, ticks = {node.pid for node in cluster.nodes.values() if node.is_alive}, 0
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has ended.
            fields = (folder / "stat").read_text().rpartition(")")[2].split()
            if int(folder.name) in pids or int(fields[1]) in pids:
                ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def wait_until_quiet(cluster: ClusterProcesses) -> None:
    """Wait until the nodes use less than a quarter of a core, which shows that their compactions have finished."""

    def is_quiet() -> bool:
        before = cpu_s(cluster)
        time.sleep(2)
        return cpu_s(cluster) - before < 0.5

    cluster.wait("the compactions have finished", is_quiet, 600)


def set_idle_priority(pid: int) -> None:
    """Let a process and its future threads use only the CPU time that no other process wants."""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(ProcessLookupError):
            os.sched_setscheduler(int(thread.name), os.SCHED_IDLE, os.sched_param(0))


def disk_io_bytes(cluster: ClusterProcesses, field: str, *, node: str = "n1", of_loop: bool = False) -> int:
    """Return a node's `read_bytes` or `write_bytes`, which count only what reaches the disk, or `wchar`, which counts all writes."""
    pid = cluster.nodes[node].pid
    lines = Path(f"/proc/{pid}/task/{pid}/io" if of_loop else f"/proc/{pid}/io").read_text().splitlines()
    return int(dict(line.split(": ") for line in lines)[field])


def new_text(rng: random.Random) -> str:
    return " ".join(rng.choices(_WORDS, k=26))


def new_payload(rng: random.Random, text: str) -> dict[str, str]:
    return {"id": rng.randbytes(16).hex(), "signature": rng.randbytes(100).hex(), "text": text}


async def create_waiting(load: TenantLoad, count: int) -> list[tuple[int, str]]:
    """Create jobs that are due in 10 to 19 days. Return the tenant and the id of every hundredth."""
    rng, sample = random.Random(), list[tuple[int, str]]()
    texts = [new_text(rng) for _ in range(BATCH_JOBS)]

    async def create(first: int) -> None:
        tenant, queue = rng.randrange(TENANTS), f"waiting-{rng.randrange(QUEUES)}"
        jobs = [
            {
                "queue": queue,
                "delay_s": rng.randrange(864_000, 1_641_600),
                "idempotency_key": f"reminder-{rng.randbytes(12).hex()}",
                "payload": new_payload(rng, text),
            }
            for text in texts[: count - first]
        ]
        response = await load.must("POST", "/v1/jobs:batch", tenant, {"jobs": jobs})
        sample.extend((tenant, item["job"]["job_id"]) for item in response["results"][::100])

    await for_each(range(0, count, BATCH_JOBS), create, 2)
    return sample


def with_load(cluster: ClusterProcesses, measure: Callable[[TenantLoad], Coroutine[Any, Any, Any]], *, tenants: int = TENANTS) -> Any:
    async def run() -> Any:
        async with open_load(cluster, tenants) as load:
            return await measure(load)

    return run_loop(run())
