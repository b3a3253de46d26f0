"""Follows the manual on Debian machines with a real systemd. Run `make systemd-test`.

The machines have no compiler, so the virtual environment runs the plain modules, and the executable the compiled ones. A FUSE mount stands
in for the network share. While working on these tests, set SYSTEMD_VENV to a folder, to keep the environment there between runs.
"""

import json
import os
import re
import shutil
import subprocess
import time
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.e2e import http_calls
from tests.harness.inboxes import mail_server
from tests.harness.operators import Operator
from tests.harness.pages import ROOT, Terminal, all_blocks_of
from tests.harness.systemd_machines import DEBIAN, PATIENCE_S, open_machines
from tests.support.threaded_servers import http_server
from wheelsched.core.instants import format_instant

pytestmark = pytest.mark.timeout(1_500)

VENV = "/srv/shop/venv"
WORKER = "wheelsched-worker@tasks:app"

wait_until = partial(http_calls.wait_until, timeout_s=240, every_s=0.5)


def block_with(page, text):
    return next(block.text for block in all_blocks_of(ROOT / "docs" / page) if text in block.text)


VENV_PATTERN = r"python3\.14 -m venv.*\n.*"
VENV_LINES = re.search(VENV_PATTERN, block_with("operate/deploying.md", "python3.14 -m venv"))[0]
INSTALLATIONS = {
    "venv": f"ln -s {VENV} $RELEASE",
    "executable": re.search(r"`(install -D build/bin/.*?)`", (ROOT / "docs/operate/deploying.md").read_text())[1],
}


@pytest.fixture(scope="module")
def venv_layer(tmp_path_factory):
    """Run the guide's two lines that create the virtual environment, once for all machines, with pip's packages in a folder."""
    folder = Path(os.environ.get("SYSTEMD_VENV") or tmp_path_factory.mktemp("venv"))
    if not (folder / f"n1/changes{VENV}/bin/wheelsched").exists():
        shutil.copytree(DEBIAN.with_name("wheels"), folder / "home/wheels", dirs_exist_ok=True)
        (folder / "home/clone").mkdir(exist_ok=True)
        subprocess.run(f"git ls-files -z | tar -c --null -T - | tar -x -C '{folder}/home/clone'", shell=True, check=True, cwd=ROOT)
        with open_machines(folder, 1) as (machine,):
            machine.run(f"cd ~/clone; export PIP_NO_INDEX=1 PIP_FIND_LINKS=~/wheels RELEASE={VENV}\n{VENV_LINES}")
    return folder / "n1/changes"


class SystemdOperator(Operator):
    """Writes host names in place of the manual's addresses, and installs in one of the `INSTALLATIONS`."""

    def __init__(self, home, shells, machines, installation):
        super().__init__(home, shells)
        self.machines, self._installation = machines, installation
        self.url = f"https://{machines[0].address}:8080"

    def adapt(self, commands):
        commands = commands.replace("subjectAltName=", f"subjectAltName=IP:{self.machines[0].address},")  # for the test's own client
        return re.sub(VENV_PATTERN, INSTALLATIONS[self._installation], with_host_names(commands))

    def status(self):
        with self.client("admin-token") as client:
            return json.loads(client.request("GET", "/v1/cluster"))

    def risk_codes(self):
        return [risk["code"] for risk in self.status()["risks"]]

    def check_that_a_job_runs(self):
        with self.client("admin-token", tenant="acme") as client:
            assert client.jobs.wait(client.jobs.create("mail", {"to": "bob"}), timeout_s=180).result == "sent to bob"


def with_host_names(text):
    return re.sub(r"10\.0\.0\.(\d)", r"n\1.example.org", text.replace("IP:10.", "DNS:10."))


def mount_share(machine, volume):
    machine.run(f"mkdir -p /mnt/backups ~/{volume}; systemd-run --collect -u share bindfs -f ~/{volume} /mnt/backups")
    machine.run("until mountpoint -q /mnt/backups; do sleep 0.1; done")


