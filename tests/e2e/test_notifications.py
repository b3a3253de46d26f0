"""`wheelsched check` on real nodes and workers, with a mail server and a chat webhook."""

import os
import re
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from functools import partial

import pytest
from http_calls import wait_until

from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.command_workers import command_worker, wait_finished
from tests.harness.inboxes import WEBHOOK_SECRET, chat_server, mail_server
from tests.harness.releases import RELEASES, release_tree
from wheelsched.client import Client
from wheelsched.core.problems import PROBLEMS
from wheelsched.core.tokens import new_token

pytestmark = pytest.mark.timeout(600)

wait = partial(wait_until, timeout_s=120, every_s=0.3)
soak = partial(pytest.param, marks=pytest.mark.soak)
# Other tests can starve the nodes enough to cause these.
OVERLOAD = [f"--ignore={code}" for code in ("node-degraded", "disk-slow", "clock-off")]


class Site:
    """Nodes with TLS and tokens, of which the first `old_count` run `old_release`, and the tenant `acme`."""

    def __init__(self, folder, call, stack, size, old_count=0, settings=None, old_release=RELEASES[-1]):
        self.folder, self.call, self.authority = folder, call, Authority(folder)
        (folder / "admin").write_text(new_token())
        settings = {"auth.mode": "token", "auth.admin_token_file": folder / "admin", **(settings or {})}
        self.cluster = cluster = ClusterProcesses(folder, size, group_count=4, authority=self.authority, settings=settings)
        self.nodes = list(cluster.nodes.values())
        if size == 1:
            self.nodes[0].settings = {key: value for key, value in self.nodes[0].settings.items() if not re.match("cluster|node", key)}
            cluster.write_file({"cluster": {"group_count": 4}, "http": {"port": cluster.http_ports["n1"]}})
        for node in self.nodes[:old_count]:
            node.release = release_tree(old_release)
        stack.callback(cluster.kill)
        cluster.start()
        self.url = ",".join(node.url for node in self.nodes)
        access = {"ca_file": self.authority.ca_file, "token_file": folder / "admin", "retries": 20}
        self.admin = stack.enter_context(Client(self.url, **access))
        self.admin.tenants.put("acme")
        self.client = stack.enter_context(Client(self.url, tenant="acme", **access))
        self.token = self.admin.tokens.create("check", scopes=["read"], tenant=None)
        (folder / "token").write_text(self.token.token)
        self.mail, self.chat = stack.enter_context(mail_server()), stack.enter_context(chat_server())
        (folder / "urls").write_text(f"{self.mail.url}\n{self.chat.url}\n")

    def arguments(self, token="token"):
        files = ["--token-file", self.folder / token, "--state", self.folder / f"{token}.json", "--notify-file", self.folder / "urls"]
        return ["check", "--url", self.url, "--ca-file", self.authority.ca_file, *files, *OVERLOAD, *["--all-tenants"] * (token == "token")]

    def check(self, *options, token="token"):
        code, out, err = self.call(*self.arguments(token), *options)
        print(out, err)
        everything = out + err + self.mail.text + self.chat.text + (self.folder / f"{token}.json").read_text()
        assert not re.search(f"wst_|{WEBHOOK_SECRET}|hunter2|Traceback", everything), everything
        return code

    def expect(self, *patterns):
        for inbox in (self.mail, self.chat):
            (message,) = inbox.take()
            assert [pattern for pattern in patterns if not re.search(pattern, message)] == [], message

    def finish(self, queue, outcome, **fields):
        (job,) = wait(lambda: self.client.claim(queue, wait_s=5))
        self.client.complete(job.lease_token, outcome, **fields)

    def fail(self, task="pay"):
        self.client.jobs.create("tasks", "hunter2", labels={"task": task})
        self.finish("tasks", "fatal_failure", error="declined")

    def schedule(self, name, queue="tasks", **fields):
        self.client.request("POST", "/v1/schedules", {"name": name, "job_template": {"queue": queue}, **fields})

    def start_at(self, hours):
        """Restart all nodes with their clocks this far ahead."""
        self.cluster.kill()
        for name in self.cluster.names:
            self.cluster.clock_file(name).write_text(str(round(hours * 3_600_000)))
        self.cluster.start()


@pytest.fixture
def open_site(tmp_path, call):
    with ExitStack() as stack:
        yield partial(Site, tmp_path, call, stack)


def fail_a_command_and_kill_its_worker(site):
    client, folder = site.client, site.folder
    (folder / "shop.cron").write_text(f"HOME={folder}\n@yearly expr 6 \\* 7; exit 3\n@yearly sleep 500 | touch started\n")
    access = ["--ca-file", site.authority.ca_file, "--token-file", folder / "admin", "--tenant", "acme"]
    with command_worker(site.url, folder / "worker.log", "crontab", "shop", folder / "shop.cron", "--lease-s", "5", *access):
        wait(lambda: len(client.schedules.list(queue="shop").items) == 2)
        failing, sleeping = (client.schedules.run(schedule.name) for schedule in client.schedules.list(queue="shop"))
        wait_finished(client, failing)
        wait((folder / "started").exists)
    wait_finished(client, sleeping)


