"""Ordinary but heavy use of a cluster by one tenant, the *neighbour*, which has the default settings.

It runs in a process of its own with a low priority, so that generating the load does not delay whoever measures its effect. The process
prints an empty line just before the heavy work begins, and a `WorkTime` as JSON when that is done.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, NamedTuple

from benchmarks.harness.client import instant, now_ms, run_loop, sleep_until, until
from benchmarks.harness.common import ROOT, BenchmarkFailed
from benchmarks.harness.tenant_load import PRECISE, TenantLoad, for_each

NEIGHBOUR: Final = 1  # the tenant's number
WORK_S_MAX: Final = 600
_DAY_MS: Final = 86_400_000
# The work is announced this early, so that jobs which are created from then on are due when it begins.
_NOTICE_MS: Final = 1_500


class WorkTime(NamedTuple):
    seconds: float
    what: str


class Neighbour:
    """Each public method is a load, and takes its size. A load with no natural end lasts `seconds`.

    `slack` multiplies the time that is allowed for creating jobs before they are due.
    """

    def __init__(self, load: TenantLoad, seconds: float, slack: float) -> None:
        self._load = load
        self._seconds = seconds
        self._slack = slack
        self._began_at_ms = 0.0

    async def precise_burst(self, count: int) -> WorkTime:
        """SIZE precise jobs are due at once."""
        due_ms = self._time_after_preparing(count, per_s=4_000)
        await self._fill(count, due_ms)
        return await self._start_all(count, due_ms, workers=32)

    async def callback_burst(self, count: int) -> WorkTime:
        """SIZE callbacks to five hosts are due at once."""
        return await self._start_all(count, await self._fill_callbacks(count, hosts=5, delay_s=0.05))

    async def hung_hosts(self, hosts: int) -> WorkTime:
        """SIZE hosts, with 30 callbacks each, never respond."""
        return await self._start_all(hosts, await self._fill_callbacks(hosts * 30, hosts=hosts, delay_s=math.inf))

    async def schedules(self, count: int) -> WorkTime:
        """SIZE schedules, whose runs may not overlap, are due at once."""
        due_ms = self._time_after_preparing(count, per_s=700)
        timing = {"every_s": 3_600, "anchor_at": instant(due_ms), "overlap": "forbid"}

        def schedule(number: int) -> dict[str, Any]:
            return {"name": f"s{number}", "job_template": self._load.template(NEIGHBOUR, PRECISE, is_callback=False), **timing}

        await for_each(_batches(count, 100), lambda batch: self._post("schedules:batch", {"schedules": [*map(schedule, batch)]}), 4)
        return await self._start_all(count, due_ms, workers=8)

    async def deadlines(self, count: int) -> WorkTime:
        """The start deadlines of SIZE jobs pass at once."""
        due_ms = self._time_after_preparing(count, per_s=4_000)
        await self._fill(count, due_ms, lambda _: {"start_deadline_s": 2})
        await self._begin(due_ms)
        await self._wait_none("due", from_ms=due_ms + 2_000)
        return self._elapsed(f"to expire {count:,} jobs, from when they were due")

    async def open_parents(self, count: int) -> WorkTime:
        """SIZE parents are never closed, and expire at once."""
        expiry_ms = self._time_after_preparing(count, per_s=1_500)
        await self._fill(count, now_ms(), lambda _: {"wait_for_children": True, "close_within_s": max((expiry_ms - now_ms()) / 1000, 1)})
        await self._begin(expiry_ms)

        async def are_dead() -> bool:
            return bool(sum((await self._load.must("GET", "/v1/queues/q", NEIGHBOUR, None))["depth"]["DEAD"].values()) >= count)

        await until(are_dead, every_s=0.25)
        return self._elapsed(f"to expire {count:,} parents")

    async def lost_workers(self, count: int) -> WorkTime:
        """A fleet of workers dies, and SIZE leases expire at once."""
        await self._fill(count, now_ms())
        expiry_ms, claimed = self._time_after_preparing(count, per_s=4_000), 0

        async def claim(_: int) -> None:
            nonlocal claimed
            while claimed < count:
                lease_s = max(1, math.ceil((expiry_ms - now_ms()) / 1000))
                response = await self._post("queues/q:claim", {"max": 100, "wait_s": 0.2, "lease_s": lease_s})
                claimed += len(response["jobs"])

        await for_each(range(4), claim)
        await self._begin(expiry_ms)
        await self._wait_none("running", from_ms=expiry_ms)
        return self._elapsed(f"to expire {count:,} leases")

    async def delete_tenant(self, count: int) -> WorkTime:
        """A tenant with SIZE jobs is deleted."""
        path = f"/v1/tenants/t{NEIGHBOUR}"

        async def is_deleted() -> bool:
            return (await self._load.request("GET", path, None))[0] == 404

        await self._fill(count, now_ms() + 200_000)
        await self._begin()
        await self._load.must("DELETE", path, None, None)
        await until(is_deleted, every_s=0.25)
        return self._elapsed(f"to delete {count:,} jobs")

    async def bulk_import(self, callers: int) -> WorkTime:
        """SIZE callers create batches of 1,000 jobs."""
        return await self._repeat(callers, lambda _: self._create(range(1_000), now_ms() + _DAY_MS, lambda _: {}))

    async def big_payloads(self, callers: int) -> WorkTime:
        """SIZE callers create batches of 50 jobs with 60 KB payloads."""

        def payload(_: int) -> dict[str, Any]:
            return {"payload": os.urandom(30_000).hex()}

        return await self._repeat(callers, lambda _: self._create(range(50), now_ms() + _DAY_MS, payload))

    async def dashboards(self, callers: int) -> WorkTime:
        """SIZE callers list and search 100,000 jobs."""
        first_ms = now_ms() + 3_600_000
        await self._fill(100_000, first_ms, lambda n: {"run_at": instant(first_ms + n * 800), "labels": {"user": str(n)}})
        paths = ("jobs?label=user:none", "jobs?limit=1000", "forecast", "overview", "jobs:search?text=0123456789", "events?limit=1000")
        return await self._repeat(callers, lambda n: self._load.must("GET", f"/v1/{paths[n % len(paths)]}", NEIGHBOUR, None))

    async def empty_polls(self, callers: int) -> WorkTime:
        """SIZE workers poll empty queues without waiting."""
        return await self._repeat(callers, lambda n: self._post(f"queues/q{n % 20}:claim", {"max": 1}), per=10_000)

    def _time_after_preparing(self, count: int, *, per_s: int) -> int:
        return math.ceil(now_ms() / 1000 + (4 + count / per_s) * self._slack) * 1000

    async def _post(self, path: str, body: dict[str, Any]) -> Any:
        return await self._load.must("POST", f"/v1/{path}", NEIGHBOUR, body)

    async def _create(self, numbers: range, due_ms: float, options: Callable[[int], dict[str, Any]]) -> None:
        await self._post("jobs:batch", {"jobs": [self._load.job(NEIGHBOUR, PRECISE, due_ms) | options(number) for number in numbers]})

    async def _fill(self, count: int, due_ms: float, options: Callable[[int], dict[str, Any]] = lambda _: {}) -> None:
        await for_each(_batches(count, 1_000), lambda batch: self._create(batch, due_ms, options), 3)

    async def _fill_callbacks(self, count: int, *, hosts: int, delay_s: float) -> int:
        """Create callbacks for new hosts that respond after `delay_s`, and return when they are due."""
        urls = [f"http://127.0.0.1:{await self._load.add_receiver(host, delay_s)}/" for host in range(hosts)]
        due_ms = self._time_after_preparing(count, per_s=3_000)
        await self._fill(count, due_ms, lambda number: {"target": {"type": "http", "url": urls[number % hosts]}})
        return due_ms

    async def _begin(self, at_ms: float | None = None) -> None:
        """Announce the work, and wait until it begins."""
        self._began_at_ms = at_ms or now_ms() + _NOTICE_MS
        if now_ms() > self._began_at_ms - 1_000:
            raise BenchmarkFailed("preparing the load took too long; use an idle machine, or raise --slack")
        await sleep_until(self._began_at_ms - _NOTICE_MS)
        print(flush=True)
        await sleep_until(self._began_at_ms)

    def _elapsed(self, what: str, *, factor: float = 1.0) -> WorkTime:
        return WorkTime((now_ms() - self._began_at_ms) / 1000 * factor, what)

    async def _start_all(self, count: int, due_ms: float, *, workers: int = 0) -> WorkTime:
        for _ in range(workers):
            self._load.add_worker(NEIGHBOUR)
        await self._begin(due_ms)
        await self._load.wait_started(count, WORK_S_MAX)
        return self._elapsed(f"to start {count:,} jobs")

    async def _wait_none(self, kind: str, *, from_ms: float) -> None:
        """Wait until no job is "due", or none is "running"."""

        async def is_none() -> bool:
            return not (await self._load.must("GET", "/v1/demand?queue=q", NEIGHBOUR, None))[kind]

        await sleep_until(from_ms)
        await until(is_none, every_s=0.25)

    async def _repeat(self, callers: int, request: Callable[[int], Awaitable[object]], *, per: int = 100) -> WorkTime:
        await self._begin()
        numbers, end_ms = itertools.count(), now_ms() + self._seconds * 1000
        await for_each(itertools.takewhile(lambda _: now_ms() < end_ms, numbers), request, callers)
        return self._elapsed(f"per {per:,} requests", factor=per / (next(numbers) - 1))


def _batches(count: int, size: int) -> list[range]:
    return [range(first, min(first + size, count)) for first in range(0, count, size)]


@asynccontextmanager
async def running_neighbour(
    name: str, size: int, ports: Iterable[int], *, seconds: float, slack: float
) -> AsyncIterator[asyncio.Task[WorkTime]]:
    """Start a neighbour, and wait until its heavy work is about to begin. Yield a task that ends when that work is done."""
    arguments = json.dumps([name, size, list(ports), seconds, slack])
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", __name__, arguments, stdin=pipe, stdout=pipe, cwd=ROOT)

    async def read_line() -> bytes:
        assert process.stdout is not None
        if not (line := await asyncio.wait_for(process.stdout.readline(), WORK_S_MAX)):
            raise BenchmarkFailed(f"the neighbour {name} failed")
        return line

    async def read_result() -> WorkTime:
        return WorkTime(*json.loads(await read_line()))

    try:
        await read_line()
        async with asyncio.TaskGroup() as tasks:
            yield tasks.create_task(read_result())
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _main(name: str, size: int, ports: list[int], seconds: float, slack: float) -> None:
    os.nice(10)
    neighbour = Neighbour(TenantLoad(ports), seconds, slack)
    print(json.dumps(await getattr(neighbour, name)(size)), flush=True)
    await asyncio.to_thread(sys.stdin.read)  # its hosts and workers stay for as long as the parent measures


if __name__ == "__main__":
    run_loop(_main(*json.loads(sys.argv[1])))
