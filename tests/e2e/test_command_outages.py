"""A crontab's long commands outlast a node's reboot, and a signal to reload. The lease of `exec` stays short.

The outage is scaled down. With E2E_REAL_TIME=1, commands run for 20 minutes with the real leases, and then the node is gone for five.
"""

import os
import signal
import sys
import time
from contextlib import ExitStack
from functools import partial

import pytest
from http_calls import wait_until

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.command_workers import PYTHON_CLI, command_worker, is_running, lines_of, output_of, wait_finished
from wheelsched.client import Client

pytestmark = pytest.mark.linux

IS_REAL_TIME = os.environ.get("E2E_REAL_TIME") == "1"
AGE_S, OUTAGE_S = (1200, 300) if IS_REAL_TIME else (40, 10)
# A cancellation comes with the next heartbeat, which is at most 15 seconds away.
CANCEL_S_MAX = 20
SCRIPT = """cd "$(dirname "$0")"; job=$WHEELSCHED_JOB_ID
echo $$ >> $job.starts
until [ -e $job.go ]; do echo working; sleep 1; done
echo finished
"""
wait = partial(wait_until, timeout_s=90, every_s=0.2)


def cli_after(statements):
    return sys.executable, "-c", f"{statements}; import wheelsched.cli.__main__"


SCALED_CLI = cli_after("from wheelsched.commands import launcher; launcher.FIRST_LEASE_S = 8")


class Site:
    """Workers that all run `SCRIPT`. A queue is named `exec`, or after its crontab's overlap policy."""

    def __init__(self, folder, urls, stack):
        self.folder, self.urls, self.stack = folder, urls, stack
        self.client = stack.enter_context(Client(urls))
        (folder / "script").write_text(SCRIPT)
        (folder / "crontab").write_text("".join(f"@every 300d sh {folder}/script {index}\n" for index in range(3)))

    def start_worker(self, queue, cli=PYTHON_CLI):
        if queue == "exec":
            arguments = ["exec", queue, "--slots", 3, "--", "sh", self.folder / "script"]
        else:
            arguments = ["crontab", queue, self.folder / "crontab", "--zone", "UTC", "--prefix", queue, "--overlap", queue]
        return self.stack.enter_context(command_worker(",".join(self.urls), self.folder / f"{queue}.log", *arguments, cli=cli))

    def run(self, queue, index=0):
        if queue == "exec":
            job = self.client.jobs.create(queue, timeout_s=3600)
        else:
            wait(lambda: "crontab_stored" in self.log(queue))
            job = self.client.schedules.run(self.client.schedules.list(queue=queue).items[index].name)
        wait(lambda: self.pids(job))
        return job

    def log(self, queue):
        return (self.folder / f"{queue}.log").read_text()

    def pids(self, job):
        return lines_of(self.folder / f"{job.job_id}.starts")

    def finish(self, job):
        (self.folder / f"{job.job_id}.go").touch()

    def check_success(self, job):
        self.finish(job)
        job = wait_finished(self.client, job)
        assert (job.status, job.attempt, len(self.pids(job))) == ("SUCCEEDED", 1, 1)
        assert "finished" in output_of(self.client, job)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.mark.timeout(AGE_S + OUTAGE_S + 300)
@pytest.mark.parametrize(
    ("node_count", "fault"), [(1, "reboot"), *(pytest.param(*case, marks=pytest.mark.soak) for case in [(3, "reboot"), (1, "freeze")])]
)
def test_a_long_command_outlasts_an_outage(tmp_path, stack, node_count, fault):
    cluster = ClusterProcesses(tmp_path / "nodes", node_count, group_count=2)
    stack.callback(cluster.kill)
    cluster.start()
    site, queues = Site(tmp_path, [node.url for node in cluster.nodes.values()], stack), ("allow", "forbid")
    for queue in (*queues, "exec"):
        site.start_worker(queue, cli=PYTHON_CLI if IS_REAL_TIME else SCALED_CLI)
    outlasting, ending_meanwhile, cancelled = ([site.run(queue, index) for queue in queues] for index in range(3))
    with_fixed_lease = site.run("exec")
    time.sleep(AGE_S)

    for node in cluster.nodes.values():
        node.kill() if fault == "reboot" else node.signal(signal.SIGSTOP)
    for job in ending_meanwhile:
        site.finish(job)
    time.sleep(OUTAGE_S)
    wait(lambda: not is_running(site.pids(with_fixed_lease)[0]))
    cluster.start() if fault == "reboot" else cluster.nodes["n1"].signal(signal.SIGCONT)
    for job in ending_meanwhile:
        site.check_success(job)
    assert all(is_running(*site.pids(job)) for job in outlasting + cancelled)

    began_s = time.monotonic()
    for job in cancelled:
        site.client.jobs.cancel(job.job_id)
    wait(lambda: not any(is_running(*site.pids(job)) for job in cancelled), timeout_s=CANCEL_S_MAX)
    print(f"After {AGE_S} s of work and an outage of {OUTAGE_S} s, cancelling took {time.monotonic() - began_s:.1f} s.")
    assert {wait_finished(site.client, job).status for job in cancelled} == {"CANCELLED"}
    for job in outlasting:
        site.check_success(job)
    assert not any(word in site.log(queue) for queue in queues for word in ("lease_lost", "Traceback"))


@pytest.mark.parametrize("queue", ["forbid", "exec"])
@pytest.mark.parametrize("name", ["SIGUSR2", "SIGHUP"])
def test_a_reload_signal_ends_neither_the_worker_nor_its_command(tmp_path, stack, node, queue, name):
    site = Site(tmp_path, [node.url], stack)
    # The test run may have inherited nohup's setting.
    worker = site.start_worker(queue, cli=cli_after("import signal; signal.signal(signal.SIGHUP, signal.SIG_DFL)"))
    job = site.run(queue)
    worker.send_signal(signal.Signals[name])
    if queue != "exec":
        wait(lambda: "crontab_reloaded" in site.log(queue))
    worker.terminate()
    site.check_success(job)
    assert worker.wait(60) == 0
