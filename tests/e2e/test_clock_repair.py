"""Follows the repairs in docs/clocks.md on real nodes whose clocks have been ahead."""

import os
import signal
import subprocess
import sysconfig
import time
from contextlib import ExitStack

import pytest
from http_calls import wait_until

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.pages import ROOT, all_blocks_of
from wheelsched.client import Client, NewSchedule
from wheelsched.core.tokens import new_token

pytestmark = [pytest.mark.linux, pytest.mark.timeout(1_500)]

DAY_S = 86_400
EXPORT, RECREATE, COPY_SKIPPED, PAUSE_OLD, COPY = (block.text for block in all_blocks_of(ROOT / "docs/clocks.md"))


class Site:
    """A cluster with the tenants `default` and `acme`."""

    def __init__(self, folder, size, stack):
        folder.mkdir()
        (token_file := folder / "admin-token").write_text(new_token())
        settings = {"auth.mode": "token", "auth.admin_token_file": token_file, "scheduler.canary_interval_s": 1}
        self.cluster = ClusterProcesses(folder / "cluster", size, group_count=2, settings=settings | {"scheduler.loop_lag_max_ms": 60_000})
        stack.callback(self.cluster.kill)
        self.cluster.start()
        url = ",".join(node.url for node in self.cluster.nodes.values())
        self.variables = f"export WHEELSCHED_URL={url} WHEELSCHED_TOKEN_FILE={token_file}\n"
        self.default, self.acme = (stack.enter_context(Client(url, token_file=token_file, tenant=name)) for name in (None, "acme"))
        self.default.tenants.put("acme")

    def set_clocks(self, by_s):
        for name in self.cluster.names:
            self.cluster.clock_file(name).write_text(str(by_s * 1_000))
        wait_until(lambda: abs(self.default.overview().now.timestamp() - time.time() - by_s) < 600, timeout_s=120, every_s=0.2)
        self.cluster.wait_ready()

    def have_clocks_ahead(self, by_s):
        """Set the clocks ahead until every active schedule has passed the wrong time, and then correct them."""
        self.set_clocks(by_s)
        wait_until(lambda: min(self.next_runs_s()) > time.time() + by_s - 600, timeout_s=600, every_s=1)
        self.set_clocks(0)

    def next_runs_s(self):
        runs = (job for client in (self.default, self.acme) for job in client.jobs.iterate(status="SCHEDULED") if job.schedule)
        return [run.fire_at.timestamp() for run in runs] or [0]

    def schedules(self):
        pairs = ((name, each) for name in ("default", "acme") for each in all_schedules(getattr(self, name)))
        return {(name, each.name): (each.cron, each.time_zone, each.overlap, each.pause and each.pause.note) for name, each in pairs}

    def problems(self):
        return [problem.code for problem in self.default.overview().trouble]


def all_schedules(client):
    cursor = None
    while True:
        page = client.schedules.list(limit=1_000, cursor=cursor)
        yield from page
        if (cursor := page.next_cursor) is None:
            return


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def shell(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", sysconfig.get_path("scripts"), prepend=os.pathsep)
    return lambda *parts: subprocess.Popen(["bash", "-c", "".join(parts)], cwd=tmp_path, stdin=subprocess.DEVNULL, start_new_session=True)


def store_schedules(site, count):
    schedules = [NewSchedule(f"s{number}", "reports", number, cron="H * * * *", time_zone="Europe/Berlin") for number in range(count)]
    site.acme.schedules.put_many(schedules)
    site.acme.schedules.pause("s1", note="on holiday")
    site.default.schedules.put("each-minute", "ticks", cron="* * * * *", overlap="replace")
    site.default.schedules.put("tick", "ticks", every_s=1, overlap="replace")


def assert_that_schedules_run(site, count):
    """Every schedule but the paused one has its next run within its period, and the quickest one is seen to run."""
    since_s = time.time()
    assert len(runs_s := site.next_runs_s()) >= count + 1 and max(runs_s) <= time.time() + 3_600

    def has_run():
        return any(since_s < job.fire_at.timestamp() <= time.time() for job in site.default.jobs.list(schedule="tick", status="QUEUED"))

    wait_until(has_run, timeout_s=120, every_s=0.2)


@pytest.mark.parametrize(("size", "count"), [(1, 300), *(pytest.param(size, 10_000, marks=pytest.mark.soak) for size in (1, 3))])
def test_schedules_resume_with_their_definitions_and_pauses_after_an_interrupted_repair(tmp_path, stack, shell, size, count):
    site = Site(tmp_path / "site", size, stack)
    store_schedules(site, count)
    before = site.schedules()
    site.have_clocks_ahead(DAY_S)
    assert "data-ahead" in site.problems() and min(site.next_runs_s()) > time.time() + DAY_S - 3_600

    assert shell(site.variables, EXPORT).wait() == 0
    repair = shell(site.variables, RECREATE)
    wait_until(lambda: [each.name for each in site.acme.schedules.list(limit=1)] != ["s0"], timeout_s=120, every_s=0)
    os.killpg(repair.pid, signal.SIGKILL)
    repair.wait()
    assert len(site.schedules()) < len(before)

    shell(site.variables, EXPORT).wait()  # Starting again from the top must not replace the complete export.
    assert shell(site.variables, RECREATE).wait() == 0
    assert site.schedules() == before
    assert_that_schedules_run(site, count)


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_jobs_that_the_wrong_clock_skipped_come_back_at_their_times(tmp_path, stack, shell, size):
    site = Site(tmp_path / "site", size, stack)
    site.acme.jobs.create("mail", "missed its deadline earlier", start_deadline_s=1)
    wait_until(lambda: site.acme.jobs.list(status="SKIPPED"), timeout_s=120)
    job = site.acme.jobs.create("mail", "reminder", delay_s=7_200, start_deadline_s=600)
    site.set_clocks(DAY_S)
    wait_until(lambda: site.acme.jobs.get(job.job_id).status == "SKIPPED", timeout_s=120)
    site.set_clocks(0)

    assert shell(site.variables, COPY_SKIPPED, COPY_SKIPPED).wait() == 0
    copies = [each for each in site.acme.jobs.iterate(queue="mail") if each.status != "SKIPPED"]
    assert [(copy.status, copy.fire_at, copy.payload) for copy in copies] == [("SCHEDULED", job.fire_at, "reminder")]
    assert len(site.acme.jobs.list(status="SKIPPED")) == 2


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_a_move_to_a_new_cluster_keeps_the_work_and_its_times_and_has_right_timestamps(tmp_path, stack, shell, size):
    old = Site(tmp_path / "old", size, stack)
    store_schedules(old, 3)
    jobs = [
        old.acme.jobs.create("mail", {"days": days, "text": "x" * size}, delay_s=days * DAY_S) for days, size in ((2, 1), (365, 100_000))
    ]
    before = old.schedules()
    old.have_clocks_ahead(300 * DAY_S)
    assert old.acme.jobs.get(jobs[0].job_id).status == "QUEUED"

    new = Site(tmp_path / "new", size, stack)
    assert shell(old.variables, EXPORT, PAUSE_OLD, new.variables, COPY, COPY).wait() == 0
    copies = list(new.acme.jobs.iterate(queue="mail"))
    assert [(copy.status, copy.fire_at) for copy in copies] == [("SCHEDULED", job.fire_at) for job in jobs]
    assert all(copy.created_at.timestamp() < time.time() + 60 for copy in copies)
    assert not old.acme.claim("mail") and "data-ahead" not in new.problems() and new.schedules() == before
    assert_that_schedules_run(new, 3)
