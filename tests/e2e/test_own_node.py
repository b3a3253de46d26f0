"""A worker with a data directory brings its own node, and other programs find it there."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing

import pytest
from http_calls import wait_until
from own_node_machine import PATIENCE_S, TASKS, WORKER, Machine, echo, wait_gone

from sdk.python.sources import sdk_files
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.pages import ROOT
from wheelsched.client import AsyncClient, Client
from wheelsched.core.errors import Unauthenticated
from wheelsched.worker.host import system

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

HANG_ONCE = """
import os, signal
if os.path.exists("hang"):
    os.remove("hang")
    os.kill(os.getpid(), signal.SIGSTOP)
"""
# The relay writes between a transaction's read and its write, if SQLite lets it.
READ_THEN_WRITE = """
import sqlite3
from django.db import transaction
from shop.models import Order
from shop.views import place_order

with transaction.atomic():
    Order.objects.count()
    relay = sqlite3.connect("shop.sqlite3", timeout=0, isolation_level=None)
    try:
        relay.execute("BEGIN IMMEDIATE")
    except sqlite3.OperationalError:
        pass
    place_order("ada@example.com")
"""


@pytest.fixture
def machine(tmp_path):
    with closing(Machine(tmp_path)) as machine:
        yield machine


def test_jobs_and_a_producer_survive_the_death_of_the_node_and_of_each_worker(machine):
    machine.data_dir = machine.folder / ("a path, too long for a socket " * 4)
    with machine.client() as client:  # It exists before the directory does.
        workers = [machine.start_worker("--log-level", "debug") for _ in range(2)]
        kept = [client.jobs.create("later", 0).job_id]
        for worker in workers:
            machine.wait_for(worker, "worker_started")
        # Only the node remains, once a second one has found the lock taken.
        wait_until(lambda: sum(len(system.children(worker.pid)) for worker in workers) == 1, timeout_s=PATIENCE_S)

        os.kill((node := machine.node()).pid, signal.SIGKILL)
        wait_gone(node)
        kept.append(client.jobs.create("later", 1).job_id)

        node = machine.node()
        owner, other = sorted(workers, key=lambda worker: node.pid not in system.children(worker.pid))
        owner.kill()
        wait_gone(node)
        kept.append(client.jobs.create("later", 2).job_id)
        assert echo(client, "again") == "again"
        assert {job.job_id for job in client.jobs.list(queue="later")} == set(kept)

    node = machine.node()
    assert node.pid in system.children(other.pid)
    other.kill()
    wait_gone(node)
    token = (machine.data_dir / ".worker/token").read_text().strip()
    assert all(token not in worker.log.read_text() for worker in workers)


def test_a_node_that_hangs_is_killed_and_restarted(machine):
    impatient = "from wheelsched.worker import own_node\nown_node._PROBE_S, own_node._FAILED_PROBES_MAX = 0.5, 4\n"
    (machine.folder / "tasks.py").write_text(TASKS + impatient)
    (machine.folder / "hooks").mkdir()
    (machine.folder / "hooks/sitecustomize.py").write_text(HANG_ONCE)
    worker = machine.start_worker(PYTHONPATH=str(machine.folder / "hooks"))
    machine.wait_for(worker, "worker_started")
    with machine.client() as client:
        kept = client.jobs.create("later", 1)
        os.kill((node := machine.node()).pid, signal.SIGSTOP)
        machine.wait_for(worker, "node_frozen")
        wait_gone(node)
        assert echo(client, "again") == "again" and client.jobs.get(kept.job_id).payload == 1

        # The next node stops itself before it listens.
        (machine.folder / "hang").touch()
        frozen_count = worker.log.read_text().count("node_frozen")
        os.kill(machine.node().pid, signal.SIGKILL)
        machine.wait_for(worker, "node_frozen", count=frozen_count + 1)
        assert echo(client, "once more") == "once more"
        assert "waiting_for_node" in worker.log.read_text() and not (machine.folder / "hang").exists()


async def test_the_node_is_private_stops_last_and_its_directory_grows_into_a_cluster(machine):
    machine.data_dir.mkdir(mode=0o755)
    worker = machine.start_worker()
    machine.wait_for(worker, "worker_started")
    assert [path for path in (machine.data_dir, *machine.data_dir.glob(".worker/*")) if path.stat().st_mode & 0o077] == []
    url = re.search(r"console: (\S+)/ui/", worker.log.read_text())[1]
    with Client(url) as client, pytest.raises(Unauthenticated):
        client.jobs.create("held")
    with Client(url, token_file=machine.data_dir / ".worker/token") as client:
        held = client.jobs.create("held")
    async with AsyncClient(data_dir=machine.data_dir) as client:
        assert (await client.jobs.get(held.job_id)).queue == "held"
    assert held.job_id in machine.run("-m", "wheelsched", "jobs", "list", WHEELSCHED_DATA_DIR="jobs")
    assert "groups" in machine.run("-m", "wheelsched", "backup", "copy", "--data-dir", "jobs")

    wait_until((machine.folder / "started").exists, timeout_s=PATIENCE_S)
    node = machine.node()
    os.killpg(worker.pid, signal.SIGINT)
    machine.wait_for(worker, "worker_stopping")
    (machine.folder / "release").touch()
    assert worker.wait(PATIENCE_S) == 0
    assert not system.is_running(node) and "node_ended" not in worker.log.read_text()

    cluster = ClusterProcesses(
        machine.folder / "cluster", size=1, settings={"cluster.name": "wheelsched"}, data_dirs={"n1": machine.data_dir}
    )
    try:
        cluster.start()
        with Client(f"http://127.0.0.1:{cluster.http_ports['n1']}", retries=20) as client:
            assert client.jobs.get(client.jobs.get(held.job_id).result).queue == "later"
        assert "is in use by process" in machine.run(*WORKER, "--data-dir", "jobs", code=2)
    finally:
        cluster.nodes["n1"].kill()
    assert "belongs to cluster" in machine.run(*WORKER, "--data-dir", "jobs", code=2)


def test_the_node_stops_last_when_every_process_gets_sigterm_and_its_backup_is_restored(machine):
    worker = machine.start_worker()
    with machine.client() as client:
        held = client.jobs.create("held")
    wait_until((machine.folder / "started").exists, timeout_s=PATIENCE_S)
    node = machine.node()
    os.kill(node.pid, signal.SIGTERM)
    worker.terminate()
    machine.wait_for(worker, "worker_stopping")
    (machine.folder / "release").touch()
    assert worker.wait(PATIENCE_S) == 0
    assert not system.is_running(node) and "node_ended" not in worker.log.read_text()

    machine.run("-m", "wheelsched", "backup", "copy", "--data-dir", "jobs")
    restore = ("-m", "wheelsched", "restore", "copy", "--data-dir", "jobs")
    assert "is not empty" in machine.run(*restore, code=1)
    machine.run(*restore[:-1], "new")
    subprocess.run("rm -r jobs/*", shell=True, cwd=machine.folder, check=True)  # This leaves the hidden folder.
    assert f"`wheelsched cluster release --data-dir {machine.data_dir}`" in machine.run(*restore)
    machine.wait_for(machine.start_worker(), "console:")
    assert "not on hold" not in machine.run("-m", "wheelsched", "cluster", "release", "--data-dir", "jobs")
    with machine.client() as client:
        assert client.jobs.get(client.jobs.get(held.job_id).result).queue == "later"
        assert echo(client, "restored") == "restored"


@pytest.mark.parametrize("cause", ["max_jobs", pytest.param("reload", marks=pytest.mark.soak)])
def test_the_node_outlasts_a_restart_of_its_worker_and_still_stops_with_it(machine, cause):
    worker = machine.start_worker("--reload") if cause == "reload" else machine.start_worker(MAX_JOBS="1")
    machine.wait_for(worker, "worker_started")
    node = machine.node()
    with machine.client() as client:
        assert echo(client, 1) == 1
    if cause == "reload":
        (machine.folder / "other.py").touch()
    machine.wait_for(worker, "worker_started", count=2)
    assert machine.node() == node
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 0
    assert not system.is_running(node)


def test_a_django_project_on_sqlite_needs_only_its_worker(machine):
    shutil.copytree(ROOT / "docs/examples/django_shop", machine.folder, dirs_exist_ok=True)
    with (machine.folder / "config/settings.py").open("a") as settings:
        settings.write('DEBUG = False\nWHEELSCHED = {"DATA_DIR": "jobs"}\n')
    machine.run("manage.py", "migrate")
    machine.run("manage.py", "shell", "-c", READ_THEN_WRITE)
    machine.wait_for(machine.start("manage.py", "wheelsched", "worker", "--queues", "shipping"), "worker_started")
    with machine.client() as client:
        wait_until(lambda: list(client.jobs.list(queue="shipping", status="SUCCEEDED")), timeout_s=PATIENCE_S)


def test_a_crontab_brings_its_own_node(machine):
    (machine.folder / "shop.cron").write_text("0 0 1 1 * true\n")
    worker = machine.start("-m", "wheelsched", "crontab", "shop", "shop.cron", "--zone", "UTC", "--data-dir", "jobs")
    machine.wait_for(worker, "worker_started")
    with machine.client() as client:
        (schedule,) = wait_until(lambda: list(client.schedules.list()), timeout_s=PATIENCE_S)
        client.schedules.run(schedule.name)
        wait_until(lambda: list(client.jobs.list(queue="shop", status="SUCCEEDED")), timeout_s=PATIENCE_S)


def test_the_light_sdk_names_both_ways_to_get_a_node(machine):
    for file in sdk_files(ROOT):
        (copy := machine.folder / file.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
    libraries = os.pathsep.join(path for path in sys.path if path.endswith("site-packages"))
    error = machine.run("-S", *WORKER, "--data-dir", "jobs", code=2, PYTHONPATH=libraries)
    assert "`wheelsched dev`" in error
    assert "the full package" in error
    assert not machine.data_dir.exists()
