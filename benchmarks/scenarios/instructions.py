"""Machine instructions that the server spends on a job, which do not depend on what else the machine does.

`python -m benchmarks.scenarios.instructions [jobs] [groups] [--own-keys]`. Without the option, keys are placed as the SDK's are.

Needs valgrind, and about a minute. A node on RocksDB is called through its whole API, without sockets. Its clocks stand still and it makes
no fsyncs, because timers and the timing of batches would make the counts depend on the speed of the run. Counts underrate what waits for
memory, RocksDB above all.

`--loads [LOAD ...]` instead counts requests from their bytes to those of their responses, with fsyncs.
`benchmarks/harness/request_loads.py` describes the loads.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

import msgspec
from multidict import CIMultiDict

from benchmarks.harness.client import a_job
from benchmarks.harness.common import ROOT, BenchmarkFailed, print_table, temporary_directory
from tests.harness.http import Body
from wheelsched.api import Api
from wheelsched.api.context.request import Response
from wheelsched.core.limits import RETRY_KEY_PREFIX
from wheelsched.core.placed_keys import PLACE_HEADER
from wheelsched.core.settings import Settings
from wheelsched.model import keys
from wheelsched.node.build import open_alone
from wheelsched.runtime.clock import VirtualClock
from wheelsched.runtime.logs import setup_logs
from wheelsched.store.rocks import RocksStore

LONE_SHARE: Final = 10  # one by one, a tenth of the jobs will do
_TOKEN: Final = re.compile(rb'"lease_token":("[^"]+")')
# uvloop reads the time in C, where it cannot be replaced.
_STOPPED_LOOP: Final = "import time; time.monotonic = time.perf_counter = lambda: 1.0; import asyncio as loop"
_PLACE: Final = re.compile(PLACE_HEADER.encode() + rb": (\w+)")


class UnsyncedStore(RocksStore):
    async def sync(self) -> None:
        await asyncio.sleep(0)


def count_phases(module: str, arguments: str, *, stops_time: bool = False, package: str = "scenarios") -> list[tuple[str, float]]:
    """Run a scenario's `run_phases(folder, arguments)` under valgrind. Return the name and the instructions per job of each phase."""
    if shutil.which("valgrind") is None:
        sys.exit("this needs valgrind; on Debian: apt-get install valgrind")
    with temporary_directory() as folder:
        valgrind = [
            "valgrind",
            f"--log-file={folder}/log",
            "--tool=callgrind",
            "--instr-atstart=no",
            "--dump-before=getppid",
            "--toggle-collect=__vsnprintf_internal",  # RocksDB formats its statistics on a timer, which may fire in any phase
            "--collect-atstart=yes",
            f"--callgrind-out-file={folder}/count",
        ]
        loop = _STOPPED_LOOP if stops_time else "import uvloop as loop"
        code = f"{loop}; import benchmarks.{package}.{module} as it; loop.run(it.run_phases({str(folder)!r}, {arguments}))"
        told = subprocess.check_output(
            [*valgrind, sys.executable, "-c", code], cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": "1"}, text=True
        )
        cells = []
        for number, line in enumerate(told.splitlines(), 1):
            count, _, name = line.partition(" ")
            (total,) = re.findall(r"^totals: (\d+)", (folder / f"count.{2 * number}").read_text(), re.MULTILINE)
            cells.append((name, int(total) / int(count)))
    return cells


def main(jobs: int = 4_000, groups: int = 32, *, own_keys: bool = False) -> None:
    counts = count_phases("instructions", f"{jobs}, {groups}, own_keys={own_keys}", stops_time=True)
    cells = [(name, f"{count / 1_000:.1f}") for name, count in counts]
    print_table(
        f"{jobs:,} jobs with {'their own' if own_keys else 'placed'} keys, {groups} groups",
        ("", "thousand instructions a job"),
        cells,
        right=(1,),
    )


