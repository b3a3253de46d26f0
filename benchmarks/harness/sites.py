"""For a cluster that spans zones: a steady load with an SDK worker, and the nodes' logs as events."""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

import structlog

from benchmarks.harness.common import BenchmarkFailed, Figure
from tests.harness.regions import SiteCluster
from wheelsched.client import NewJob
from wheelsched.core.errors import WheelschedError
from wheelsched.worker import App, Job

JOBS_A_CALL: Final = 5
PRODUCERS: Final = 4
LEASE_S: Final = 15.0
DRAIN_S_MAX: Final = 120.0


def tell(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr, flush=True)


def events(cluster: SiteCluster, names: Sequence[str], event: str, *, since_s: float) -> Iterator[dict[str, Any]]:
    """Yield the log lines of one kind that these nodes wrote after a Unix time. Each gets its own time as `at_s`."""
    for name in names:
        for line in cluster.nodes[name].log().splitlines():
            if f'"{event}"' in line and (found := json.loads(line))["event"] == event:
                found["at_s"] = datetime.fromisoformat(found["timestamp"]).timestamp()
                if found["at_s"] >= since_s:
                    yield found


@dataclass(slots=True)
class SteadyLoad:
    """What became of the jobs of `steady_load`.

    `runs`: how often the worker ran each attempt, by job id and attempt number.
    `lost`: acknowledged jobs that did not succeed in the end.
    `doubled`: jobs whose history has two successes, or of which one attempt was run twice.
    """

    acknowledged: set[str] = field(default_factory=set)
    runs: Counter[tuple[str, int]] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    lost: int = 0
    doubled: int = 0

    def figures(self, name: str) -> list[Figure]:
        if not self.acknowledged:
            raise BenchmarkFailed("no job was acknowledged")
        retried = sum(attempt > 1 for _, attempt in self.runs)
        return [
            Figure(f"{name}: jobs lost", self.lost, "jobs", 0, f"of {len(self.acknowledged):,}; failed creates: {dict(self.errors) or 0}"),
            Figure(f"{name}: successes doubled", self.doubled, "jobs", 0, f"{retried} attempts after an expired lease"),
        ]


@asynccontextmanager
async def steady_load(cluster: SiteCluster, names: Sequence[str], queue: str, per_s: float) -> AsyncIterator[SteadyLoad]:
    """Create and run jobs while the block runs, and account for them afterwards. The SDK is given the addresses of all `names`."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))  # the worker logs every attempt
    load, is_over = SteadyLoad(), asyncio.Event()
    app = App([cluster.nodes[name].url for name in names], slots=50, lease_s=LEASE_S, wait_s=5)

    @app.task(queue)
    async def run(job: Job) -> None:
        load.runs[job.job_id, job.attempt] += 1

    async def produce() -> None:
        async with cluster.client(names) as client:
            next_s = time.monotonic()
            while not is_over.is_set():
                for answer in await client.jobs.create_many([NewJob(queue)] * JOBS_A_CALL, return_errors=True):
                    if isinstance(answer, WheelschedError):
                        load.errors[answer.code] += 1
                    else:
                        load.acknowledged.add(answer.job_id)
                next_s = max(next_s + JOBS_A_CALL * PRODUCERS / per_s, time.monotonic() - 1.0)
                await asyncio.sleep(max(0.0, next_s - time.monotonic()))

    async with asyncio.TaskGroup() as tasks, cluster.client(names) as client:
        tasks.create_task(app.serve(token=cluster.token))
        producers = [tasks.create_task(produce()) for _ in range(PRODUCERS)]
        yield load
        is_over.set()
        await asyncio.wait(producers)
        missing, give_up_s = load.acknowledged, time.monotonic() + DRAIN_S_MAX
        while missing and time.monotonic() < give_up_s:
            await asyncio.sleep(1)
            with suppress(WheelschedError):
                missing = missing - {job.job_id async for job in client.jobs.iterate(queue=queue, status="SUCCEEDED")}
        app.stop()
        doubled = {job_id for (job_id, _), count in load.runs.items() if count > 1}
        for job_id in {job_id for job_id, attempt in load.runs if attempt > 1}:
            if sum(attempt.outcome == "succeeded" for attempt in await client.jobs.attempts(job_id)) > 1:
                doubled.add(job_id)
        load.lost, load.doubled = len(missing), len(doubled)
