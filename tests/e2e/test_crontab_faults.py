"""A seeded run edits a crontab, and stops, kills and restarts its workers and nodes. The commands' own records judge it."""

import random
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from datetime import timedelta

import pytest

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.command_workers import command_worker, lines_of
from wheelsched.client import Client
from wheelsched.core.errors import OutcomeUnknown, Unavailable

pytestmark = [pytest.mark.linux, pytest.mark.timeout(600)]

COMMAND = "echo $WHEELSCHED_JOB_ID >> starts; sleep 1.5; echo $WHEELSCHED_JOB_ID >> ends"
# This command is repeated under different values of DB. Each edit removes the first of its lines, and adds one.
REPEATED = "echo $WHEELSCHED_JOB_ID $DB >> databases; " + COMMAND
SECOND = timedelta(seconds=1)


class Story:
    def __init__(self, folder, cluster, stack, rng):
        self.folder, self.cluster, self.stack, self.rng = folder, cluster, stack, rng
        self.urls = [node.url for node in cluster.nodes.values()]
        self.client = stack.enter_context(Client(self.urls))
        self.version, self.workers, self.skipped = 0, {}, set()
        self.names, self.databases = {}, {}
        self.write_file()
        for name in "ab":
            self.start_worker(name)

    def write_file(self):
        self.commands = {COMMAND, f"{COMMAND} # version {self.version}"}
        lines = [f"HOME={self.folder}", *(f"@every 1s {command}" for command in self.commands)]
        lines += [f"DB={number}\n@every {100 + number}d {REPEATED}" for number in range(self.version, self.version + 3)]
        self.commands.add(REPEATED)
        (self.folder / "crontab").write_text("\n".join(lines))

    def run_repeated(self):
        """Start the repeated lines that outlast the next edit. A schedule's interval says which DB its line has."""
        for schedule in self.client.schedules.list():
            if (number := int(schedule.every_s) // 86_400 - 100) > self.version:
                assert self.names.setdefault(number, schedule.name) == schedule.name
                self.databases[self.client.schedules.run(schedule.name).job_id] = str(number)
        return True

    def start_worker(self, name):
        arguments = ["crontab", "cron", self.folder / "crontab", "--zone", "UTC", "--lease-s", 6]
        log = self.folder / f"{name}.log"
        start_count = "".join(lines_of(log)).count("worker_started")
        self.workers[name] = self.stack.enter_context(command_worker(",".join(self.urls), log, *arguments))
        self.wait("the worker has started", lambda: log.read_text().count("worker_started") > start_count)

    def wait(self, what, condition):
        def holds():
            with suppress(Unavailable, OutcomeUnknown):
                return condition()

        self.cluster.wait(what, holds, pause_s=0.3)

    def wait_stored(self):
        self.wait("the file is stored", lambda: {each.payload["command"] for each in self.client.schedules.list()} == self.commands)

    def note_skipped(self):
        """Remember the records of skipped runs, because a schedule takes them along when it is deleted."""
        for schedule in self.client.schedules.list():
            for skip in self.client.schedules.runs(schedule.name, limit=1000).skipped:
                self.skipped |= {(schedule.name, skip.from_at + index * SECOND) for index in range(skip.count)}
        return True

    def edit(self):
        self.wait_stored()
        self.wait("the skipped runs are known", self.note_skipped)
        self.version += 1
        self.write_file()
        self.wait_stored()
        # A restarted worker would not know the old line, and its retries would take five minutes to become dead letters.
        now_s = time.time()
        self.wait(
            "the earlier runs have ended", lambda: all((job.scheduled_for or job.run_at).timestamp() > now_s for job in self.active())
        )

    def stop_worker(self):
        self.workers[name := self.rng.choice("ab")].terminate()
        assert self.workers[name].wait(120) == 0
        self.start_worker(name)

    def kill_worker(self):
        self.workers[name := self.rng.choice("ab")].kill()
        self.start_worker(name)

    def stop_node(self):
        (node := self.cluster.nodes[self.rng.choice(self.cluster.names)]).terminate(60)
        node.start()
        self.cluster.wait_ready()

    def kill_node(self):
        (node := self.cluster.nodes[self.rng.choice(self.cluster.names)]).kill()
        time.sleep(self.rng.uniform(0, 4))
        node.start()
        self.cluster.wait_ready()

    def active(self):
        return self.client.jobs.list(queue="cron", status=("QUEUED", "RUNNING", "RETRYING")).items

    def play(self, rounds):
        actions = [self.edit, self.stop_worker, self.kill_worker, self.stop_node, self.kill_node] * rounds
        self.rng.shuffle(actions)
        for action in actions:
            wanted = len(lines_of(self.folder / "starts")) + 4
            self.wait("more commands have started", lambda wanted=wanted: len(lines_of(self.folder / "starts")) >= wanted)
            time.sleep(self.rng.random())
            print(action.__name__)
            self.wait("the repeated lines have been started", self.run_repeated)
            action()
        self.wait("the schedules are paused", lambda: [self.client.schedules.pause(each.name) for each in self.client.schedules.list()])
        self.wait("all runs have ended", lambda: not self.active() and self.note_skipped())


SOAK = [pytest.param(seed, 1 + 2 * (seed % 2), 3, marks=pytest.mark.soak) for seed in range(2, 6)]


@pytest.mark.parametrize(("seed", "node_count", "rounds"), [(1, 3, 1), *SOAK])
def test_no_occurrence_starts_twice_and_each_that_did_not_succeed_is_visible(tmp_path, seed, node_count, rounds):
    with ExitStack() as stack:
        cluster = ClusterProcesses(tmp_path / "nodes", node_count, group_count=2)
        stack.callback(cluster.kill)
        cluster.start()
        story = Story(tmp_path, cluster, stack, random.Random(seed))
        story.play(rounds)
        jobs = story.client.jobs.list(queue="cron", limit=1000).items
        dead_letters = {job.job_id for job in story.client.dead_letters.list("cron", limit=1000)}
    starts, ends = Counter(lines_of(tmp_path / "starts")), set(lines_of(tmp_path / "ends"))
    print(Counter(job.status for job in jobs), len(story.skipped), "in records of skipped runs")
    assert set(starts.values()) == {1} and starts.keys() <= {job.job_id for job in jobs}
    times = defaultdict(list)
    for job in jobs:
        is_truthful = {"SUCCEEDED": job.job_id in ends, "DEAD": job.job_id in dead_letters, "SKIPPED": job.job_id not in starts}
        is_truthful["CANCELLED"] = job.job_id not in starts and (job.last_error or {}).get("type") == "Superseded"
        assert is_truthful.get(job.status), job
        if job.trigger != "manual":
            times[job.schedule].append(job.scheduled_for)
    databases = {job_id: number for job_id, number in map(str.split, lines_of(tmp_path / "databases")) if job_id in story.databases}
    assert databases and databases.items() <= story.databases.items()
    for name, due in times.items():
        assert len(due) == len(set(due))
        every_second = {min(due) + index * SECOND for index in range((max(due) - min(due)) // SECOND)}
        assert {(name, at) for at in every_second - set(due)} <= story.skipped
    assert not any("Traceback" in (tmp_path / f"{name}.log").read_text() for name in "ab")
