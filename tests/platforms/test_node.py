"""`wheelsched dev` and the command line work on this platform."""

import json
import re
import sys
from urllib.request import urlopen

import pytest

from tests.platforms.laptop import TEXT, kill, pids_under, wait_gone, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.soak]


def test_a_killed_node_keeps_its_jobs_and_its_executor_exits(laptop, receiver):
    node = laptop.start_node()
    laptop.wait_succeeded(laptop.client.jobs.create("hooks", {}, target=receiver.target).job_id)
    executor_pids = pids_under(laptop.node_pid) - {laptop.node_pid}
    assert executor_pids
    accepted = [laptop.client.jobs.create("thread", number).job_id for number in range(50)]
    kill(laptop.node_pid)
    node.wait_exit()
    wait_gone(executor_pids)

    laptop.start_node()
    laptop.let_handlers_finish()
    laptop.start_worker()
    assert [laptop.wait_succeeded(job_id).result for job_id in accepted] == list(range(50))


def test_a_second_node_cannot_use_the_same_directory_or_port(laptop):
    laptop.start_node()
    assert f"is in use by process {laptop.node_pid}" in laptop.wheelsched("dev", "--port", "0", status=1).output
    assert "choose another port" in laptop.wheelsched("dev", "--memory", "--port", laptop.url.rpartition(":")[2], status=1).output


def test_ctrl_c_lets_a_callback_finish_and_leaves_no_process(laptop, receiver):
    node = laptop.start_node()
    receiver.may_respond.clear()
    job = laptop.client.jobs.create("hooks", {}, target=receiver.target)
    wait_until(lambda: receiver.bodies)
    pids = pids_under(node.process.pid)
    node.press_ctrl_c()
    laptop.wheelsched("jobs", "get", job.job_id)  # The node serves requests while it waits for the callback.
    receiver.may_respond.set()
    assert node.wait_exit() == 0
    wait_gone(pids)
    assert "Traceback" not in node.output

    laptop.start_node()
    assert laptop.wait_succeeded(job.job_id).attempt == 1


def test_a_large_payload_is_stored_and_sent_as_a_callback(laptop, receiver):
    laptop.start_node()
    payload = TEXT * 20_000
    laptop.wait_succeeded(laptop.client.jobs.create("hooks", payload, target=receiver.target).job_id)
    assert json.loads(receiver.bodies[0]) == payload
    assert list((laptop.folder / "wheelsched-data/blobs").iterdir())


def test_the_console_search_and_redirected_commands_work(laptop):
    node = laptop.start_node()
    with urlopen(f"{laptop.url}/ui/") as page:
        script = re.search(r'<script[^>]* src="([^"]+)"', page.read().decode())[1]
    with urlopen(f"{laptop.url}/ui/{script}") as response:
        assert "javascript" in response.headers["Content-Type"]
    created = laptop.wheelsched("jobs", "create", "mail", "--delay", "1h", "--payload", f'"{TEXT}"', "--json")
    job_id = json.loads(created.stdout)["job_id"]
    assert TEXT in laptop.wheelsched("jobs", "get", job_id).stdout
    assert job_id in laptop.wheelsched("jobs", "list", "--queue", "mail", "--payload", "zażółć", "--json").stdout
    laptop.wheelsched("backup", laptop.folder / "backup")
    laptop.wheelsched("verify", laptop.folder / "backup")
    for command in (["check", "--state", "state.json"], ["doctor"]):
        terminal = laptop.start(sys.executable, "-m", "wheelsched", *command, "--json")
        assert terminal.wait_exit() in (0, 1)  # The machine's disk may be slow or nearly full.
        assert "error" not in json.loads(terminal.stdout)
    assert (laptop.folder / "state.json").exists()
    assert "Traceback" not in node.output


def test_the_demo_loses_no_job(laptop):
    laptop.wheelsched("demo", "--fast")
