"""Steps, acknowledgements and logs with real workers in Python and TypeScript, while workers and nodes are killed.

`WHEELSCHED_TEST_LOG_MB=1000` makes a handler log a whole gigabyte. Run pytest with `-s` to see the figures.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.forks import sdk_fork_server
from tests.harness.process import size
from tests.harness.typescript import install_packed, need_node
from wheelsched.client import Client, JobFailed
from wheelsched.core.errors import StaleLease
from wheelsched.core.ids import format_token, group_of, parse_job_id

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600), pytest.mark.xdist_group("checkpoints_and_logs")]

# Each step records that it ran. Every tenth then kills its worker the first time, which is the worst moment: just before its checkpoint.
# The leases are long, so that a busy machine cannot cost one. The tests shorten those of dead workers.
PYTHON = """
import logging, os, signal, time
from pathlib import Path
from wheelsched.core.errors import PayloadTooLarge
from wheelsched.worker import App, Fatal, JobLogHandler, Snooze

app = App(slots=1, lease_s=600, processes=os.environ["KIND"] == "process")
log = logging.getLogger("shop")
log.propagate = False
log.addHandler(JobLogHandler())

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)

@app.task("steps")
def steps(job):
    def work(number):
        with open("ran", "a+") as file:
            print(number, job.attempt, job.fencing_token, file=file, flush=True)
        if number == 50:
            wait_for("failed-over")
        if number % 10 == 5 and job.attempt == number // 10 + 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return number
    return sum(job.step_blocking(f"step {number}", lambda: work(number)) for number in range(100))

@app.task("once")
def once(job):
    job.acknowledge_blocking()
    log.info("before")
    wait_for("failed-over")
    log.info("after")
    wait_for("never")

@app.task("flood")
def flood(job):
    for number in range(1, job.payload + 1):
        log.info("%-8000d", number)
    raise Fatal("enough")

@app.task("crash")
def crash(job):
    try:
        job.save_checkpoint_blocking({"steps": {}, "x": "x" * 69_983})
    except PayloadTooLarge as error:
        log.warning("%s", error.detail)
    job.acknowledge_blocking()
    if job.checkpoint is None:
        job.step_blocking("first", lambda: 1)
        raise Snooze(0, count=False)
    os.kill(os.getpid(), signal.SIGKILL)

@app.task("slow", processes=False)
async def slow(job):
    import asyncio, structlog
    structlog.get_logger().warning("waiting", order=7)
    await job.acknowledge()
    await asyncio.Event().wait()
