"""The full package on a Python without rocksdict. `.ci/newest-python` runs this inside the example Django project, with pytest-django."""

import asyncio
import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from shop.models import Order
from shop.tasks import ask_for_review, count_unshipped, ship

from wheelsched.django import app
from wheelsched.testing import perform
from wheelsched.worker import Retry, current_job

COMMAND = Path(sys.executable).with_name("wheelsched")
ON_PYTHON_3_14 = f"`uvx --python 3.14 --from {os.environ['CLONE']} wheelsched "


@app.function("payments")
def charge(pk):
    if current_job().attempt == 1:
        raise Retry(after_s=60)
    return Order.objects.get(pk=pk).email


@pytest.fixture
def order(db):
    return Order.objects.create(email="ada@example.com")


def run(*arguments, **options):
    return subprocess.run([COMMAND, *arguments], capture_output=True, text=True, timeout=120, **options)


def test_the_package_is_compiled_and_needs_neither_rocksdict_nor_orjson():
    assert sys.version_info >= (3, 15) and not find_spec("rocksdict") and not find_spec("orjson")
    assert "native wheel" in run("version").stdout


def test_a_delay(wheelsched_sync, order):
    ask_for_review.options(delay_s=3600).delay_on_commit(order.pk)
    wheelsched_sync.advance(s=3599)
    assert wheelsched_sync.work_off() == []
    wheelsched_sync.advance(s=1)
    assert [end.result for end in wheelsched_sync.work_off()] == ["asked ada@example.com"]


def test_a_retry(wheelsched_sync, order):
    charge.delay_on_commit(order.pk)
    assert [end.status for end in wheelsched_sync.work_off()] == ["RETRYING"]
    wheelsched_sync.advance(s=60)
    assert [(end.job.attempt, end.result) for end in wheelsched_sync.work_off()] == [(2, "ada@example.com")]


def test_a_schedule(wheelsched_sync, order):
    assert wheelsched_sync.work_off(schedules=True) == []
    (schedule,) = wheelsched_sync.client.schedules.list()
    wheelsched_sync.advance(to=schedule.next_runs[0])
    assert [(end.job.queue, end.result) for end in wheelsched_sync.work_off()] == [(count_unshipped.task.queue, 1)]


def test_perform_shares_the_tests_transaction(order):
    assert asyncio.run(perform(ship, {"args": [order.pk]})).exception is None
    assert Order.objects.get().shipped


def test_every_module_of_the_command_line_can_be_imported():
    code = "from wheelsched.cli.main import COMMANDS, cli; import click; [cli.get_command(click.Context(cli), name) for name in COMMANDS]"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


def test_the_commands_work_with_a_node_in_memory():
    arguments = [COMMAND, "dev", "--memory", "--port", "0", "--json", "--log-format", "json"]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as node:
        try:
            url = json.loads(node.stdout.readline())["url"]
            job = json.loads(run("jobs", "create", "mail", "--payload", '{"to": "ada"}', "--url", url, "--json").stdout)
            assert '"ada"' in run("jobs", "get", job["job_id"], "--url", url).stdout
        finally:
            node.terminate()
        events = [json.loads(line) for line in node.stderr]
    assert node.returncode == 0 and events and not [event for event in events if event["level"] == "error"]


@pytest.mark.parametrize(
    "command", ["dev --port 0", "serve -c node.yaml", "demo", "restore backup --data-dir jobs", "backup copy --data-dir ."]
)
def test_a_command_that_needs_a_data_directory_says_how_to_run_it_and_creates_nothing(command, tmp_path):
    (tmp_path / "node.yaml").write_text("node: {data_dir: jobs}\n")
    done = run(*command.split(), cwd=tmp_path)
    assert done.returncode == 2 and f"{ON_PYTHON_3_14}{command}`" in done.stderr
    assert os.listdir(tmp_path) == ["node.yaml"]


def test_a_worker_with_a_data_directory_says_how_to_run_a_separate_node(tmp_path):
    done = run("worker", "wheelsched.django.worker:app", "--data-dir", tmp_path / "jobs")
    assert done.returncode == 2 and f"{ON_PYTHON_3_14}dev --data-dir {tmp_path / 'jobs'}`" in done.stderr
    assert os.listdir(tmp_path) == []


def test_the_doctor_names_the_problem():
    findings = json.loads(run("doctor", "--json").stdout)["findings"]
    assert [finding["verdict"] for finding in findings if ON_PYTHON_3_14 in finding["advice"]] == ["bad"]
