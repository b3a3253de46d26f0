"""Times signals for `scenarios/sleepers.py`, and prints the milliseconds as JSON. `signal_timer.cjs` does the same in Node.js.

python -m benchmarks.harness.signal_timer python|command URL COUNT

Each time runs from the start of the call or the command until the handler is past its wait. The first signal only warms up.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from typing import Final

from wheelsched.client import AsyncClient
from wheelsched.logformat import LEVELS, configure_structlog
from wheelsched.worker import App, Job

_PAUSE_S: Final = 0.02


async def time_signals(way: str, url: str, count: int) -> list[float]:
    app, continued_s, times_ms = App(url), asyncio.Queue[float](), list[float]()

    @app.task("signalled")
    async def wait(job: Job) -> None:
        await job.wait_for("paid", timeout_s=86_400)
        continued_s.put_nowait(time.perf_counter())

    async with asyncio.TaskGroup() as tasks, AsyncClient(url) as client:
        tasks.create_task(app.serve())
        for _ in range(1 + count):
            job_id = (await client.jobs.create("signalled")).job_id
            while not (await client.jobs.get(job_id)).waiting_for:  # noqa: ASYNC110
                await asyncio.sleep(_PAUSE_S)
            await asyncio.sleep(_PAUSE_S)
            sent_s = time.perf_counter()
            if way == "command":
                command = [sys.executable, "-m", "wheelsched", "jobs", "signal", job_id, "paid", "--url", url]
                await asyncio.to_thread(subprocess.run, command, stdout=subprocess.DEVNULL, check=True)
            else:
                await client.jobs.signal(job_id, "paid")
            times_ms.append(1000 * (await continued_s.get() - sent_s))
        app.stop()
    return times_ms[1:]


def main(way: str, url: str, count: str) -> None:
    configure_structlog(LEVELS["info"], "text", sys.stderr)
    print(json.dumps(asyncio.run(time_signals(way, url, int(count)))))


if __name__ == "__main__":
    main(*sys.argv[1:])