def count_loads(loads: list[str]) -> None:
    counts = count_phases("request_loads", repr(loads), stops_time=True, package="harness")
    cells = [(name, f"{count / 1_000:.1f}") for name, count in counts]
    print_table("Requests on open connections", ("", "thousand instructions a job"), cells, right=(1,))


async def run_phases(folder: str, jobs: int, groups: int, *, own_keys: bool) -> None:
    """Under valgrind, which writes a count at each `getppid`: before a phase and after it. Prints jobs and name of each."""
    setup_logs(level="error", format="text")
    settings = msgspec.convert(
        {"node": {"data_dir": folder}, "scheduler": {"loop_lag_max_ms": 100_000}, "cluster": {"group_count": groups}}, Settings
    )
    store = UnsyncedStore(Path(folder, "data"), settings.store)
    node = await open_alone(settings, store=store, clock=VirtualClock(1_800_000_000_000), rng=random.Random(1))
    running, api, prefix = asyncio.create_task(node.run()), Api(node), ""

    async def call(path: str, body: bytes, key: str = "") -> Response:
        response, _ = await api.handle("POST", path, CIMultiDict({"Idempotency-Key": key} if key else {}), Body(body))
        if response.status >= 300:
            raise BenchmarkFailed(response.body.decode())
        return response

    async def create(names: Iterator[str], size: int) -> None:
        nonlocal prefix
        for name in names:
            response = await call(*_creating(prefix + name, size))
            if not own_keys and (found := _PLACE.search(b"".join(response.headers))):
                prefix = f"{RETRY_KEY_PREFIX}{found[1].decode()} "

    async def work(_names: object, size: int) -> None:
        while tokens := _TOKEN.findall((await call("/v1/queues/q:claim", b'{"max":%d}' % size)).body):
            await call(
                "/v1/attempts:complete",
                b'{"completions":[%b]}' % b",".join([b'{"token":%b,"outcome":"succeeded"}' % each for each in tokens]),
            )

    for way, count, size, callers in (
        ("", 200, 100, 1),
        ("", 20, 1, 1),
        ("batches of 100", jobs, 100, 8),
        ("batches of 10", jobs // 2, 10, 3),
        ("one by one", jobs // LONE_SHARE, 1, 32),
    ):
        names = iter([f"{count}-{size}-{number}" for number in range(count // size)])
        for name, phase in (("create", create), ("claim and complete", work)):
            if way:  # else it only warms up
                await asyncio.to_thread(subprocess.run, ["vgdb", f"--pid={os.getpid()}", "instrumentation", "on"], capture_output=True)
                os.getppid()
            await asyncio.gather(*(phase(names, size) for _ in range(callers)))
            store.scan(keys.STATE, b"", b"", 1)  # so that rows which wait are written, and counted
            if way:
                os.getppid()
                print(count, f"{name}, {way}")
    node.stop()
    await running


def _creating(key: str, size: int) -> tuple[str, bytes, str]:
    if size == 1:
        return "/v1/jobs", a_job("q", 0), key
    return "/v1/jobs:batch", _batch(size).replace(b"KEY", key.encode()), ""


@cache
def _batch(size: int) -> bytes:
    jobs = [b'%b,"idempotency_key":"KEY-%d"}' % (a_job("q", 0)[:-1], index) for index in range(size)]
    return b'{"jobs":[%b]}' % b",".join(jobs)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", type=int, nargs="?", default=4_000, help="a multiple of 100 (4,000)")
    parser.add_argument("groups", type=int, nargs="?", default=32, help="Raft groups (32)")
    parser.add_argument("--own-keys", action="store_true", help="send keys that the caller chose, which the server hashes")
    parser.add_argument("--loads", nargs="*", metavar="LOAD", help="count these loads instead, such as single16+labels, or the usual ones")
    options = parser.parse_args()
    if options.loads is None:
        main(options.jobs, options.groups, own_keys=options.own_keys)
    else:
        count_loads(options.loads)
