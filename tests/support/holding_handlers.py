"""Handlers that hold a variable and end as their payload says, in a worker without a garbage collector.

A handler creates the file `JOB_ID.held` once it has the variable, and a weak reference creates `JOB_ID.freed` when the variable dies.
The hook writes the traceback that it sees to `JOB_ID.hook`.
"""

import asyncio
import gc
import os
import time
import traceback
import weakref
from contextlib import suppress
from pathlib import Path

from wheelsched.client import Client
from wheelsched.worker import App, Fatal, Retry, Snooze, SoftTimeout, current_job
from wheelsched.worker.running import attempts

gc.disable()
attempts.ABANDON_S = 2.0
app = App(lease_s=6, grace_s=1)


class Download:
    pass


def hold(job):
    job.state.download = download = Download()
    weakref.finalize(download, Path(f"{job.job_id}.freed").touch).atexit = False
    Path(f"{job.job_id}.held").touch()
    return download


def plain_hook(job):
    try:
        yield
    except Exception:
        if not record_traceback(job):
            raise


async def async_hook(job):
    try:
        yield
    except Exception:
        if not record_traceback(job):
            raise


def record_traceback(job):
    """Write down the exception that is being handled, and replace it or return whether the hook should swallow it."""
    Path(f"{job.job_id}.hook").write_text(traceback.format_exc())
    if "replace" in job.labels:
        raise Fatal("the hook gives up")
    return "swallow" in job.labels


if os.environ["HOOK"] != "none":
    app.around(plain_hook if os.environ["HOOK"] == "plain" else async_hook)


def connect(download):
    raise ConnectionError(download)


def lose_lease(job):
    with Client() as client:
        client.complete(job.lease_token, "succeeded")


def end(job, how, download):
    """End the attempt in one of the ways that need no waiting."""
    if how == "lose the lease":
        lose_lease(job)
    if how == "succeed":
        return None
    if how == "return an unencodable result":
        return download
    if how == "raise a kept error":  # The frame and the error refer to each other, as in many retry loops.
        try:
            connect(download)
        except ConnectionError as error:
            last = error
        raise last
    if how in ("raise from a cause", "raise a group"):
        try:
            connect(download)
        except ConnectionError as error:
            kept = error
        if how == "raise a group":
            raise ExceptionGroup("several", [kept])
        raise ValueError from kept
    if how == "exit":
        raise SystemExit(3)
    if how in CHOICES:
        raise CHOICES[how]()
    return connect(download)


WAITS = ("wait", "wait, without its lease", "catch the soft timeout")
CHOICES = {"give up": Fatal, "retry": Retry, "snooze": lambda: Snooze(600), "postpone": lambda: Snooze(600, count=False)}


@app.function("process", name="plain", processes=True)
def blocking(how):
    download = hold(job := current_job())
    if how == "fail in a step":
        job.step_blocking("connect", lambda: connect(download))
    if how == "fail to save":
        job.step_blocking("connect", lambda: download)
    if how == "outlive":
        while not exists(f"{job.job_id}.abandoned"):
            time.sleep(0.01)
        end(job, "raise a kept error", download)
    if how == "wait, without its lease":
        lose_lease(job)
    if how in WAITS:
        with suppress(SoftTimeout if how == "catch the soft timeout" else ()):
            while True:
                job.raise_if_stopped()
                time.sleep(0.01)
        return None
    return end(job, how, download)


def exists(name):
    return Path(name).exists()


async def connect_async(download):
    await asyncio.sleep(0)
    connect(download)


@app.function("coroutine", name="plain")
async def awaiting(how):
    download = hold(job := current_job())
    await asyncio.sleep(0)
    if how == "fail in a step":
        await job.step("connect", lambda: connect_async(download))
    if how == "fail to save":
        await job.step("connect", lambda: download)
    if how == "fail in a task group":
        async with asyncio.TaskGroup() as group:
            group.create_task(job.step("connect", lambda: connect_async(download)))
    if how == "fail in a thread":
        await asyncio.to_thread(connect, download)
    if how == "reach its own deadline":
        async with asyncio.timeout(0):
            await asyncio.Event().wait()
    if how == "outlive":
        while not exists(f"{job.job_id}.abandoned"):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)
        end(job, "raise a kept error", download)
    if how == "wait, without its lease":
        lose_lease(job)
    if how in WAITS:
        with suppress(SoftTimeout if how == "catch the soft timeout" else ()):
            await asyncio.Event().wait()
        return None
    return end(job, how, download)


app.function("thread", name="plain")(blocking)
app.function("thread", name="soft", soft_timeout_s=0.2)(blocking)
app.function("coroutine", name="soft", soft_timeout_s=0.2)(awaiting)
app.function("process", name="soft", soft_timeout_s=1, processes=True)(blocking)
