"""Searching a million finished jobs: `python -m benchmarks.scenarios.search [--jobs 1000000] [--data FOLDER] [--check]`.

The jobs are Celery messages of twenty tasks in five queues, and the newest tenth of them stands for the last day. Release 0.6.0, which can
search only by label, and this checkout each serve a copy of the same data. Filling takes most of the time, so `--data` keeps the data.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any
from urllib.parse import urlencode

import msgspec

from benchmarks.harness.client import Connection, connections, get, instant, instant_ms, now_ms, post, run_loop, send
from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, percentile, process_cpu_s, report, temporary_directory
from benchmarks.harness.served import built_tree
from tests.harness.process import NodeProcess
from tests.harness.releases import release_tree

RELEASE = "66ac82d8"
QUEUE_COUNT, TASK_COUNT, BATCH_JOBS = 5, 20, 100
CUSTOMER = "cus-4711"
SEARCH_COUNT, PRECISE_PER_S, ROUNDS = 16, 25, 15
SEARCH_RATIO_MAX, FIRST_PAGE_RATIO_MAX, LATENESS_MS_MAX, MEMORY_RATIO_MAX = 1.2, 1 / 3, 1_000, 1.1
_SETTINGS = {"logging.level": "warning", "cluster.group_count": 32, "scheduler.loop_lag_max_ms": 60_000, "store.check_interval_s": 0}
# With the default size, a block cache that is still filling would look like growing memory.
_SETTINGS["store.block_cache_mib"] = 16


@contextmanager
def serving(data: Path, tree: Path) -> Iterator[NodeProcess]:
    node = NodeProcess(data, settings=_SETTINGS)
    node.release = tree
    try:
        node.start(300)
        yield node
    finally:
        node.kill()


def port_of(node: NodeProcess) -> int:
    return int(node.url.rpartition(":")[2])


def compiled_release(folder: Path) -> Path:
    """Return the release's tree. It borrows this checkout's compiled modules if their source is the same, which saves minutes."""
    if subprocess.run(["git", "diff", "--quiet", RELEASE, "--", "native"], cwd=ROOT, check=False).returncode:
        return built_tree(RELEASE)
    package = shutil.copytree(release_tree(RELEASE) / "wheelsched", folder / "wheelsched")
    for module in ROOT.glob("wheelsched/_native/*.so"):
        shutil.copy(module, package / "_native")
    return folder


def copy_of(data: Path, target: Path) -> Path:
    """Copy a data directory, with hard links for the table files, which never change."""
    can_link = data.stat().st_dev == target.parent.stat().st_dev
    return shutil.copytree(
        data, target, copy_function=lambda old, new: (os.link if can_link and old.endswith(".sst") else shutil.copy)(old, new)
    )


def celery_job(queue: int, number: int, customer: str) -> dict[str, Any]:
    task, task_id = f"shop.task_{queue + number * QUEUE_COUNT % TASK_COUNT}", str(uuid.uuid4())
    headers = {
        "lang": "py",
        "task": task,
        "id": task_id,
        "root_id": task_id,
        "retries": 0,
        "argsrepr": f"('{customer}',)",
        "origin": "web-1",
    }
    properties = {"correlation_id": task_id, "delivery_mode": 2, "delivery_info": {"exchange": "", "routing_key": f"q{queue}"}}
    payload = {"task": task, "args": [customer], "kwargs": {}, "celery": {"headers": headers, "properties": properties}}
    return {"queue": f"q{queue}", "payload": payload, "labels": {"task": task}}


async def finish(line: Connection, jobs: list[dict[str, Any]]) -> None:
    """Create the jobs, and complete as many jobs of their queue."""
    await line.ask(post("/v1/jobs:batch", msgspec.json.encode({"jobs": jobs})))
    left = len(jobs)
    while left:
        claim = post(f"/v1/queues/{jobs[0]['queue']}:claim", b'{"max":%d,"wait_s":5,"lease_s":3600}' % left)
        if claimed := msgspec.json.decode(await line.ask(claim))["jobs"]:
            completions = [{"token": job["lease_token"], "outcome": "succeeded"} for job in claimed]
            await line.ask(post("/v1/attempts:complete", msgspec.json.encode({"completions": completions})))
            left -= len(claimed)


async def fill(node: NodeProcess, job_count: int) -> str:
    """Finish the jobs, and return when the last day begins. The customer's one job is the first of that day."""

    async def work(line: Connection, batches: Iterator[int]) -> None:
        for batch in batches:
            await finish(line, [celery_job(batch % QUEUE_COUNT, number, f"cus-{batch:05}{number:02}") for number in range(BATCH_JOBS)])

    batch_count = job_count // BATCH_JOBS
    earlier, last_day = iter(range(batch_count * 9 // 10)), iter(range(batch_count * 9 // 10, batch_count))
    async with connections(port_of(node), 10) as lines:
        await asyncio.gather(*(work(line, earlier) for line in lines))
        since, wanted = instant(now_ms() - 1), celery_job(0, 0, CUSTOMER)
        wanted["labels"]["customer"] = CUSTOMER  # only for the release, which has no other way to find it
        await finish(lines[0], [wanted])
        await asyncio.gather(*(work(line, last_day) for line in lines))
    return since


def filled(folder: Path, job_count: int, release: Path) -> str:
    """Let the release fill `folder/data` unless that has been done, and return when its last day begins."""
    marker = folder / f"last-day-of-{job_count}"
    if not marker.exists():
        if (folder / "data").exists():
            raise BenchmarkFailed(f"{folder} has data of another size or of an interrupted run; delete it, or choose another folder")
        folder.mkdir(parents=True, exist_ok=True)
        with serving(folder / "data", release) as node:
            since = run_loop(fill(node, job_count))
            wait_until_quiet(node)
            node.terminate(300)
        marker.write_text(since)
    return marker.read_text()


def wait_until_quiet(node: NodeProcess) -> None:
    """Wait for up to a minute until the node has stopped loading and compacting, which would count as the cost of a request."""
    for _ in range(60):
        before_s = process_cpu_s(node.pid)
        time.sleep(1)
        if process_cpu_s(node.pid) - before_s < 0.1:
            return


async def find(line: Connection, query: dict[str, str], expected: int) -> None:
    """Fetch one page of 50 jobs as the console does, following the cursor until it is full."""
    found, query = 0, query | {"order": "desc", "view": "preview"}
    while found < 50 and query.get("cursor", True):
        page = json.loads(await line.ask(get(f"/v1/jobs?limit={50 - found}&{urlencode(query)}")))
        found, query["cursor"] = found + len(page["jobs"]), page["next_cursor"]
    if found != expected:
        raise BenchmarkFailed(f"{query} found {found} jobs instead of {expected}")


async def cpu_ms(cases: list[tuple[NodeProcess, dict[str, str]]], expected: int) -> list[float]:
    """Return the median CPU time of each node's query. The nodes take turns, and the first round only warms their caches."""
    costs: list[list[float]] = [[] for _ in cases]
    for _ in range(1 + ROUNDS):
        for (node, query), own in zip(cases, costs, strict=True):
            async with connections(port_of(node), 1) as (line,):
                before_s = process_cpu_s(node.pid)
                await find(line, query, expected)
                own.append(1000 * (process_cpu_s(node.pid) - before_s))
    return [max(median(own[1:]), 1) for own in costs]


async def beside_searches(node: NodeProcess, seconds: float) -> list[Figure]:
    """Run another tenant's precise jobs while searches scan all jobs."""

    async def search(line: Connection) -> None:
        while True:
            await find(line, {"payload": CUSTOMER}, 1)

    def memory_mb() -> float:
        return int(Path(f"/proc/{node.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6

    late_ms, sizes_mb = list[float](), [memory_mb()]
    async with connections(port_of(node), 1 + SEARCH_COUNT) as (line, *others), asyncio.TaskGroup() as tasks:
        await send(line, "PUT", "/v1/tenants/other", {})
        first_ms, count = now_ms() + 1_000, int(seconds * PRECISE_PER_S)
        jobs = [{"queue": "precise", "run_at": instant(first_ms + 1_000 * number / PRECISE_PER_S)} for number in range(count)]
        for at in range(0, count, 1_000):
            await send(line, "POST", "/v1/jobs:batch", {"jobs": jobs[at : at + 1_000]}, "other")
        searches = [tasks.create_task(search(other)) for other in others]
        while len(late_ms) < count:
            claimed = (await send(line, "POST", "/v1/queues/precise:claim", {"max": 100, "wait_s": 30, "lease_s": 3_600}, "other"))["jobs"]
            if not claimed:
                raise BenchmarkFailed(f"only {len(late_ms)} of {count} precise jobs started")
            late_ms += [now_ms() - instant_ms(job["fire_at"]) for job in claimed]
            sizes_mb.append(memory_mb())
        for task in searches:
            task.cancel()
    halfway_mb = max(sizes_mb[: len(sizes_mb) // 2])
    return [
        Figure(f"lateness beside {SEARCH_COUNT} searches, p99", percentile(late_ms, 0.99), "ms", LATENESS_MS_MAX),
        Figure("memory before those searches", sizes_mb[0], "MB"),
        Figure("peak memory in their first half", halfway_mb, "MB"),
        Figure("peak memory by their end", max(sizes_mb), "MB", MEMORY_RATIO_MAX * halfway_mb),
    ]


def measure(data: Path, scratch: Path, release: Path, since: str, seconds: float) -> list[Figure]:
    day, task = {"queue": "q0", "from": since}, {"label": "task:shop.task_0"}
    with serving(copy_of(data, scratch / "new"), ROOT) as new:
        with serving(copy_of(data, scratch / "old"), release) as old:
            wait_until_quiet(new)
            wait_until_quiet(old)
            label_ms, search_ms = run_loop(cpu_ms([(old, day | {"label": f"customer:{CUSTOMER}"}), (new, day | {"payload": CUSTOMER})], 1))
            old_page_ms, page_ms = run_loop(cpu_ms([(old, task), (new, task)], 50))
        return [
            Figure("a day by label in 0.6.0", label_ms, "CPU ms"),
            Figure("a day by payload", search_ms, "CPU ms"),
            Figure("payload against label", search_ms / label_ms, "times", SEARCH_RATIO_MAX),
            Figure("a task's first page in 0.6.0", old_page_ms, "CPU ms"),
            Figure("a task's first page now", page_ms, "CPU ms"),
            Figure("that page against 0.6.0", page_ms / old_page_ms, "times", FIRST_PAGE_RATIO_MAX),
            *run_loop(beside_searches(new, seconds)),
        ]


def main() -> int:
    parser = argparse.ArgumentParser(description="What a search costs among many finished jobs.")
    parser.add_argument("--jobs", type=int, default=1_000_000, help="the number of finished jobs, at least 1,000 (1,000,000)")
    parser.add_argument("--data", type=Path, help="keep the jobs in this folder, and reuse them if they are there")
    parser.add_argument("--fill-only", action="store_true", help="fill the folder of --data, and measure nothing")
    parser.add_argument("--seconds", type=float, default=30.0, help="how long precise jobs run beside the searches (30)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    given = parser.parse_args()
    with temporary_directory() as scratch:
        folder = (given.data or scratch).resolve()
        release = compiled_release(scratch / "release")
        since = filled(folder, given.jobs, release)
        if given.fill_only:
            return 0
        figures = measure(folder / "data", scratch, release, since, given.seconds)
    return report(f"searching {given.jobs:,} finished jobs", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
