"""Workers produce large results faster than the nodes can store them, and are replaced midway."""

import re
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import Client, NewJob

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(900)]

RESULT_BYTES = 3_000_000
WORKER = f"""
import asyncio, sys
from wheelsched.worker import App

app = App(sys.argv[3:], slots=int(sys.argv[1]))

@app.task("q")
async def work(job):
    await asyncio.sleep(float(sys.argv[2]))
    return str(job.payload % 10) * {RESULT_BYTES}

@app.on_start
@app.on_stop
def show_memory():
    print(open("/proc/self/status").read(), flush=True)

app.run()
"""


@pytest.fixture(params=[1, pytest.param(3, marks=pytest.mark.soak)], ids=["one node", "three nodes"])
def urls(request, tmp_path, make_node):
    if request.param == 1:
        yield [make_node().start()]
        return
    cluster = ClusterProcesses(tmp_path / "cluster")
    try:
        cluster.start()
        yield [node.url for node in cluster.nodes.values()]
    finally:
        cluster.kill()


def growth_mib(log: Path) -> int:
    first, last = map(int, re.findall(r"VmHWM:\s+(\d+)", log.read_text()))
    return (last - first) // 1024


@pytest.mark.parametrize(
    ("job_count", "worker_count", "slots", "work_s"),
    [(60, 1, 3, 0), pytest.param(400, 5, 10, 0.2, marks=pytest.mark.soak)],
    ids=["small", "full"],
)
def test_every_result_is_stored_across_a_sigterm_and_memory_follows_the_slots(urls, tmp_path, job_count, worker_count, slots, work_s):
    logs = []

    def work_until(jobs):
        with ExitStack() as stack:
            workers = []
            for _ in range(worker_count):
                logs.append(tmp_path / f"worker-{len(logs)}.log")
                log = stack.enter_context(logs[-1].open("w"))
                command = [sys.executable, "-u", "-c", WORKER, str(slots), str(work_s), *urls]
                workers.append(worker := stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log)))
                stack.callback(worker.kill)
            while not all("worker_started" in log.read_text() for log in logs):  # Before that, a signal would kill a worker.
                assert all(worker.poll() is None for worker in workers)
                time.sleep(0.05)
            for job in jobs:
                assert client.jobs.wait(job, timeout_s=300).result == str(job.payload % 10) * RESULT_BYTES
            for worker in workers:
                worker.terminate()
            assert [worker.wait(300) for worker in workers] == [0] * worker_count

    with Client(urls) as client:
        jobs = client.jobs.create_many(NewJob("q", number, timeout_s=30) for number in range(job_count))
        work_until(jobs[: job_count // 4])
        assert [job.job_id for job in client.jobs.iterate(queue="q") if job.status == "RUNNING"] == []
        work_until(jobs[job_count // 4 :])
        assert {(job.status, job.attempt - job.attempt_base) for job in client.jobs.iterate(queue="q")} == {("SUCCEEDED", 1)}
    growths = [growth_mib(log) for log in logs]
    print(f"the workers grew by {growths} MiB")
    assert max(growths) < 30 + 3 * (slots + 2) * RESULT_BYTES / 2**20
