"""A large backlog of waiting jobs: `python -m benchmarks.scenarios.backlog PART [--jobs N] [--beside COMMIT] [--check]`.

`fill`    Create 20 million jobs on one node. Measure the bytes written for each job, and the CPU time of each twentieth of the jobs.
`copy`    Create 3 million jobs on one node, and add a second node that copies all groups. Compare the CPU time of the copy, on both
          sides, with that of creating the jobs. Then add a third node. Precise jobs run throughout, and their lateness during each copy is
          compared with that before it. The goal applies to both copies, although the first also turns replication on.
`cold`    Among 2 million jobs, 1,500 precise and 18,500 flexible ones are due in the same second. Restart the node with none of its files
          in the page cache, and measure their lateness and how much the event loop itself reads from disk. Then do so for a listing.
`sweep`   Restart a node with 200,000 jobs and about 8,000 queues. Compare the lateness of precise jobs in the first five seconds, while
          the new leader looks through all queues for expired jobs, with that afterwards.
`backup`  Back up 2 million jobs to a directory, give 1% of them a new payload, bring the backup up to date, and restore it.
`compact` Create a million jobs, delete one tenant, and compact the node. Measure the lateness of precise jobs during the compaction
          and before it. This part needs release 0.9.0 or later.

The jobs belong to 100 tenants, and have the caller's own keys and 500-byte payloads. The data goes to `$BENCH_DIR` or the temporary
directory, which must be on a disk. Everything is measured for the working tree, or for `--commit`, and with `--beside` for a second tree.
Both must be release 0.3.0 or later.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import shutil
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from prometheus_client.parser import text_string_to_metric_families

from benchmarks.harness.backlog import (
    QUEUES,
    TENANTS,
    Setup,
    cpu_s,
    create_waiting,
    disk_io_bytes,
    new_payload,
    new_text,
    set_idle_priority,
    wait_until_quiet,
    with_load,
)
from benchmarks.harness.client import instant_ms, now_ms
from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, directory_bytes, percentile, report
from benchmarks.harness.served import built_tree
from benchmarks.harness.tenant_load import FLEXIBLE, PRECISE, TenantLoad, for_each

PRECISE_JOBS, BURST_JOBS = 1_500, 20_000
DAY_MS: Final = 86_400_000
PROBE_RATE, PROBE_ALONE_S = 40, 20
SWEPT_QUEUES, SWEEP_S = 9_000, 5
START_UP_S: Final = 16  # a node has done its periodic work once by then
RECEIVING_BYTES_MIN: Final = 10_000_000  # in two seconds


def fill(setup: Setup) -> list[Figure]:
    step, cpu_us, written, own_s = setup.jobs // 20, list[float](), list[float](), list[float]()

    async def measure(load: TenantLoad) -> None:
        for number in range(1, 21):
            cpu_before, written_before, own_before = cpu_s(cluster), disk_io_bytes(cluster, "write_bytes"), time.process_time()
            await create_waiting(load, step)
            own_s.append(time.process_time() - own_before)
            cpu_us.append((cpu_s(cluster) - cpu_before) * 1e6 / step)
            written.append((disk_io_bytes(cluster, "write_bytes") - written_before) / step)
            costs = f"{cpu_us[-1]:.0f} us and {written[-1]:,.0f} bytes written per job; {own_s[-1]:.1f} s in the load generator"
            print(f"{number * step:,} jobs: {costs}", file=sys.stderr, flush=True)

    with setup.node() as cluster:
        with_load(cluster, measure)
        disk_bytes = directory_bytes(cluster.nodes["n1"].data_dir / "db")
    return [
        Figure("bytes written per job", sum(written) / 20, "bytes"),
        Figure("the same in the last twentieth", written[-1], "bytes"),
        Figure("disk per job", disk_bytes / (20 * step), "bytes"),
        Figure("CPU per job", sum(cpu_us) / 20, "us"),
        Figure("CPU per job in the second twentieth", cpu_us[1], "us"),
        Figure("CPU per job in the last twentieth", cpu_us[-1], "us"),
        Figure("CPU in the last twentieth, to the second", cpu_us[-1] / cpu_us[1], "x", 1.3),
        # A large compaction comes only every million jobs or so, which makes a single twentieth a matter of chance.
        Figure("CPU in the last quarter, to the second twentieth", sum(cpu_us[-5:]) / 5 / cpu_us[1], "x"),
        # The load generator does the same work in each twentieth, so its CPU time shows whether the machine's speed has changed.
        Figure("the load generator's CPU in the last twentieth, to the second", own_s[-1] / own_s[1], "x"),
        Figure("the load generator's CPU in the last quarter, to the second twentieth", sum(own_s[-5:]) / 5 / own_s[1], "x"),
    ]


async def create_precise_until(load: TenantLoad, done: asyncio.Future[Any]) -> int:
    """Create precise jobs for the first tenant until `done`. Return the `started_count` at which all of them have started."""
    expected, creates = load.started_count, list[asyncio.Future[bool]]()
    while not done.done():
        creates.append(asyncio.ensure_future(load.try_create(0, load.job(0, PRECISE, now_ms() + 500))))
        await asyncio.sleep(1 / PROBE_RATE)
    done.result()
    return expected + sum(await asyncio.gather(*creates))


def copy(setup: Setup) -> list[Figure]:
    async def probe_until(load: TenantLoad, done: asyncio.Future[Any]) -> tuple[list[float], float, float]:
        """Run precise jobs at the first node until `done`. Return their lateness, the CPU time and the seconds that passed."""
        cpu_before, start_s = cpu_s(cluster), time.monotonic()
        expected = await create_precise_until(load, done)
        spent = cpu_s(cluster) - cpu_before, time.monotonic() - start_s
        await load.wait_started(expected)
        return load.take_lateness()[PRECISE], *spent

    written: dict[str, int] = {}

    def groups() -> list[Any]:
        return [group for group in (cluster.ask("n1", "/v1/cluster") or {}).get("groups", ()) if group["group"].isdecimal()]

    def is_copied(name: str) -> bool:
        # Asking for the cluster's status takes a node several milliseconds, so do not ask while the receiver is visibly busy.
        before, written[name] = written.get(name, 0), disk_io_bytes(cluster, "wchar", node=name)
        if written[name] - before > RECEIVING_BYTES_MIN:
            return False
        arrived = sum(any(one["node"] == name and one["role"] == "voter" for one in group["replicas"]) for group in groups())
        return arrived >= setup.groups

    def is_balanced() -> bool:
        return sum(group["leader"] == "n2" for group in groups()) >= setup.groups // 2 - 1

    async def probe_alone(load: TenantLoad) -> tuple[list[float], float, float]:
        await asyncio.to_thread(wait_until_quiet, cluster)
        return await probe_until(load, asyncio.ensure_future(asyncio.sleep(PROBE_ALONE_S)))

    async def probe_while_adding(load: TenantLoad, name: str) -> tuple[list[float], float, float]:
        await load.must("POST", "/v1/cluster/nodes", None, {"id": name, **addresses[name]})
        await asyncio.to_thread(others[name].start)
        if name == "n3":  # no commit waits for it, and it would have its own machine
            set_idle_priority(others[name].pid)
        timeout_s = 600 + setup.jobs / 1_000
        copying = asyncio.to_thread(cluster.wait, "all groups are copied", partial(is_copied, name), timeout_s, pause_s=2)
        return await probe_until(load, asyncio.ensure_future(copying))

    async def create(load: TenantLoad) -> float:
        before = cpu_s(cluster)
        await create_waiting(load, setup.jobs)
        await asyncio.to_thread(wait_until_quiet, cluster)
        return (cpu_s(cluster) - before) * 1e6 / setup.jobs

    async def measure(load: TenantLoad) -> list[Figure]:
        load.add_worker(0)
        await asyncio.sleep(START_UP_S)
        before, before_cpu_s, before_s = await probe_alone(load)
        during, copy_cpu_s, copy_s = await probe_while_adding(load, "n2")
        after, after_cpu_s, after_s = await probe_alone(load)
        disk_bytes = directory_bytes(others["n2"].data_dir / "db")
        await asyncio.to_thread(cluster.wait, "both nodes lead half of the groups", is_balanced, 300, pause_s=2)
        pair, _, _ = await probe_alone(load)
        third, _, _ = await probe_while_adding(load, "n3")
        # Replication makes the precise jobs more expensive, and covers half of the groups on average during the copy.
        copy_us = (copy_cpu_s - (before_cpu_s + after_cpu_s) / (before_s + after_s) * copy_s) * 1e6 / setup.jobs
        before_ms, during_ms, pair_ms, third_ms = (percentile(late_ms, 0.99) for late_ms in (before, during, pair, third))
        return [
            Figure("CPU to create a job", create_us, "us"),
            Figure("CPU to copy a job, on both sides", copy_us, "us", note="without that of the precise jobs"),
            Figure("CPU to copy, to that to create", copy_us / create_us, "x", 0.25),
            Figure("rate of the copy", setup.jobs / copy_s, "jobs/s"),
            Figure("disk per job at the second node", disk_bytes / setup.jobs, "bytes"),
            Figure("precise p99 of one node", before_ms, "ms"),
            Figure("precise p99 while it copies to a second", during_ms, "ms"),
            Figure(
                "precise p99 during the first copy, to that before",
                during_ms / before_ms,
                "x",
                2,
                note="includes the cost of starting to replicate",
            ),
            Figure("precise p99 just after that copy", percentile(after, 0.99), "ms"),
            Figure("precise p99 of two nodes", pair_ms, "ms"),
            Figure("precise p99 while they copy to a third", third_ms, "ms"),
            Figure("precise p99 during the second copy, to that before", third_ms / pair_ms, "x", 2),
        ]

    with setup.node(copies=3) as cluster, TemporaryDirectory(dir=setup.second_dir or cluster.folder) as second_dir:
        create_us = with_load(cluster, create)
        cluster.nodes["n1"].terminate(120)
        cluster.replication_factor = 3
        others, addresses = {}, {}
        for name in ("n3", "n2"):
            (folder := Path(second_dir, name)).mkdir()
            (cluster.folder / name).symlink_to(folder)
            others[name] = cluster.add(name)
            others[name].release = setup.tree
            addresses[name] = {"http": f"127.0.0.1:{cluster.http_ports[name]}", "peer": f"127.0.0.1:{cluster.peer_ports[name]}"}
        for node in cluster.nodes.values():
            node.has_own_session = False  # or one node's idle-priority work would take the cores from the others and from the load
        cluster.http_ports = {"n1": cluster.http_ports["n1"]}  # the load goes only to the first node
        cluster.nodes["n1"].start()
        cluster.wait_ready(["n1"])
        figures: list[Figure] = with_load(cluster, measure)
        cluster.kill()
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
        await asyncio.to_thread(wait_until_quiet, cluster)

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


def sweep(setup: Setup) -> list[Figure]:
    async def create(load: TenantLoad) -> None:
        await create_waiting(load, setup.jobs)
        jobs = [{"queue": f"small-{number}", "delay_s": 864_000} for number in range(SWEPT_QUEUES // TENANTS - QUEUES)]
        await for_each(range(TENANTS), lambda tenant: load.must("POST", "/v1/jobs:batch", tenant, {"jobs": jobs}), 2)

    async def p99_for(load: TenantLoad, seconds: float) -> float:
        await load.wait_started(await create_precise_until(load, asyncio.ensure_future(asyncio.sleep(seconds))))
        return percentile(load.take_lateness()[PRECISE], 0.99)

    async def measure(load: TenantLoad) -> tuple[float, float]:
        load.add_worker(0)
        first_ms = await p99_for(load, SWEEP_S)
        await asyncio.to_thread(wait_until_quiet, cluster)
        return first_ms, await p99_for(load, PROBE_ALONE_S)

    with setup.node() as cluster:
        with_load(cluster, create)
        cluster.nodes["n1"].terminate(120)
        cluster.start()
        # Creating the tenants again would wait out the very stall that this looks for.
        first_ms, later_ms = with_load(cluster, measure, tenants=0)
    return [
        Figure("precise p99 just after a restart", first_ms, "ms"),
        Figure("precise p99 later", later_ms, "ms"),
        Figure("precise p99 just after a restart, to that later", first_ms / later_ms, "x", 10),
    ]


def backup(setup: Setup) -> list[Figure]:
    timeout_s = 600 + setup.jobs / 1_000

    def back_up() -> float:
        """Wait until the backup has everything up to now. Return all bytes that were written to it."""
        until_ms = now_ms()

        def is_current() -> bool:
            reached = (cluster.ask("n1", "/v1/backups/continuous") or {}).get("restorable_until")
            return reached is not None and instant_ms(reached) >= until_ms

        cluster.wait("the backup is current", is_current, timeout_s, pause_s=0.5)
        with urllib.request.urlopen(f"{node.url}/metrics") as response:
            samples = (sample for family in text_string_to_metric_families(response.read().decode()) for sample in family.samples)
            return next(sample.value for sample in samples if sample.name == "wheelsched_backup_uploaded_bytes_total")

    async def change(load: TenantLoad) -> None:
        await for_each(payloads, lambda job: load.must("PATCH", f"/v1/jobs/{job[1]}", job[0], {"payload": payloads[job]}))

    async def check_restored(load: TenantLoad) -> None:
        async def check(job: tuple[int, str]) -> None:
            if (await load.must("GET", f"/v1/jobs/{job[1]}", job[0], None))["payload"] != payloads[job]:
                raise BenchmarkFailed(f"the restored {job[1]} has an old payload")

        await for_each(payloads, check)
        tenants = [await load.must("GET", f"/v1/tenants/t{tenant}", None, None) for tenant in range(TENANTS)]
        if (count := sum(tenant["usage"]["pending"] for tenant in tenants)) != setup.jobs:
            raise BenchmarkFailed(f"{count:,} of {setup.jobs:,} jobs were restored")

    with setup.node(copies=4) as cluster:
        node, folder, rng = cluster.nodes["n1"], cluster.folder / "backups", random.Random()
        payloads = {job: new_payload(rng, new_text(rng)) for job in with_load(cluster, partial(create_waiting, count=setup.jobs))}
        wait_until_quiet(cluster)
        node.terminate(120)
        folder.mkdir()
        node.settings |= {"backups.url": folder.as_uri(), "backups.lag_max_s": 10}
        cluster.start()
        cpu_before, start_s = cpu_s(cluster), time.monotonic()
        base_bytes = back_up()
        base_s = time.monotonic() - start_s
        base_cpu_s = cpu_s(cluster) - cpu_before
        with_load(cluster, change)
        all_bytes = back_up()
        node.kill()
        shutil.rmtree(node.data_dir)
        start_s = time.monotonic()
        run_command(setup.tree, "restore", folder, "--config", cluster.file, "--hold", temporary=cluster.folder)
        restore_s = time.monotonic() - start_s
        node.settings.pop("backups.url", None)
        node.start()
        with_load(cluster, lambda load: load.must("POST", "/v1/hold:release", None, {}))  # Earlier releases have no `--no-hold`.
        cluster.wait_ready()
        with_load(cluster, check_restored)
    return [
        Figure("rate of the first backup", setup.jobs / base_s, "jobs/s"),
        Figure("CPU to back up a job", base_cpu_s * 1e6 / setup.jobs, "us"),
        Figure("size of the first backup, per job", base_bytes / setup.jobs, "bytes"),
        Figure("written after 1% of the jobs changed, to the first backup", 100 * (all_bytes - base_bytes) / base_bytes, "%", 5),
        Figure("rate of the restore", setup.jobs / restore_s, "jobs/s"),
    ]


def compact(setup: Setup) -> list[Figure]:
    async def create(load: TenantLoad) -> None:
        await create_waiting(load, setup.jobs)
        await load.request("DELETE", f"/v1/tenants/t{TENANTS - 1}", None)
        while (await load.request("GET", f"/v1/tenants/t{TENANTS - 1}", None))[0] != 404:  # noqa: ASYNC110
            await asyncio.sleep(0.5)

    async def run_compaction(load: TenantLoad) -> Any:
        found = await load.must("POST", "/v1/cluster:compact", None, {})
        while found["state"] != "done":
            await asyncio.sleep(0.25)
            (found,) = (await load.must("GET", "/v1/cluster/compactions", None, None))["compactions"]
        if not found["complete"]:
            raise BenchmarkFailed(f"the compaction is incomplete: {found}")
        return found

    async def measure(load: TenantLoad) -> list[Figure]:
        load.add_worker(0)
        await load.wait_started(await create_precise_until(load, asyncio.ensure_future(asyncio.sleep(PROBE_ALONE_S))))
        before_ms = load.take_lateness()[PRECISE]
        compaction = asyncio.ensure_future(run_compaction(load))
        await load.wait_started(await create_precise_until(load, compaction))
        during_ms, found = load.take_lateness()[PRECISE], compaction.result()
        return [
            Figure("precise p99 before the compaction", percentile(before_ms, 0.99), "ms"),
            Figure("precise p99 during the compaction", percentile(during_ms, 0.99), "ms", 1_000),
            Figure("latest precise job during the compaction", max(during_ms), "ms"),
            Figure("precise jobs during the compaction", len(during_ms), "jobs"),
            Figure("rejected requests", load.rejected.total(), "requests", 0),
            Figure("duration of the compaction", (instant_ms(found["ended_at"]) - instant_ms(found["began_at"])) / 1_000, "s"),
            Figure("freed", found["nodes"][0]["freed_bytes"] / 1e6, "MB"),
            Figure("size afterwards", found["nodes"][0]["disk_bytes"] / 1e6, "MB"),
        ]

    with setup.node(copies=2) as cluster:
        with_load(cluster, create)
        wait_until_quiet(cluster)
        figures: list[Figure] = with_load(cluster, measure, tenants=0)
    return figures


def run_command(tree: Path, *arguments: str | Path, temporary: Path | None = None) -> None:
    """Run the `wheelsched` command of a source tree, with `temporary` as its TMPDIR."""
    environment = os.environ | {"PYTHONPATH": str(tree)} | ({"TMPDIR": str(temporary)} if temporary else {})
    command = [sys.executable, "-P", "-m", "wheelsched.cli", *arguments]
    if (done := subprocess.run(command, env=environment, capture_output=True, text=True, check=False)).returncode:
        raise BenchmarkFailed(f"wheelsched {arguments[0]} failed: {done.stderr[-2_000:]}")


PARTS: Final = {
    "fill": (fill, 20_000_000),
    "copy": (copy, 3_000_000),
    "cold": (cold, 2_000_000),
    "sweep": (sweep, 200_000),
    "backup": (backup, 2_000_000),
    "compact": (compact, 1_000_000),
}


def tree_of(commit: str) -> Path:
    return Path(commit).resolve() if Path(commit, "wheelsched").is_dir() else built_tree(commit)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--jobs", type=int, help="how many waiting jobs to create")
    parser.add_argument("--groups", type=int, default=32)
    parser.add_argument("--settings", type=json.loads, default={}, help='settings of the nodes, such as {"store.write_buffer_mib": 16}')
    parser.add_argument("--second-dir", type=Path, help="a directory on another disk, for the nodes that `copy` adds")
    parser.add_argument("--commit", help="run the nodes of this commit, or of this built tree, instead of the working tree")
    parser.add_argument("--beside", metavar="COMMIT", help="also measure this commit or built tree, and show its figures as notes")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    arguments = parser.parse_args()
    part, jobs = PARTS[arguments.part]
    tree = tree_of(arguments.commit) if arguments.commit else ROOT
    setup = Setup(tree, arguments.jobs or jobs, arguments.groups, arguments.settings, arguments.second_dir)
    figures = part(setup)
    if arguments.beside:
        report(f"{arguments.part}, before measuring {arguments.beside}", figures, check=False)
        others = {figure.name: figure.value for figure in part(replace(setup, tree=tree_of(arguments.beside)))}
        figures = [replace(figure, note=f"{arguments.beside}: {others[figure.name]:,.2f}") for figure in figures]
    return report(f"{arguments.part}, {setup.jobs:,} jobs", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