@pytest.mark.parametrize("size", [1, soak(3)])
def test_each_kind_of_trouble_reaches_mail_and_chat_in_the_next_check(open_site, tmp_path, fake, size):
    (bucket := tmp_path / "bucket").mkdir()
    site = open_site(size, 0, {"backups.url": bucket.as_uri(), "backups.lag_max_s": 2, "executor.allow_networks": "[127.0.0.0/8]"})
    client = site.client
    assert site.check("--ignore", "backup-behind") == 0

    bucket.rename(tmp_path / "unmounted")
    bucket.touch()
    site.authority.backdate("n1", age=timedelta(days=363), left=timedelta(days=2))
    site.nodes[0].signal(signal.SIGHUP)
    site.fail()
    client.request("POST", "/v1/jobs", {"queue": "hooks", "target": {"type": "http", "url": f"{fake.url}/gone?key=hunter2"}})
    client.queues.set("idle", late_after_s=1)
    client.jobs.create("idle")
    client.queues.set("slow", private=True)
    site.schedule("hung", "slow", every_s=1, overlap="forbid")
    wait(lambda: client.claim("slow", wait_s=5, lease_s=600))
    fail_a_command_and_kill_its_worker(site)
    wait(lambda: client.jobs.list(queue="hooks", status="DEAD").items)
    wait(lambda: b"backup-behind" in site.admin.request("GET", "/v1/overview", query={"all_tenants": "true"}))
    wait(lambda: b"certificate-expires" in site.admin.request("GET", "/v1/cluster"))
    of_queues = [
        r"command: expr 6 .*\n  error: .*status 3(\n  .*)+\| 42",
        r"command: sleep 500.*\n  error: .*lease",
        r"task pay in queue acme/tasks failed\n  error: declined",
        r"callback host 127.0.0.1:\d+ in queue acme/hooks failed\n  error: .*404",
        "schedule hung in queue acme/slow never ran, because an earlier run",
        "Problem no-worker in queue acme/idle",
    ]
    assert site.check("--confirm", 0.1, "--overdue", 0) == 1  # so that the hung run need not take an hour
    site.expect(*of_queues, "Problem backup-behind", "Problem certificate-expires")

    queues = ["shop", "tasks", "hooks", "slow", "idle"]
    for token, names in (("named", queues), ("unnamed", [])):
        (tmp_path / token).write_text(client.tokens.create(token, scopes=["read"], queues=queues).token)
        assert site.check(*names, "--confirm", 0, "--overdue", 0, token=token) == 1
        site.expect(*of_queues)

    client.schedules.delete("hung")
    site.fail("ship")
    site.schedule("report", every_s=600, missed_runs={"policy": "skip"})
    site.cluster.kill()
    assert site.check("--confirm", 0.1) == 5
    site.expect("no node is available")
    site.start_at(hours=3)
    wait(lambda: client.schedules.get("report").skipped.get("missed"))
    assert site.check() == 1
    site.expect("1[789] jobs of schedule report in queue acme/tasks never ran", "task ship", "Cleared: unavailable")

    site.admin.tokens.revoke(site.token.token_id)
    assert site.check() == 1
    site.expect("the token was rejected")


@pytest.mark.parametrize(("size", "old_count"), [soak(1, 0), (3, 0), soak(3, 3)])
def test_a_rolling_restart_sends_nothing_but_a_node_that_stays_down_does(open_site, size, old_count):
    def restart():
        for node in site.nodes:
            node.terminate(120)
            node.release = None
            node.start()
            site.cluster.wait_ready()

    site = open_site(size, old_count)
    with ThreadPoolExecutor(1) as pool:
        restarting = pool.submit(restart)
        wait(lambda: site.check() != 0 or restarting.done(), timeout_s=400)
        restarting.result()
    assert site.check() == 0 and site.mail.messages == site.chat.messages == [], site.mail.text
    site.nodes[-1].kill()
    site.cluster.wait_ready(site.cluster.names[:-1])
    wait(lambda: site.check("--confirm", 1) and ("node-down: n3" if size > 1 else "no node") in site.mail.text)


