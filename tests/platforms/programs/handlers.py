"""The application of the workers in these tests."""

import asyncio
import json
import logging
import os
import subprocess
import sys
import time
from pathlib import Path

from wheelsched.worker import App, SoftTimeout

app = App(**json.loads(os.environ.get("APP_OPTIONS", "{}")))
VERSION = "first"


def echo_when_told(job):
    """Announce the attempt, wait for the file `finish`, and then print, log and return the payload."""
    Path(f"{job.queue}.started").write_text(str(os.getpid()))
    while not Path("finish").exists():
        time.sleep(0.05)
    print(f"{job.queue} printed {job.payload}", flush=True)
    logging.warning("%s logged %s", job.queue, job.payload)
    return job.payload


@app.task("thread")
def in_thread(job):
    return echo_when_told(job)


@app.task("coroutine")
async def in_coroutine(job):
    return await asyncio.to_thread(echo_when_told, job)


@app.task("process", processes=True)
def in_process(job):
    return echo_when_told(job)


@app.task("version")
def version(job):
    return VERSION


@app.task("soft", processes=True, soft_timeout_s=5, timeout_s=600)
def sleep_until_soft_timeout(job):
    try:
        time.sleep(600)
    except SoftTimeout:
        return "interrupted"


@app.task("program")
def run_program(job):
    code = "import os, pathlib, time; pathlib.Path('program.started').write_text(str(os.getpid())); time.sleep(600)"
    subprocess.run([sys.executable, "-c", code], check=True)
