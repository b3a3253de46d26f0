"""A machine sleeps for a night while its workers have polls open. Jobs that have a single attempt then still run."""

import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from test_callback_processes import receiver  # noqa: F401  # a fixture

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.command_workers import command_worker, lines_of
from tests.harness.suspension import Suspension
from tests.harness.typescript import install_packed, need_node
from wheelsched.client import Client

pytestmark = pytest.mark.timeout(600)

ROOT = Path(__file__).parents[2]
HOUR_S = 3_600
PYTHON_WORKER = """
from wheelsched.worker import App
app = App()
@app.task("python")
def work(job):
    pass
"""
CELERY_WORKER = """
import os, wheelsched.celery
from celery import Celery
app = Celery(broker=os.environ["WHEELSCHED_URL"].replace("http", "wheelsched"))
@app.task(name="work")
def work():
    pass
"""
TYPESCRIPT_WORKER = """
const { Client, Worker } = require(process.argv[1] + "/node_modules/wheelsched");
new Worker(new Client(), { typescript: () => null }).run();
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    need_node()
    install_packed(folder := tmp_path_factory.mktemp("project"))
    return folder


@pytest.mark.parametrize(("size", "sleepers"), [pytest.param(1, "everything", marks=pytest.mark.soak), (3, "everything"), (3, "workers")])
def test_a_nights_suspension_costs_no_attempt_of_a_job_that_had_not_started(tmp_path, project, receiver, size, sleepers):  # noqa: F811
    """If the nodes sleep too, they may end a poll before its job is due. Otherwise each job is certain to go to a poll from before."""
    suspension = Suspension(tmp_path)
    cluster = ClusterProcesses(tmp_path / "cluster", size, group_count=2, settings={"executor.allow_networks": '["127.0.0.0/8"]'})
    if sleepers == "everything":
        for node in cluster.nodes.values():
            node.release = ROOT  # a forked node would not load the library
            node.environment |= suspension.variables()
    (tmp_path / "python_worker.py").write_text(PYTHON_WORKER)
    (tmp_path / "celery_worker.py").write_text(CELERY_WORKER)
    (tmp_path / "crontab").write_text("@every 100d true\n")
    url = cluster.nodes["n1"].url
    python = suspension.variables() | {"PYTHONPATH": str(tmp_path), "C_FORCE_ROOT": "1"}
    workers = {
        "python": (("worker", "python_worker:app"), python),
        "exec": (("exec", "exec", "--", "true"), python),
        "cron": (("crontab", "cron", tmp_path / "crontab", "--zone", "UTC"), python),
        "celery": (("-A", "celery_worker", "worker", "--pool", "solo"), python | {"cli": (sys.executable, "-m", "celery")}),
        # Node.js has only the monotonic clock, which counts a sleep on some systems.
        "typescript": (("-e", TYPESCRIPT_WORKER, project), suspension.variables(monotonic_counts=True) | {"cli": ("node",)}),
    }

    def get(path):
        return cluster.ask("n1", path) or {}

    def statuses():
        jobs = {queue: get(f"/v1/jobs/{job_id}") for queue, job_id in job_ids.items()}
        return {queue: (job.get("status"), job.get("attempt")) for queue, job in jobs.items()}

    with ExitStack() as stack:
        stack.callback(cluster.kill)
        cluster.start()
        client = stack.enter_context(Client(url))
        for queue, (arguments, options) in workers.items():
            stack.enter_context(command_worker(url, tmp_path / f"{queue}.log", *arguments, **options))
        once = {"delay_s": 4 * HOUR_S, "retry": {"max_attempts": 1}}
        job_ids = {queue: client.jobs.create(queue, **once).job_id for queue in ("python", "exec", "typescript")}
        job_ids["celery"] = client.jobs.create("celery", {"task": "work"}, **once).job_id
        job_ids["callback"] = client.jobs.create("callback", target={"type": "http", "url": receiver.url}, **once).job_id
        cluster.wait("the crontab is stored", lambda: get("/v1/schedules").get("schedules"), pause_s=0.2)
        (line,) = client.schedules.list()  # its own runs would be skipped as missed, as in cron
        job_ids["cron"] = client.schedules.run(line.name, delay_s=4 * HOUR_S).job_id
        cluster.wait("all poll", lambda: all(get(f"/v1/queues/{queue}").get("waiting_workers") for queue in workers), pause_s=0.2)

        suspension.sleep(9 * HOUR_S)
        if sleepers == "workers":
            for job_id in job_ids.values():
                client.jobs.run(job_id)
        cluster.wait("all have ended", lambda: {status for status, _ in statuses().values()} <= {"SUCCEEDED", "DEAD"}, pause_s=0.2)
        assert statuses() == dict.fromkeys(job_ids, ("SUCCEEDED", 1))
    assert [line for queue in workers for line in lines_of(tmp_path / f"{queue}.log") if "lease_lost" in line] == []
