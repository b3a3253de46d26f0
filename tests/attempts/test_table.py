"""Runs every cell of sdk/attempt_outcomes.toml on real workers. The node's clock stands still, so no job gets a second attempt."""

import asyncio
import os
import signal
import subprocess
import sys
import tomllib
from contextlib import suppress
from pathlib import Path

import pytest

from tests.attempts import handlers
from tests.harness import typescript
from wheelsched.testing import open_test_node

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

ROOT = Path(__file__).parents[2]
TABLE = tomllib.loads((ROOT / "sdk/attempt_outcomes.toml").read_text())
SIGNALS = {"sigterm": (os.kill, signal.SIGTERM), "ctrl-c": (os.killpg, signal.SIGINT)}
DJANGO_SIGNALS = {"SUCCEEDED": "SUCCESSFUL", "DEAD": "FAILED", "CANCELLED": "FAILED"}
RETRY = {"max_attempts": 6, "initial_backoff_s": 86_400, "max_backoff_s": 86_400}
WAIT_S = 120


def cells_of(runtime, ending):
    """Return the expected outcome for each (reaction, is_acknowledged)."""
    row = {reaction: cell for reaction, cell in TABLE["endings"][ending].items() if reaction != "title"}
    for difference in TABLE["differences"]:
        if runtime in difference["runtimes"] and ending in difference["endings"]:
            row |= dict.fromkeys(difference.get("reactions", row), difference.get("cell", ()))
    if runtime == "exec":  # A program cannot acknowledge its job.
        row = {reaction: cell[:1] for reaction, cell in row.items()}
    return {(reaction, bool(index)): outcome for reaction, cell in row.items() for index, outcome in enumerate(cell)}


def half_of(cells, ending):
    """Keep one cell of each reaction, alternating between acknowledged and other attempts along both the row and the column."""
    row = list(TABLE["endings"]).index(ending)
    reactions = dict.fromkeys(reaction for reaction, _ in cells)
    omitted = {(reaction, bool(index % 2)) for index, reaction in enumerate(reactions, row)}
    return {cell: outcome for cell, outcome in cells.items() if cell not in omitted}


def status_of(job):
    """Return a job's status, counting a retry whose random backoff has passed as RETRYING."""
    return "RETRYING" if job.status == "QUEUED" and job.attempt else job.status


def outcome_of(job):
    seen = {"status": status_of(job), "uses_attempt": job.attempt == 1}
    if job.status == "DEAD":
        seen["error_type"] = job.last_error.get("type")
    return next((name for name, outcome in TABLE["outcomes"].items() if outcome == seen), str(seen))