@contextmanager
def open_site(folder, venv_layer, count, installation):
    """Yield the operator of new machines, who has a shell in a clone on each."""
    home = folder / "home"
    shutil.copytree(ROOT / "conf", home / "clone/conf")
    (home / "clone/conf/three-machines.yaml").write_text(with_host_names((ROOT / "conf/three-machines.yaml").read_text()))
    with open_machines(folder, count, [venv_layer]) as machines, ExitStack() as stack:
        shells = {}
        for number, machine in enumerate(machines, 1):
            stack.callback(lambda machine=machine: print(machine.run("journalctl -o cat -n 60")))
            mount_share(machine, "first-volume")
            shells[number] = stack.enter_context(closing(Terminal(home / machine.name, machine.wrapper, PATIENCE_S)))
            if installation == "executable":
                shutil.copytree(ROOT / "build/bin", home / "clone/build/bin", dirs_exist_ok=True)
                drop_ins = machine.path("/etc/systemd/system/wheelsched-worker@.service.d")
                drop_ins.mkdir()
                (drop_ins / "override.conf").write_text(block_with("operate/deploying.md", "ExecStart=/srv/shop"))
        operator = SystemdOperator(home, shells, machines, installation)
        operator.run("cd ~/clone")
        yield operator


@pytest.fixture(scope="module", params=INSTALLATIONS)
def operator(request, tmp_path_factory, venv_layer):
    """Yield the operator of a single node with a worker, as the guide leaves them. The program is also in /usr/local/bin."""
    with open_site(tmp_path_factory.mktemp(request.param), venv_layer, 1, request.param) as operator:
        operator.follow("docs/operate/deploying.md")
        operator.run("ln -s /opt/wheelsched/bin/wheelsched /usr/local/bin")
        yield operator


def test_the_node_and_the_worker_run_jobs_and_stop_cleanly(operator):
    operator.run("systemctl reload wheelsched")
    operator.check_that_a_job_runs()
    operator.run(f"systemctl stop {WORKER} wheelsched")
    for unit in (WORKER, "wheelsched"):
        assert operator.machines[0].show(unit, "Result") == "success"
        assert not re.search("Traceback|Scheduled restart", operator.machines[0].journal(unit))
    operator.run(f"systemctl start wheelsched {WORKER}")
    wait_until(lambda: not operator.risk_codes())


def test_the_crontabs_unit_runs_a_line_as_its_user_and_a_stop_waits_for_it(operator):
    (machine,) = operator.machines
    line = "* * * * * id -un > started; until [ -e go ]; do sleep 0.2; done; touch finished"
    operator.run(f"useradd -m shop; cd ~/wheelsched-secrets; echo '{line}' > shop.cron")
    operator.run(block_with("switch/crontab.md", "tokens create cron"))
    unit = block_with("switch/crontab.md", "bin/wheelsched crontab")
    operator.run(f"cat > /etc/systemd/system/wheelsched-crontab.service <<'END'\n{unit}END")
    operator.run(block_with("switch/crontab.md", "enable --now wheelsched-crontab") + "cd ~/clone")
    wait_until(machine.path("/home/shop/started").exists)
    machine.run("systemctl stop --no-block wheelsched-crontab")
    wait_until(lambda: machine.show("wheelsched-crontab", "ActiveState") == "deactivating")
    assert machine.run("cd ~shop; touch go; systemctl stop wheelsched-crontab; cat started finished") == "shop\n"
    assert machine.show("wheelsched-crontab", "Result") == "success"
    with operator.client("admin-token", tenant="acme") as client:
        assert list(client.jobs.list(queue="shop", status="SUCCEEDED"))


def fail_a_job(operator, queue):
    with operator.client("admin-token", tenant="acme") as client:
        client.jobs.create(queue)
        (job,) = client.claim(queue, wait_s=20)
        client.complete(job.lease_token, "fatal_failure", error="out of paper")


