"""Like `application.py`, for what release 0.7.0 added: the labels that tie a schedule to its crontab line."""

import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.http_calls import wait_until
from wheelsched.client import Client

URL, STAGE = sys.argv[1:]


def schedules():
    return sorted(client.schedules.list(queue="lines").items, key=lambda schedule: schedule.name)


def has_labels(name, expected):
    return [f"wheelsched.{name}" in each.labels for each in schedules()] == expected


def output_of_a_run(schedule):
    job = client.jobs.wait(client.schedules.run(schedule.name), timeout_s=120)
    return [line.message for attempt in client.jobs.logs(job.job_id) for line in attempt.lines]


@contextmanager
def worker_for(*disks):
    """Run a crontab whose lines differ only in a variable."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "disks.cron")
        file.write_text("CRON_TZ=UTC\n" + "".join(f"DISK={disk}\n7 1 1 7 * echo scrub $DISK\n" for disk in disks))
        with subprocess.Popen([sys.executable, "-P", "-m", "wheelsched.cli", "crontab", "lines", file, "--url", URL]) as worker:
            try:
                yield
            finally:
                worker.terminate()


with Client(URL) as client:
    if STAGE == "start":
        with worker_for("a1", "a2", "a3"):
            wait_until(lambda: len(schedules()) == 3, timeout_s=120)
        client.schedules.pause(schedules()[0].name)
        # A second machine has its own values, and then removes the paused line.
        with worker_for("b1", "b2", "b3"):
            wait_until(lambda: has_labels("variants", [True] * 3), timeout_s=120)
        with worker_for("b2", "b3"):
            wait_until(lambda: has_labels("removed", [True, False, False]), timeout_s=120)
            assert "scrub b2" in output_of_a_run(schedules()[1])
    else:
        # The first machine returns with all its lines in another order, so only the stored labels can identify them.
        with worker_for("a3", "a1", "a2"):
            wait_until(lambda: has_labels("removed", [False] * 3), timeout_s=120)
            for schedule, disk in zip(schedules(), ("a1", "a2", "a3"), strict=True):
                assert f"scrub {disk}" in output_of_a_run(schedule)
    assert [schedule.paused for schedule in schedules()] == [True, False, False]