class Trial:
    """Plays the table in one runtime, row by row."""

    def __init__(self, runtime, node, folder):
        self.runtime, self.node, self.folder = runtime, node, folder
        self.worker = None
        self.played = []
        self.problems = []

    def start_worker(self):
        app = "wheelsched.django.worker:app" if self.runtime == "django" else f"tests.attempts.handlers:{self.runtime}"
        command = [sys.executable, "-m", "wheelsched.worker", app]
        if self.runtime == "node.js":
            command = ["node", Path(__file__).with_name("handlers.cjs"), self.folder / "sdk"]
        if self.runtime == "exec":
            options = ["--slots", "10", "--grace", "1s", "--lease-s", "9"]
            command = [
                sys.executable,
                "-m",
                "wheelsched.cli",
                "exec",
                "cells",
                *options,
                "--",
                "sh",
                Path(__file__).with_name("handlers.sh"),
            ]
        env = {**os.environ, "WHEELSCHED_URL": self.node.url, "DJANGO_SETTINGS_MODULE": "tests.attempts.django_settings"}
        with (self.folder / f"{self.runtime}.log").open("a") as log:
            self.worker = subprocess.Popen(command, cwd=ROOT, env=env, stdout=log, stderr=log, start_new_session=True)

    def has_exited(self):
        return self.worker is not None and self.worker.poll() is not None

    def queue_of(self, ending):
        return ending if ending in handlers.QUEUES and self.runtime != "exec" else "cells"

    async def create(self, ending, reaction, is_acknowledged):
        path = self.folder / f"{self.runtime} {ending} {reaction}{' acknowledged' * is_acknowledged}"
        payload = {"ending": ending, "reaction": reaction, "is_acknowledged": is_acknowledged, "path": str(path)}
        if self.runtime == "django":
            payload = {"task": "tests.attempts.tasks.play", "args": [payload], "kwargs": {}}
        if self.runtime == "exec":
            payload = f"{ending} {reaction} {path}"
        queue, timeout_s = self.queue_of(ending), 3 if ending in ("timeout", *handlers.UNREACHED) else 600
        return (await self.node.client.jobs.create(queue, payload, retry=RETRY, timeout_s=timeout_s)).job_id, path

    async def play(self, ending):
        cells = cells_of(self.runtime, ending)
        if self.runtime == "pool" and ending not in handlers.SINGLE_STEPS and not os.environ.get("WHEELSCHED_TEST_ALL"):
            cells = half_of(cells, ending)  # Most of these cells cost a new process. Threads play them all, with the same handler.
        jobs = [(*await self.create(ending, *cell), expected) for cell, expected in cells.items()]
        if not jobs:
            return
        async with asyncio.timeout(WAIT_S), asyncio.TaskGroup() as working:
            if self.runtime == "test-node":
                for index in range(len(jobs)):
                    is_thread = index % 3 or ending in handlers.UNREACHED
                    working.create_task(self.node.work_off(handlers.thread if is_thread else handlers.coroutine))
            elif self.worker is None or self.has_exited():
                self.start_worker()
            if ending in ("cancel", "lost-lease", *SIGNALS):
                await self.wait(lambda: all(path.exists() for _, path, _ in jobs))
                await self.interrupt(ending, [job_id for job_id, _, _ in jobs])
            if ending in handlers.UNREACHED:
                await self.wait(lambda: all(path.exists() for _, path, _ in jobs))
                await self.outlast(ending, [path for _, path, _ in jobs])
            for job_id, _, _ in jobs:
                while not self.has_exited() and await self.is_unfinished(job_id):  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
        if self.has_exited() and self.worker.returncode:
            self.problems.append(f"{self.runtime} {ending}: the worker exited with {self.worker.returncode}")
        self.played += jobs
        if ending in SIGNALS:
            await self.check()
        elif (self.runtime, ending) == ("exec", "lost-lease"):  # The other rows need its only queue.
            await self.interrupt("sigterm", [])
            await self.check()
            await self.node.client.queues.resume("cells")

    async def is_unfinished(self, job_id):
        return status_of(await self.node.client.jobs.get(job_id)) in ("QUEUED", "RUNNING", "CANCEL_REQUESTED")

    async def wait(self, condition):
        while not condition() and not self.has_exited():  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def interrupt(self, ending, job_ids):
        if ending == "cancel":
            for job_id in job_ids:
                await self.node.client.jobs.cancel(job_id)
        elif ending == "lost-lease":
            await self.node.client.queues.pause(self.queue_of(ending))
            for job_id in job_ids:
                while (await self.node.client.jobs.get(job_id)).status == "RUNNING":
                    await self.node.advance(s=600)
        elif not self.has_exited():
            send, number = SIGNALS[ending]
            send(self.worker.pid, number)
            await self.wait(self.has_exited)

    async def outlast(self, ending, paths):
        """Move the node's clock past the timeout or the overtime. The latter is longer than a lease, too."""
        if ending == "overtime":
            await self.node.client.queues.pause(ending)
        await self.node.advance(s=65 if ending == "overtime" else 5)
        for path in paths:
            path.with_name(f"{path.name}.go").touch()

    async def check(self):
        """Compare the jobs with the table. Call this when no worker runs, so that a late report would have arrived."""
        while self.played:
            job_id, path, expected = self.played.pop(0)
            job = await self.node.client.jobs.get(job_id)
            seen = outcome_of(job)
            if expected.endswith(", saved") and "left" in (job.checkpoint or {}).get("steps", {}):
                seen += ", saved"
            if seen != expected:
                self.problems.append(f"{path.name}: expected {expected}, but got {seen}")
            if self.runtime == "django":
                said = file.read_text() if (file := path.with_suffix(".signal")).exists() else None
                if said != (None if job.queue in ("lost-lease", "overtime") else DJANGO_SIGNALS.get(job.status)):
                    self.problems.append(f"{path.name}: the job is {job.status}, but task_finished said {said}")
            if job.status == "QUEUED":
                await self.node.client.jobs.cancel(job_id)


async def problems_in(runtime, folder):
    async with open_test_node(serve=True) as node:
        trial = Trial(runtime, node, folder)
        try:
            # The rows that move the clock come first, so that no other row's retry becomes due.
            for ending in dict.fromkeys(["lost-lease", *handlers.UNREACHED, *TABLE["endings"]]):
                await trial.play(ending)
            await trial.check()
        finally:
            if trial.worker is not None and not trial.has_exited():
                with suppress(ProcessLookupError):
                    os.killpg(trial.worker.pid, signal.SIGKILL)
                trial.worker.wait()
        return trial.problems


# Most runtimes spend their time waiting, so they share a test.
@pytest.mark.parametrize("runtimes", ["coroutine+thread+django+test-node", "exec", "pool", "node.js"])
async def test_every_cell_has_its_outcome(runtimes, tmp_path):
    if runtimes == "node.js":
        typescript.need_node()
        typescript.run("node_modules/.bin/tsc", "--outDir", tmp_path / "sdk", cwd=ROOT / "sdk/typescript")
    found = await asyncio.gather(*(problems_in(runtime, tmp_path) for runtime in runtimes.split("+")))
    assert not any(found), "\n".join(problem for problems in found for problem in problems)