def test_the_check_timer_mails_reports_and_its_unit_fails_only_if_a_delivery_does(operator):
    def outcome(command="systemctl start wheelsched-check || true"):
        machine.run(command)
        wait_until(lambda: machine.show("wheelsched-check", "ActiveState") != "activating")
        return machine.show("wheelsched-check", "ActiveState"), machine.show("wheelsched-check", "ExecMainStatus")

    (machine,) = operator.machines
    fail_a_job(operator, "invoices")
    with mail_server("192.0.2.2") as mail:
        operator.run(block_with("operate/deploying.md", "wheelsched-check.timer").replace("localhost", mail.address))
        assert "test message" in mail.text
        wait_until(lambda: "acme/invoices failed" in mail.text and "out of paper" in mail.text)
        assert outcome("true") == ("inactive", "1")
        wait_until(lambda: machine.show("wheelsched-check.timer", "SubState") == "waiting")

        mail.is_down = True
        fail_a_job(operator, "labels")
        assert outcome() == ("failed", "6")
        assert "line 1 (mailto://)" in machine.journal("wheelsched-check") and mail.address not in machine.journal("wheelsched-check")
        assert machine.show("wheelsched-check.timer", "SubState") == "waiting"

        mail.is_down = False
        machine.run("sed -i '/CHECK_ARGS/s/$/ --confirm 1s/' /etc/wheelsched/check.env; systemctl stop wheelsched")
        assert outcome() == ("inactive", "5")
        assert "no node is available" in mail.messages[-1] and "acme/labels failed" in mail.messages[-1]

        machine.run("cd /opt/wheelsched/bin; mv wheelsched intact; ln -s /bin/false wheelsched")
        assert outcome()[0] == "failed"
        machine.run("cd /opt/wheelsched/bin; mv intact wheelsched")
        machine.run("systemctl disable --now wheelsched-check.timer; systemctl start wheelsched")


def test_the_heartbeat_follows_bad_news_but_stops_if_the_check_cannot_run_or_deliver(operator):
    def pings_of_a_check(change="true", undo="true"):
        before = len(monitor.received)
        machine.run(f"{change}; systemctl reset-failed; systemctl start wheelsched-check || true; {undo}")
        return len(monitor.received) - before

    (machine,) = operator.machines
    with mail_server("192.0.2.2") as mail, http_server("192.0.2.2", lambda _: b"HTTP/1.1 204 No Content\r\n\r\n") as monitor:
        machine.run("! id wheelsched-check || userdel wheelsched-check; rm -rf /var/{lib,cache}/wheelsched-check")  # of the last test
        operator.run(
            block_with("operate/deploying.md", "wheelsched-check.timer")
            .replace("localhost", mail.address)
            .replace("check --cl", "beat --cl")
        )
        operator.run(block_with("operate/deploying.md", "ExecStartPost").replace("PING_URL", f"{monitor.url}/secret-id"))
        machine.run("systemctl disable --now wheelsched-check.timer; systemctl stop wheelsched-check")
        machine.run("sed -i '/CHECK_ARGS/s/$/ --confirm 1s/' /etc/wheelsched/check.env")
        assert pings_of_a_check() == 1 and monitor.received[-1].path == "/secret-id"

        fail_a_job(operator, "parcels")
        mail.is_down = True
        assert pings_of_a_check() == pings_of_a_check() == 0
        mail.is_down = False
        assert pings_of_a_check() == 1 and "acme/parcels failed" in mail.messages[-1]

        for path in ("/etc/wheelsched/check-token", "/etc/wheelsched/notify-urls", "/etc/wheelsched/check.env"):
            assert pings_of_a_check(f"mv {path} {path}.away", f"mv {path}.away {path}") == 0, path
        assert pings_of_a_check("cd /opt/wheelsched/bin; mv wheelsched intact; ln -s /bin/false wheelsched", "mv intact wheelsched") == 0
        assert pings_of_a_check("mkdir /var/lib/wheelsched-check/state.json.new", "rmdir /var/lib/wheelsched-check/state.json.new") == 0

        assert pings_of_a_check("systemctl stop wheelsched", "systemctl start wheelsched") == 1
        assert "no node is available" in mail.messages[-1]
        assert "secret-id" not in machine.journal("wheelsched-check") + machine.run("systemctl show wheelsched-check")
        machine.run("rm -r /etc/systemd/system/wheelsched-check.service.d; systemctl daemon-reload")