@pytest.mark.parametrize("size", [1, soak(3)])
def test_this_check_works_on_nodes_of_0_7_0_and_shares_its_state_with_that_releases_check(open_site, size):
    def check_with_0_7_0(*options):
        environment = os.environ | {"PYTHONPATH": str(release_tree("ce998c4c"))}
        command = [sys.executable, "-P", "-m", "wheelsched.cli", *site.arguments(), "--confirm", "0", *options]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr) == (1, "")

    site = open_site(size, size, old_release="ce998c4c")
    client, overdue = site.client, ("--overdue", "1s", "--confirm", 0)
    site.fail()
    check_with_0_7_0()
    site.expect("1 failed job")

    site.fail()
    for queue in ("parked", "flaky"):
        client.queues.put(queue, late_after_s=1)
    client.queues.pause("parked")
    client.jobs.create("parked")
    flaky = client.jobs.create("flaky")
    for retry_after_s in (0, 3_600):
        site.finish("flaky", "retryable_failure", retry_after_s=retry_after_s)
    wait(
        lambda: (
            site.check(*overdue) and "retrying in queue acme/flaky" in site.mail.text and "overdue in queue acme/parked" in site.mail.text
        )
    )
    assert "failed job" not in "".join(site.mail.take() + site.chat.take())

    check_with_0_7_0("--repeat", "0")
    site.expect("^wheelsched: 1 failed job")
    client.jobs.cancel(flaky.job_id)
    assert site.check(*overdue) == 1
    assert "overdue" not in site.mail.text and "failed job" not in site.mail.text
    site.expect("Cleared: retrying")
    assert not (site.folder / "token.json.damaged").exists()


@pytest.mark.soak
def test_a_nodes_warning_does_not_clear_while_that_node_is_down_restarted_or_just_replaced(open_site, monkeypatch):
    def wait_for_the_warning(is_listed):
        wait(lambda: (b"certificate-expires" in site.admin.request("GET", "/v1/cluster")) == is_listed)

    def is_cleared():
        site.check("--confirm", 0)
        return "Cleared: certificate-expires" in site.mail.text

    site = open_site(3)
    node = site.nodes[2]
    site.authority.backdate("n3", age=timedelta(days=363), left=timedelta(days=2))
    node.signal(signal.SIGHUP)
    wait_for_the_warning(True)
    assert not is_cleared() and "Problem certificate-expires" in site.mail.text

    node.kill()
    site.cluster.wait_ready(["n1", "n2"])
    wait_for_the_warning(False)
    assert not is_cleared() and "Problem node-down: n3" in site.mail.text
    node.start()
    assert not is_cleared()
    wait_for_the_warning(True)
    assert not is_cleared()

    node.kill()
    shutil.rmtree(node.data_dir)
    site.cluster.wait_ready(["n1", "n2"])
    access = ["--url", site.nodes[0].url, "--ca-file", site.authority.ca_file, "--token-file", site.folder / "admin"]
    wait(lambda: b"node-down" in site.admin.request("GET", "/v1/cluster"))
    code, _, error = site.call("cluster", "replace", "n3", *access)
    assert code == 0, error
    assert not is_cleared()
    site.authority.issue("n3", "DNS:wheelsched", "DNS:n3", "IP:127.0.0.1", days=365)
    node.start()
    site.cluster.wait_ready()
    assert not is_cleared()
    monkeypatch.setitem(PROBLEMS, "certificate-expires", replace(PROBLEMS["certificate-expires"], rediscovery_ms=1_000))
    wait(is_cleared)


@pytest.mark.soak
def test_a_frozen_node_a_lost_majority_and_a_killed_check_hide_no_failure(open_site):
    site = open_site(3)
    site.fail()
    site.mail.responds.clear()
    with subprocess.Popen([sys.executable, "-m", "wheelsched.cli", *site.arguments()]) as check:
        wait(site.chat.take)
        check.terminate()
    site.mail.responds.set()
    site.nodes[2].signal(signal.SIGSTOP)
    wait(lambda: b"node-down" in site.admin.request("GET", "/v1/cluster"))
    assert site.check("--confirm", 10) == 1
    site.expect("task pay", "Problem node-down: n3")
    site.nodes[1].kill()
    assert site.check("--confirm", 1) == 5
    assert "Cleared" not in site.mail.text
    site.expect("Problem unavailable")


@pytest.mark.soak
def test_three_nodes_through_a_healthy_day_a_failing_day_and_outages_of_the_mail_and_the_check(open_site):
    """Time passes in steps of three hours, between which the nodes restart."""
    site = open_site(3)
    client = site.client
    for hours in range(3, 25, 3):
        client.queues.pause("tasks")
        client.jobs.create("tasks")
        site.start_at(hours)
        assert site.check("--overdue=4h") == 0  # By default, the three hours of this pause would be a problem.
        client.queues.resume("tasks")
        site.finish("tasks", "retryable_failure", retry_after_s=0)
        site.finish("tasks", "succeeded")
        assert site.check() == 0 and site.mail.messages == site.chat.messages == [], site.mail.text
    for hours in range(27, 52, 3):
        for _ in range(3):
            site.fail()
        site.start_at(hours)
        site.mail.is_down = hours == 51
        assert site.check() == (6 if site.mail.is_down else 1)
    site.start_at(54)
    site.mail.is_down = False
    site.check()
    for inbox in (site.mail, site.chat):
        assert [message.split()[1] for message in inbox.messages] == ["3", "6", "6", "6", "6"]
