"""Runs the manual's installation, upgrade and restore as written, on machines that are private namespaces; see `stand_ins/`."""

import os
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from http_calls import wait_until

from tests.harness.certificates import need_openssl
from tests.harness.hosts import open_hosts
from tests.harness.operators import Operator
from tests.harness.pages import ROOT, Terminal
from tests.harness.releases import RELEASES, release_tree
from wheelsched import __version__
from wheelsched.core.exact_json import read
from wheelsched.core.instants import format_instant
from wheelsched.model.formats import NEWEST_FORMAT

pytestmark = [pytest.mark.linux, pytest.mark.timeout(900)]


@contextmanager
def installed(home, machine_count, tree):
    """Install the package of a source tree by today's manual, and yield the operator and an admin's client."""
    need_openssl()
    if os.geteuid():
        pytest.skip("running the units as their users needs root")
    for name in ("backups", "clone"):
        (home / name).mkdir()
    for target in (tree / "wheelsched", ROOT / "requirements.lock"):
        (home / "clone" / target.name).symlink_to(target)
    shutil.copytree(ROOT / "conf", home / "clone/conf")
    for name in ("production.yaml", "three-machines.yaml"):  # An earlier release rejects the settings that were added since.
        shutil.copy(tree / "conf" / name, home / "clone/conf")
    needed = sorted({home, ROOT, tree / "wheelsched", Path(sys.prefix), Path(sys.base_prefix)})
    script = (Path(__file__).with_name("stand_ins") / "machine.sh", home / "backups", sys.executable, *needed, "--")
    wrapper = ("unshare", "--mount", "--pid", "--kill-child", "--mount-proc", "bash", *map(str, script))
    with open_hosts(["site"]) as hosts, hosts.inside("site"), ExitStack() as stack:
        shells = {}
        for number in range(1, machine_count + 1):
            subprocess.run(hosts.command("site", "ip", "addr", "add", f"10.0.0.{number}/32", "dev", "lo"), check=True)
            shells[number] = stack.enter_context(closing(Terminal(home / f"machine-{number}", wrapper)))
        operator = Operator(home, shells)
        operator.run("cd ~/clone")
        if tree != ROOT:
            operator.adapt = lambda commands: commands.replace("--scope monitor", "--scope read")  # as that release's guide had it
        operator.follow("docs/operate/deploying.md")
        assert "the backup is intact" in shells[1].shown
        with operator.client("prometheus-token") as scraper:
            assert b"wheelsched_ready" in scraper.request("GET", "/metrics")
        with operator.client("admin-token", tenant="acme") as client:
            (job,) = client.jobs.list(queue="mail")
            assert client.jobs.wait(job, timeout_s=120).result == "sent to ada"
            yield operator, client
        assert [shell.shown for shell in shells.values() if "Traceback" in shell.shown] == []


def enqueue_for_tomorrow(client):
    return client.jobs.create("mail", {"to": "bob"}, delay_s=86_400).job_id


def check_that_it_runs(client, job_id):
    client.jobs.run(job_id)
    assert client.jobs.wait(job_id, timeout_s=120).result == "sent to bob"


@pytest.mark.parametrize("machine_count", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_a_restore_brings_back_a_cancelled_job_and_does_not_repeat_a_finished_one(tmp_path, machine_count):
    with installed(tmp_path, machine_count, ROOT) as (operator, client):
        cancelled, finished = enqueue_for_tomorrow(client), enqueue_for_tomorrow(client)
        at_ms = time.time_ns() // 1_000_000 + 1
        wait_until(lambda: time.time_ns() // 1_000_000 > at_ms + 1)
        check_that_it_runs(client, finished)
        client.jobs.cancel(cancelled)
        operator.follow("docs/operate/backups.md", at=format_instant(at_ms))
        assert client.jobs.get(finished).status == "CANCELLED"
        check_that_it_runs(client, cancelled)


@pytest.mark.parametrize(("machine_count", "is_link"), [(3, True), pytest.param(1, False, marks=pytest.mark.soak)])
def test_an_upgrade_from_the_last_release_keeps_the_jobs_and_switches_the_format(tmp_path, machine_count, is_link):
    with installed(tmp_path, machine_count, release_tree(RELEASES[-1])) as (operator, client):

        def versions():
            cluster = read(client.request("GET", "/v1/cluster"))
            return {node["release"] for node in cluster["nodes"]}, cluster["format"]

        assert __version__ not in versions()[0]
        job_id = enqueue_for_tomorrow(client)
        if not is_link:  # as the manual had it before 0.5.0
            operator.run("rm /opt/wheelsched; cp -a $RELEASE /opt/wheelsched")
        operator.run(f"rm /usr/local/sbin/as-wheelsched; cd '{ROOT}'")
        worker_unit = "/etc/systemd/system/wheelsched-worker@.service"
        operator.run(f"sed -i s/TimeoutStopSec=60/TimeoutStopSec=330/ {worker_unit}")
        operator.follow("docs/operate/upgrading.md")
        operator.run(f"cp {worker_unit} ~/worker-unit", [1])
        assert "TimeoutStopSec=330" in (tmp_path / "worker-unit").read_text()
        wait_until(lambda: versions() == ({__version__}, NEWEST_FORMAT), timeout_s=120)
        check_that_it_runs(client, job_id)
