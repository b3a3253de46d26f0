"""The Python worker of `scenarios/batches.py`. It prints its measurements as JSON, and `batch_worker.cjs` does the same in Node.js.

python -m benchmarks.harness.batch_worker plain|batch URL JOBS SOCKET_DIRECTORY PORT
python -m benchmarks.harness.batch_worker controls URL
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final

import asyncpg

from wheelsched.logformat import LEVELS, configure_structlog
from wheelsched.worker import App, Job

_ONE: Final = "INSERT INTO readings VALUES ($1, $2, $3) ON CONFLICT DO NOTHING"
_MANY: Final = "INSERT INTO readings SELECT * FROM unnest($1::bigint[], $2::text[], $3::float8[]) ON CONFLICT DO NOTHING"
_COLUMNS: Final = ("id", "sensor", "value")


async def insert_rows(kind: str, url: str, jobs: int, directory: str, port: int) -> dict[str, float]:
    app, calls = App(url, slots=400), 0
    pool = await asyncpg.create_pool(host=directory, port=port, user="bench", database="postgres", min_size=10, max_size=10, reset=_keep)

    async def insert_one(job: Job) -> None:
        nonlocal calls
        calls += 1
        await pool.execute(_ONE, *(job.payload[column] for column in _COLUMNS))

    async def insert_many(jobs: list[Job]) -> None:
        nonlocal calls
        calls += 1
        rows = [job.payload for job in jobs]
        await pool.execute(_MANY, *([row[column] for row in rows] for column in _COLUMNS))

    if kind == "batch":
        app.batch("rows", max_size=100)(insert_many)
    else:
        app.task("rows")(insert_one)
    began_s, cpu_s = time.monotonic(), time.process_time()
    serving = asyncio.create_task(app.serve())
    await _until(lambda: app.statistics().succeeded >= jobs or serving.done(), 0.01)
    cost = {"elapsed_s": time.monotonic() - began_s, "cpu_s": time.process_time() - cpu_s, "calls": calls}
    app.stop()
    await serving
    await pool.close()
    return cost


async def _keep(_connection: object) -> None:
    """Skip the pool's reset of a connection, which would cost a plain handler a second query for each row."""


async def time_controls(url: str) -> dict[str, list[float]]:
    app, gate, times_ms = App(url, slots=1), asyncio.Event(), defaultdict[str, list[float]](list)

    @app.task("rows")
    async def hold(job: Job) -> None:
        await gate.wait()

    async def timed(name: str, change: Callable[[], object], running: int) -> None:
        began_s = time.perf_counter()
        change()
        await _until(lambda: app.statistics().running == running, 0.0005)
        times_ms[name].append((time.perf_counter() - began_s) * 1000)

    app.pause()
    serving = asyncio.create_task(app.serve())
    for _ in range(15):
        await timed("resume, until a job runs", app.resume, 1)
        await timed("concurrency 1 to 50, until 50 run", lambda: setattr(app, "slots", 50), 50)
        await timed("concurrency 50 to 1, the call", lambda: setattr(app, "slots", 1), 50)
        await timed("pause, the call", app.pause, 50)
        gate.set()
        await _until(lambda: not (app.statistics().running or app.statistics().reporting), 0.001)
        gate.clear()
    app.stop()
    await serving
    return times_ms


async def _until(holds: Callable[[], Any], every_s: float) -> None:
    while not holds():  # noqa: ASYNC110
        await asyncio.sleep(every_s)


def main(kind: str, url: str, *rest: str) -> None:
    configure_structlog(LEVELS["info"], "text", sys.stderr)
    measuring = time_controls(url) if kind == "controls" else insert_rows(kind, url, int(rest[0]), rest[1], int(rest[2]))
    print(json.dumps(asyncio.run(measuring)))


if __name__ == "__main__":
    main(*sys.argv[1:])
