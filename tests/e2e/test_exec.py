"""`wheelsched exec` as a real process, judged by what its programs saw and by the jobs' logs."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from datetime import datetime
from pathlib import Path

import pytest
from http_calls import wait_until

from tests.harness.command_workers import command_worker, is_running, lines_of, output_of, wait_finished
from tests.harness.process import NodeProcess
from wheelsched.client import Client
from wheelsched.worker.host import system

pytestmark = pytest.mark.linux


class Worker:
    """A worker whose program is a shell script that each test rewrites."""

    def __init__(self, client, folder, process):
        self.client, self.folder, self.process = client, folder, process

    def enqueue(self, script, payload=None, **options):
        (self.folder / "pids").unlink(missing_ok=True)
        (self.folder / "script").write_text(f"cd {self.folder}\n{script}\n")
        return self.client.jobs.create(self.folder.name, payload, **{"retry": {"max_attempts": 1}, **options})

    def wait(self, job):
        return wait_finished(self.client, job)

    def run(self, script, payload=None, **options):
        job = self.wait(self.enqueue(script, payload, **options))
        return job, output_of(self.client, job)

    def wait_pids(self):
        return wait_until(lambda: lines_of(self.folder / "pids"), timeout_s=60)[0].split()

    def peak_memory_mb(self):
        return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())[0]) / 1024


@pytest.fixture(scope="module")
def start_worker(tmp_path_factory):
    root = tmp_path_factory.mktemp("node")
    node = NodeProcess(root / "data", settings={"blobs.url": (root / "blobs").as_uri()})

    @contextmanager
    def start():
        folder = tmp_path_factory.mktemp("queue")
        arguments = ["exec", folder.name, "--fatal-exit", 65, "--lease-s", 12, "--", "sh", folder / "script", "$HOME *", "--json"]
        with command_worker(node.url, folder / "log", *arguments, WHEELSCHED_TOKEN="the-secret", COLOUR="blue") as process:
            yield Worker(client, folder, process)
        assert "Traceback" not in (folder / "log").read_text()

    with ExitStack() as stack:
        stack.callback(node.kill)
        client = stack.enter_context(Client(node.start()))
        yield start


@pytest.fixture(scope="module")
def worker(start_worker):
    with start_worker() as worker:
        yield worker


def test_a_program_gets_its_arguments_the_payload_and_the_job_s_variables_but_no_token(worker):
    job, output = worker.run('printf "%s\\n" "$@"; cat; env > env', {"command": "$(id)"})
    assert (job.status, output) == ("SUCCEEDED", ["$HOME *", "--json", '{"command":"$(id)"}'])
    seen = dict(line.partition("=")[::2] for line in lines_of(worker.folder / "env"))
    assert (seen["COLOUR"], seen["WHEELSCHED_JOB_ID"], seen["WHEELSCHED_JOB_ATTEMPT"]) == ("blue", job.job_id, "1")
    assert seen["WHEELSCHED_JOB_IDEMPOTENCY_KEY"].startswith(job.job_id) and int(seen["WHEELSCHED_JOB_FENCING_TOKEN"]) > 0
    assert datetime.fromisoformat(seen["WHEELSCHED_JOB_FIRE_AT"]) == job.fire_at
    assert "the-secret" not in seen.values()


@pytest.mark.parametrize(("script", "output"), [("true", []), ("wc -c", [str(2**20 + 2)])], ids=["unread", "read"])
def test_a_payload_of_a_megabyte_may_be_read_or_not(worker, script, output):
    job, seen = worker.run(script, "x" * 2**20)
    assert job.payload_ref and (job.status, seen) == ("SUCCEEDED", output)


@pytest.mark.parametrize(
    ("script", "attempts", "cause"), [("exit 3", 2, "status 3"), ("exit 65", 1, "status 65"), ("kill $$", 2, "SIGTERM")]
)
def test_a_failure_has_its_cause_and_output_and_is_retried_unless_it_is_fatal(worker, script, attempts, cause):
    job, output = worker.run(f"echo out; echo err >&2; {script}", retry={"max_attempts": 2, "initial_backoff_s": 0.1})
    assert (job.status, job.attempt, output[:2]) == ("DEAD", attempts, ["out", "err"])
    assert cause in job.last_error["message"]


def test_invalid_utf_8_and_control_characters_stay_text(worker):
    _, output = worker.run(r"printf 'caf\303'; sleep 0.1; printf '\251 \377\000\033[2J\rforged\r\n\nend'")
    assert output == ["café \\xff\0\x1b[2J\rforged", "", "end"]
    logged = (worker.folder / "log").read_bytes()
    assert b"forged" in logged and not set(logged) & set(b"\0\x1b\r")


def test_a_gigabyte_without_a_newline_and_many_lines_need_little_memory(worker):
    worker.run("true")
    before_mb = worker.peak_memory_mb()
    job, output = worker.run(f"printf first; head -c {2**30} /dev/zero; echo last; seq 5000")
    assert job.status == "SUCCEEDED" and re.fullmatch(r"first\0+ \[…\] \0+last", output[0]) and output[-1] == "5000"
    assert worker.peak_memory_mb() - before_mb < 20


def test_output_is_live_and_a_cancellation_stops_a_whole_pipeline(worker):
    job = worker.enqueue("trap 'exit 0' TERM; timeout 600 sh -c 'echo $$ $PPID > pids; echo started; sleep 600' | cat")
    wait_until(lambda: output_of(worker.client, job) == ["started"], every_s=0.2)
    worker.client.jobs.cancel(job.job_id)
    assert worker.wait(job).status == "CANCELLED"
    assert not any(map(is_running, worker.wait_pids()))


def test_a_program_that_ignores_sigterm_keeps_its_slot_until_it_is_killed(worker):
    job = worker.enqueue("trap '' TERM; echo $$ > pids; sleep 600", timeout_s=3)
    (pid,) = worker.wait_pids()
    assert worker.run(f"test ! -e /proc/{pid}")[0].status == "SUCCEEDED"
    assert worker.wait(job).status == "DEAD"


def test_killing_the_worker_stops_its_command_but_not_an_earlier_background_process(start_worker):
    with start_worker() as worker:
        worker.run("true")
        (guard,) = system.children(worker.process.pid)
        os.kill(guard, signal.SIGKILL)  # The worker must replace it.
        wait_until(lambda: not is_running(guard))
        job, output = worker.run("timeout 100 sh -c 'until [ -e go ]; do sleep 0.2; done; seq 100000 && echo yes > survived' & printf done")
        assert (job.status, output) == ("SUCCEEDED", ["done"])
        worker.enqueue("trap 'seq 100000 && echo yes > cleaned' TERM; echo $$ > pids; for i in $(seq 100); do sleep 1; done")
        (pid,), (guard,) = worker.wait_pids(), set(system.children(worker.process.pid)) - set(map(int, worker.wait_pids()))
    wait_until(lambda: not is_running(pid), timeout_s=60)
    assert lines_of(worker.folder / "cleaned") == ["yes"]
    (worker.folder / "go").touch()
    wait_until(lambda: lines_of(worker.folder / "survived"))
    wait_until(lambda: not is_running(guard))


DIES_WHILE_STARTING = """
import os, subprocess
from wheelsched.commands.guard import CommandGuard
guard, (reading, writing) = CommandGuard(), os.pipe()
guard.on_starting(reading)
print(subprocess.Popen(["sleep", "100"], stdout=writing, stderr=writing, start_new_session=True).pid, flush=True)
os._exit(0)
"""


def test_the_guard_finds_a_command_whose_pid_it_was_never_told():
    pid = json.loads(subprocess.check_output([sys.executable, "-c", DIES_WHILE_STARTING]))
    wait_until(lambda: not is_running(pid))
