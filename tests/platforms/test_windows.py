"""What is different on Windows. Other platforms do not collect this file."""

import http.client
import json

import pytest
from click.testing import CliRunner

from tests.platforms.laptop import PROGRAMS
from wheelsched.cli.main import COMMANDS, cli

pytestmark = pytest.mark.slow

UNSUPPORTED = ("serve", "restore", "exec", "crontab")


@pytest.mark.parametrize("command", [*UNSUPPORTED, "demo --cluster", "demo --region", "demo --cron"])
def test_an_unsupported_command_stops_with_one_sentence(laptop, command):
    (line,) = laptop.wheelsched(*command.split(), status=2).output.splitlines()
    assert "use Linux, WSL or the container image" in line


def test_a_development_node_rejects_continuous_backups(laptop):
    laptop.environment["WHEELSCHED_BACKUPS__URL"] = (laptop.folder / "backups").as_uri()
    assert "backups.url does not run on Windows" in laptop.wheelsched("dev", "--port", "0", status=2).output


def test_every_other_command_loads():
    for name in COMMANDS.keys() - UNSUPPORTED:
        assert CliRunner().invoke(cli, [name, "--help"], catch_exceptions=False).exit_code == 0


def test_the_executors_port_rejects_a_request_without_its_token(laptop, receiver):
    laptop.start_node("--memory", program=[PROGRAMS / "show_executor_port.py"])
    laptop.wait_succeeded(laptop.client.jobs.create("hooks", {}, target=receiver.target).job_id)
    host, port = json.loads((laptop.folder / "executor.json").read_text())
    assert host == "127.0.0.1"
    for headers in ({}, {"Authorization": "Bearer wrong"}):
        connection = http.client.HTTPConnection(host, port)
        connection.request("POST", "/v1/claims", b"{}", headers)
        assert connection.getresponse().status == 401
        connection.close()


def test_a_worker_at_its_memory_limit_exits_and_says_that_it_cannot_restart(laptop):
    laptop.start_node("--memory")
    worker = laptop.start_worker(max_memory_mb=1)
    laptop.wait_succeeded(laptop.client.jobs.create("version").job_id)
    assert worker.wait_exit() == 75
    assert worker.output.count("cannot restart itself on Windows") == 1


def test_a_thread_that_outlasts_the_grace_period_ends_with_the_worker_and_runs_again(laptop):
    laptop.start_node("--memory")
    worker = laptop.start_worker(grace_s=1, lease_s=10)
    job = laptop.client.jobs.create("thread")
    laptop.wait_started("thread")
    worker.press_ctrl_c()
    assert worker.wait_exit() == 0
    assert "their leases will expire" in worker.output
    laptop.let_handlers_finish()
    laptop.start_worker()
    assert laptop.wait_succeeded(job.job_id).attempt == 2
