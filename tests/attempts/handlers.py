"""The handler that plays any cell of the table, as a coroutine and as a plain function. `handlers.cjs` is the same for Node.js.

It creates the file `cell["path"]` once it is ready to be interrupted.
"""

import asyncio
import itertools
import subprocess
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from wheelsched.worker import App, Retry, Snooze, Stopped

QUEUES = ("cells", "soft-timeout", "lost-lease", "overtime")
SETTINGS = {"slots": 16, "lease_s": 12, "grace_s": 6}
STEP_S = 0.2
ITEM_COUNT = 1_000
UNREACHED = ("overtime", "overrun")
SINGLE_STEPS = {"return": lambda: 1, "error": lambda: 1 / 0, "failed-save": lambda: map(print, "not run")}
CHOICES = {"retry": Retry, "snooze": Snooze}


def program(cell):
    return ["sh", "-c", ': > "$0"; exec sleep 600', cell["path"]]


def mark_ready(cell):
    Path(cell["path"]).touch()


@contextmanager
def reacting(cell, ended):
    try:
        yield
    except BaseException as error:
        if cell["reaction"] == "wrap":
            raise RuntimeError("the work has failed") from error
        if cell["reaction"] in CHOICES:
            raise CHOICES[cell["reaction"]](86_400) from error
        if cell["reaction"] not in ("swallow", "finish"):
            raise
    finally:
        ended.set()


async def play_async(job):
    cell, started, ended = job.payload, asyncio.Event(), asyncio.Event()

    async def outlast_the_handler():
        started.set()
        await ended.wait()
        await asyncio.sleep(STEP_S)

    if cell["is_acknowledged"]:
        await job.acknowledge()
    if cell["reaction"] == "leave":
        job.state.left = asyncio.create_task(job.step("left", outlast_the_handler))
        job.state.left.add_done_callback(lambda task: task.cancelled() or task.exception())
        await started.wait()
    with reacting(cell, ended):
        if cell["ending"] in SINGLE_STEPS:
            return await job.step("only", SINGLE_STEPS[cell["ending"]])
        if cell["ending"] == "ctrl-c":
            return await job.step("only", lambda: asyncio.to_thread(subprocess.check_call, program(cell)))
        mark_ready(cell)
        if cell["reaction"] == "tolerate":
            for _ in range(ITEM_COUNT):
                with suppress(Exception):
                    job.raise_if_stopped()
                    await job.save_checkpoint(await asyncio.sleep(STEP_S))
            return None
        for number in itertools.count():
            if cell["reaction"] == "finish":
                await job.save_checkpoint(await asyncio.sleep(STEP_S))
                job.raise_if_stopped()
            else:
                await job.step(str(number), lambda: asyncio.sleep(STEP_S))


def overrun(job, cell):
    """Outlast the timeout without looking at it, and the time that the test then lets pass on the node."""
    path = Path(cell["path"])
    time.sleep(job.remaining_s + STEP_S)
    mark_ready(cell)
    while not Path(f"{path}.go").exists():
        time.sleep(STEP_S)
    if cell["ending"] == "overtime":
        job.save_checkpoint_blocking(1)  # The worker learns from this what its next heartbeat would show.
    if cell["reaction"] == "wrap":
        raise ConnectionError


def play(job, cell=None):
    cell, started, ended = cell or job.payload, threading.Event(), threading.Event()

    def outlast_the_handler():
        with suppress(Exception, Stopped):
            job.step_blocking("left", lambda: (started.set(), ended.wait(), time.sleep(STEP_S)))

    if cell["is_acknowledged"]:
        job.acknowledge_blocking()
    if cell["reaction"] == "leave":
        threading.Thread(target=outlast_the_handler, daemon=True).start()
        started.wait()
    with reacting(cell, ended):
        if cell["ending"] in SINGLE_STEPS:
            return job.step_blocking("only", SINGLE_STEPS[cell["ending"]])
        if cell["ending"] == "ctrl-c":
            return job.step_blocking("only", lambda: subprocess.check_call(program(cell)))
        if cell["ending"] in UNREACHED:
            return overrun(job, cell)
        mark_ready(cell)
        if cell["reaction"] == "tolerate":
            for _ in range(ITEM_COUNT):
                with suppress(Exception):
                    job.raise_if_stopped()
                    job.save_checkpoint_blocking(time.sleep(STEP_S))
            return None
        for number in itertools.count():
            if cell["reaction"] == "finish":
                job.save_checkpoint_blocking(time.sleep(STEP_S))
                job.raise_if_stopped()
            else:
                job.step_blocking(str(number), lambda: time.sleep(STEP_S))


def app_of(handler, **options):
    app = App(**SETTINGS)
    for queue in QUEUES:
        app.task(queue, soft_timeout_s=3 if queue == "soft-timeout" else None, **options)(handler)
    return app


coroutine, thread, pool = app_of(play_async), app_of(play), app_of(play, processes=True)