"""
TYPESCRIPT = """
const { appendFileSync, existsSync } = require("node:fs");
const { setImmediate: nextTurn, setTimeout: sleep } = require("node:timers/promises");
const { Client, FatalError, Worker } = require("wheelsched");
async function waitFor(name) {
  while (!existsSync(name)) await sleep(20);
}
const handlers = {
  async steps(job) {
    let sum = 0;
    for (let number = 0; number < 100; number++) {
      sum += await job.step(`step ${number}`, async () => {
        appendFileSync("ran", `${number} ${job.attempt} ${job.fencingToken}\\n`);
        if (number === 50) await waitFor("failed-over");
        if (number % 10 === 5 && job.attempt === Math.floor(number / 10) + 1) process.kill(process.pid, "SIGKILL");
        return number;
      });
    }
    return sum;
  },
  async once(job) {
    await job.acknowledge();
    job.log("before");
    await waitFor("failed-over");
    job.log("after");
    await waitFor("never");
  },
  async flood(job) {
    for (let number = 1; number <= job.payload; number++) {
      job.log(String(number).padEnd(8000));
      if (number % 100 === 0) await nextTurn();
    }
    throw new FatalError("enough");
  },
};
const [queue, jobLogs] = process.argv.slice(1);
new Worker(new Client(), { [queue]: handlers[queue] }, { concurrency: 1, leaseS: 600, jobLogs }).run();
"""


@pytest.fixture(scope="module")
def node_modules(tmp_path_factory):
    need_node()
    install_packed(folder := tmp_path_factory.mktemp("project"))
    return folder / "node_modules"


@pytest.fixture
def start_worker(request, tmp_path):
    """Return a function that runs a worker of some kind, for one queue, during a block."""
    (tmp_path / "shop.py").write_text(PYTHON)

    @contextmanager
    def start(kind, urls, queue, job_logs="failed"):
        variables = {"WHEELSCHED_URL": ",".join(urls), "KIND": kind}
        command = [sys.executable, "-m", "wheelsched.worker", "shop:app", "--queue", queue, "--job-logs", job_logs]
        if kind == "typescript":
            command, variables["NODE_PATH"] = ["node", "-e", TYPESCRIPT, queue, job_logs], str(request.getfixturevalue("node_modules"))
        if (kind, queue) == ("thread", "steps"):  # This worker starts eleven times.
            worker = sdk_fork_server().start(command[2:], os.environ | variables, tmp_path / "steps.log", cwd=tmp_path)
        else:
            worker = subprocess.Popen(command, cwd=tmp_path, env=os.environ | variables, stdout=subprocess.DEVNULL)
        try:
            yield worker
        finally:
            worker.kill()
            worker.wait()

    return start


def wait_until(condition):
    deadline_s = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.25)


def wait_dead(client, job):
    with pytest.raises(JobFailed) as failed:
        client.jobs.wait(job, timeout_s=240)
    return failed.value.job


def messages(client, job):
    return [line.message for attempt in client.jobs.logs(job.job_id) for line in attempt.lines]


@pytest.mark.parametrize("kind", ["thread", "typescript"])
def test_100_steps_survive_ten_kills_and_a_failover_and_an_acknowledged_job_runs_once(kind, start_worker, tmp_path):
    def runs():
        return [tuple(map(int, line.split())) for line in (tmp_path / "ran").read_text().splitlines()]

    (tmp_path / "ran").touch()
    cluster = ClusterProcesses(tmp_path / "cluster", group_count=1)
    try:
        cluster.start()
        urls = [node.url for node in cluster.nodes.values()]
        with Client(urls, retries=40) as client:
            job = client.jobs.create("steps", retry={"max_attempts": 11, "initial_backoff_s": 0, "max_backoff_s": 0})
            once, stale_tokens = client.jobs.create("once"), []
            with start_worker(kind, urls, "once", "always") as other:
                wait_until(lambda: messages(client, once) == ["before"])
                for kill_count in range(11):
                    with start_worker(kind, urls, "steps") as worker:
                        if kill_count == 5:
                            wait_until(lambda: runs()[-1][0] == 50)
                            cluster.nodes[cluster.leaders()[group_of(parse_job_id(job.job_id), 1)]].kill()
                            (tmp_path / "failed-over").touch()
                        if kill_count == 10:
                            finished = client.jobs.wait(job, timeout_s=120)
                            break
                        assert worker.wait(120) == -signal.SIGKILL
                    stale_tokens.append(format_token(parse_job_id(job.job_id), *runs()[-1][1:]))
                    for token in stale_tokens[:-1]:
                        with pytest.raises(StaleLease):
                            client.checkpoint(token, {"steps": {"step 99": -1}})
                    client.heartbeat(stale_tokens[-1], lease_s=1)
                wait_until(lambda: messages(client, once) == ["before", "after"])
                other.send_signal(signal.SIGKILL)
            # This was the group's first claim, because the other worker started only after it.
            client.heartbeat(format_token(parse_job_id(once.job_id), 1, runs()[0][2] - 1), lease_s=1)
            dead = wait_dead(client, once)
    finally:
        cluster.kill()
    print(f"\n{kind}: {len(runs())} runs of 100 steps in {finished.attempt} attempts")
    assert [run[0] for run in runs()] == sorted([*range(100), *range(5, 100, 10)])
    assert (finished.result, finished.checkpoint) == (4_950, {"steps": {f"step {number}": number for number in range(100)}})
    assert (dead.status, dead.attempt, dead.last_error["type"]) == ("DEAD", 1, "worker_lost")


def peak_mb(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) // 1_024


@pytest.mark.skipif(sys.platform != "linux", reason="reads peak memory from /proc")
@pytest.mark.parametrize(("kind", "default_mb", "growth_mb_max"), [("thread", 100, 30), ("process", 60, 30), ("typescript", 400, 150)])
def test_a_flood_of_log_lines_leaves_the_worker_and_the_node_with_bounded_memory(kind, default_mb, growth_mb_max, start_worker, node):
    line_count = size("WHEELSCHED_TEST_LOG_MB", default_mb) * 125
    with Client(node.url) as client, start_worker(kind, [node.url], "flood", "always") as worker:
        wait_dead(client, client.jobs.create("flood", 10))
        children = Path(f"/proc/{worker.pid}/task/{worker.pid}/children")
        pids = [node.pid, worker.pid, *(children.read_text().split() if children.exists() else ())]
        before = [peak_mb(pid) for pid in pids]
        job = wait_dead(client, client.jobs.create("flood", line_count))
        growth = [peak_mb(pid) - mb for pid, mb in zip(pids, before, strict=True)]
        (log,) = client.jobs.logs(job.job_id)
    print(f"\n{kind}: logged {line_count // 125} MB; peak memory grew by {growth[0]} MiB on the node and {growth[1:]} MiB in the worker")
    assert [int(line.message) for line in log.lines] == [1, 2, 3, 4, *range(line_count - 3, line_count + 1)]
    assert log.dropped == line_count - 8
    assert growth[0] < 30 and max(growth[1:]) < growth_mb_max


def test_an_acknowledged_job_is_dead_when_its_pool_process_dies_and_keeps_its_last_lines(start_worker, node):
    with Client(node.url) as client, start_worker("process", [node.url], "crash"):
        job = wait_dead(client, client.jobs.create("crash"))
        assert (job.attempt, job.last_error["type"], job.checkpoint) == (1, "worker_lost", {"steps": {"first": 1}})
        assert [message.partition(";")[0] for message in messages(client, job)] == ["state has 70002 bytes, but the limit is 65536"]


def test_an_acknowledged_job_that_times_out_is_dead_and_has_its_log(start_worker, node):
    with Client(node.url) as client, start_worker("thread", [node.url], "slow"):
        wait_until(lambda: client.workers.list().items)
        job = wait_dead(client, client.jobs.create("slow", timeout_s=3))
        wait_until(lambda: messages(client, job))
        assert (job.last_error["type"], messages(client, job)[-1]) == ("worker_lost", "waiting order=7")
