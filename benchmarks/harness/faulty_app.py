"""The application that `scenarios/worker_faults.py` runs. A job's payload names the fault that its handler commits, if any."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import subprocess
import sys
import threading
from contextlib import suppress

from wheelsched.worker import App, Job
from wheelsched.worker.running import attempts

SLOTS = 32
MEMORY_MB_MAX = 200
PROCESS_MEMORY_MB_MAX = 100
LEAK_MB = 24

attempts.ABANDON_S = float(os.environ.get("FAULTS_ABANDON_S", attempts.ABANDON_S))
app = App(slots=SLOTS, max_memory_mb=MEMORY_MB_MAX, max_memory_mb_per_process=PROCESS_MEMORY_MB_MAX, max_jobs_per_process=1_000)
leaked: list[object] = []
everyone = asyncio.Barrier(SLOTS)


def commit(job: Job) -> None:
    match job.payload:
        case {"fault": "hang"}:
            threading.Event().wait()
        case {"fault": "hang in a program", "marker": marker}:
            subprocess.run(["sh", "-c", f"sleep {marker} & wait"], check=True)
        case {"fault": "raise"}:
            raise KeyError("the-cause")
        case {"fault": "segfault"}:
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            os.kill(os.getpid(), signal.SIGSEGV)
        case {"fault": "sys.exit"}:
            sys.exit(3)
        case {"fault": "os._exit"}:
            os._exit(3)
        case {"fault": "leak memory"}:
            leaked.append(b"x" * LEAK_MB * 2**20)
        case {"fault": "leak a program", "marker": marker}:
            leaked.append(subprocess.Popen(["sleep", marker]))


@app.task("thread")
def in_thread(job: Job) -> None:
    commit(job)


@app.task("process", processes=True)
def in_process(job: Job) -> None:
    commit(job)


@app.task("async")
async def in_coroutine(job: Job) -> None:
    match job.payload:
        case {"fault": "hang"}:
            await asyncio.Event().wait()
        case {"fault": "hang in a thread"}:
            await asyncio.to_thread(threading.Event().wait)
        case {"fault": "hang despite cancellation"}:
            while True:
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(3600)
        case _:
            commit(job)


@app.task("roll-call")
async def roll_call(job: Job) -> None:
    """Finish only when every slot runs one of these jobs at the same time."""
    await everyone.wait()
