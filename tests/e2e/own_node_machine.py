"""Runs workers and other programs on one data directory."""

import os
import signal
import subprocess
import sys

from http_calls import wait_until

from wheelsched.client import Client, stand_in
from wheelsched.client.node_socket import is_listening
from wheelsched.worker.host import system

PATIENCE_S = 120
WORKER = ("-m", "wheelsched.worker", "tasks:app")
TASKS = """
import os, pathlib, time
from wheelsched.client import Client
from wheelsched.worker import App

app = App(lease_s=120, grace_s=120, max_jobs=int(os.environ.get("MAX_JOBS", 1000)))

@app.task("echo")
def echo(job):
    return job.payload

@app.task("held")
def held(job):
    pathlib.Path("started").touch()
    while not os.path.exists("release"):
        time.sleep(0.02)
    with Client() as client:
        return client.jobs.create("later", 1).job_id
"""


class Machine:
    """Runs programs in one folder, each in a process group of its own. All of them get `variables`."""

    def __init__(self, folder, **variables):
        self.folder, self.variables = folder, variables
        self.data_dir = folder / "jobs"
        self.processes = []
        (folder / "tasks.py").write_text(TASKS)

    def start(self, *arguments, **variables):
        return self.start_program(sys.executable, *arguments, **variables)

    def start_program(self, *command, **variables):
        environment = {name: value for name, value in os.environ.items() if name != "WHEELSCHED_URL"} | self.variables | variables
        log = self.folder / f"log-{len(self.processes)}"
        with log.open("w") as output:
            process = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=output, stderr=output, start_new_session=True)
        process.log = log
        self.processes.append(process)
        return process

    def start_worker(self, *options, **variables):
        return self.start(*WORKER, "--data-dir", str(self.data_dir), *options, **variables)

    def run(self, *arguments, code=0, **variables):
        process = self.start(*arguments, **variables)
        assert process.wait(PATIENCE_S) == code, process.log.read_text()
        return process.log.read_text()

    def wait_for(self, process, text, count=1):
        wait_until(lambda: process.poll() is not None or process.log.read_text().count(text) >= count, timeout_s=PATIENCE_S)
        assert process.poll() is None, process.log.read_text()

    def node(self):
        wait_until(lambda: is_listening(str(self.data_dir)), timeout_s=PATIENCE_S)
        return system.identify(int((self.data_dir / ".worker/lock").read_text()))

    def client(self):
        return Client(data_dir=self.data_dir, timeout_s=PATIENCE_S, enqueue_timeout_s=PATIENCE_S)

    def close(self):
        system.send_signal(system.process_tree(each.pid for each in self.processes if each.poll() is None), signal.SIGKILL)
        for process in self.processes:
            process.wait()
        stand_in.stop_all()


def wait_gone(process):
    wait_until(lambda: not system.is_running(process), timeout_s=PATIENCE_S)


def echo(client, value):
    return client.jobs.wait(client.jobs.create("echo", value), timeout_s=PATIENCE_S).result