def test_a_node_restarts_beside_a_hung_and_a_failed_share_and_backs_up_to_the_next_volume(operator):
    (machine,) = operator.machines
    for signal in ("STOP", "KILL"):
        machine.run(f"systemctl kill -s {signal} share; sleep 2; ! timeout -s KILL 2 ls /mnt/backups")
        # A process that was inside a call to the share survives SIGKILL, and systemd waits a minute in each of its four stages.
        machine.run("timeout 360 systemctl restart wheelsched")
        operator.check_that_a_job_runs()
    wait_until(lambda: "backup-behind" in operator.risk_codes())
    pid = machine.show("wheelsched", "MainPID")
    machine.run("umount -l /mnt/backups; mv ~/first-volume ~/old; cp -a ~/old ~/second-volume")
    mount_share(machine, "second-volume")
    with operator.client("admin-token", tenant="acme") as client:
        cancelled, finished = (client.jobs.create("mail", {"to": "bob"}, delay_s=86_400).job_id for _ in range(2))
        at = format_instant(time.time_ns() // 1_000_000 + 1)
        wait_until(lambda: not operator.risk_codes())
        assert machine.show("wheelsched", "MainPID") == pid
        client.jobs.run(finished)
        client.jobs.wait(finished, timeout_s=180)
        client.jobs.cancel(cancelled)
        operator.follow("docs/operate/backups.md", at=at)  # only the new volume has these jobs
        assert client.jobs.get(cancelled).status == "SCHEDULED"


def test_the_unit_of_release_0_6_cannot_start_beside_a_failed_share(tmp_path, venv_layer):
    """These machines must be able to show the fault that the stand-in for systemd hides."""
    with open_site(tmp_path, venv_layer, 1, "venv") as operator:
        unit = subprocess.check_output(["git", "show", "66ac82d8:conf/systemd/wheelsched.service"], cwd=ROOT)
        (tmp_path / "home/clone/conf/systemd/wheelsched.service").write_bytes(unit)
        for text in ("NODE=n1", "python3.14 -m venv", "openssl req", "config check"):
            operator.run(block_with("operate/deploying.md", text))
        (machine,) = operator.machines
        machine.run("systemctl is-active wheelsched; systemctl kill -s KILL share; sleep 2; ! systemctl restart wheelsched")
        wait_until(lambda: "226/NAMESPACE" in machine.journal("wheelsched"))


def test_a_cluster_with_host_names_forms_and_survives_the_upgrade_steps_and_a_power_cut(tmp_path, venv_layer):
    with open_site(tmp_path, venv_layer, 3, "venv") as operator:
        operator.follow("docs/operate/deploying.md")
        operator.check_that_a_job_runs()
        wait_until(lambda: not operator.risk_codes())
        operator.follow("docs/operate/upgrading.md")
        for machine in operator.machines:
            machine.cut_power()
        for machine in operator.machines:
            machine.boot()
        wait_until(lambda: all(machine.show("wheelsched", "ActiveState") == "active" for machine in operator.machines))
        operator.check_that_a_job_runs()


def test_a_bad_setting_stops_the_guide_and_a_loopback_name_is_explained(tmp_path, venv_layer):
    with open_site(tmp_path, venv_layer, 2, "venv") as operator:
        machine, start = operator.machines[0], block_with("operate/deploying.md", "config check")
        for text in ("NODE=n1", "python3.14 -m venv", "openssl req"):
            operator.run(block_with("operate/deploying.md", text), [1])
        operator.run(f"echo 'colour: blue' >> $CONFIG\n{start}", [1])
        assert "colour" in (tmp_path / "home/n1").read_text() and machine.show("wheelsched", "UnitFileState") == "disabled"

        machine.run(
            "cd /etc/wheelsched; sed -i /colour/d wheelsched.yaml; sed -i /0.0.0.0/d node.env; systemctl start --no-block wheelsched"
        )
        cause = "n1.example.org:7080 resolves to the loopback address 127.0.1.1"
        assert cause in machine.run("as-wheelsched wheelsched doctor -c wheelsched.yaml || true")
        wait_until(lambda: cause in machine.show("wheelsched", "StatusText") and cause in machine.journal("wheelsched"))
