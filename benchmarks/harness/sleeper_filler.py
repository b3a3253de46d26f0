"""Fills a queue up to COUNT sleepers: `python -m benchmarks.harness.sleeper_filler DIRECTORY QUEUE COUNT SECONDS`.

It runs a stopped node in this process, and proposes the commands that a worker's requests would, in batches. Waits and releases have no
batch requests, so HTTP would more than double the cost. It stops early after SECONDS, and prints the counts and its costs as JSON.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Iterator
from itertools import groupby
from typing import Final

from benchmarks.harness.client import run_loop
from benchmarks.harness.common import BenchmarkFailed
from tests.harness.http import call, open_api
from wheelsched.api.handlers.attempts import parse_token
from wheelsched.cli.processes.serve import tune_gc
from wheelsched.core.ids import GROUP_COUNT_DEFAULT, group_of, keyed_job_id
from wheelsched.core.limits import CLAIM_JOBS_MAX
from wheelsched.logformat import LEVELS, configure_structlog
from wheelsched.model.commands import AnyCommand, BeginWait, Create, ReleaseLease
from wheelsched.model.rows import JobSpec, encode_spec
from wheelsched.node import Node, open_node
from wheelsched.runtime.cache_sizes import fit_caches, load_fitted_settings
from wheelsched.runtime.memory_limit import MemoryLimitReader
from wheelsched.runtime.memory_use import process_bytes

WAIT_NAME: Final = "paid"
_TENANT: Final = "default"
_YEAR_MS: Final = 365 * 86_400_000
_ROUND_JOBS: Final = 1_000
_PAYLOAD: Final = json.dumps({"text": "x" * 488}).encode()


async def propose(node: Node, commands: list[AnyCommand]) -> None:
    for reply in await node.propose_many(commands):
        if reply.refusal:
            raise BenchmarkFailed(f"a command was rejected with {reply.refusal}: {reply.detail}")


def rounds_of_ids(count: int) -> Iterator[list[bytes]]:
    """Yield `count` new job ids, in lists that each belong to one group, so that their commands share few log entries."""

    def group(job_id: bytes) -> int:
        return group_of(job_id, GROUP_COUNT_DEFAULT)

    step = _ROUND_JOBS * GROUP_COUNT_DEFAULT
    for first in range(0, count, step):
        job_ids = [keyed_job_id(_TENANT, os.urandom(16).hex()) for _ in range(min(count - first, step))]
        for _, of_group in groupby(sorted(job_ids, key=group), group):
            yield list(of_group)


async def put_to_sleep(node: Node, queue: str, job_ids: list[bytes]) -> None:
    spec, count = encode_spec(JobSpec()), len(job_ids)
    await propose(node, [Create(job_id, _TENANT, queue, 1, -1, 0, 0, 0, spec, _PAYLOAD) for job_id in job_ids])
    leases: list[tuple[bytes, int, int]] = []
    while len(leases) < count:
        jobs = (await call(node, "POST", f"/v1/queues/{queue}:claim", {"max": CLAIM_JOBS_MAX, "lease_s": 600, "wait_s": 30}))["jobs"]
        if not jobs:
            raise BenchmarkFailed(f"only {len(leases)} of {count} jobs could be claimed")
        leases += [parse_token(job["lease_token"]) for job in jobs]
    await propose(node, [BeginWait(*lease, WAIT_NAME, _YEAR_MS, _TENANT) for lease in leases])
    await propose(node, [ReleaseLease(*lease, tenant=_TENANT, delay_ms=1_000) for lease in leases])


async def fill(directory: str, queue: str, count: int, seconds_max: float) -> dict[str, float]:
    end_s, size_bytes = time.monotonic() + seconds_max, MemoryLimitReader().read().size_bytes
    overrides: dict[str, str | int] = {"node.data_dir": directory, "cluster.group_count": GROUP_COUNT_DEFAULT}
    settings = load_fitted_settings(None, size_bytes, overrides=overrides)
    node = await open_node(settings, caches=fit_caches(settings, size_bytes))
    open_api(node)
    tune_gc()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(node.run())
        found = sum(node.dispatcher.queues.ensure(_TENANT, queue).cells)
        while not (node.readiness().ready and (node.dispatcher.is_loaded or found >= count or time.monotonic() >= end_s)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        added, cpu_before_s = 0, time.process_time()
        for job_ids in rounds_of_ids(count - found):
            if found + added and time.monotonic() >= end_s:
                break
            await put_to_sleep(node, queue, job_ids)
            added += len(job_ids)
        cost = {"found": found, "added": added, "cpu_s": time.process_time() - cpu_before_s, "memory_bytes": process_bytes(os.getpid())}
        node.drain()
        node.stop()
    return cost


def main(directory: str, queue: str, count: str, seconds_max: str) -> None:
    configure_structlog(LEVELS["warning"], "text", sys.stderr)
    print(json.dumps(run_loop(fill(directory, queue, int(count), float(seconds_max)))))


if __name__ == "__main__":
    main(*sys.argv[1:])
