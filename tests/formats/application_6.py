"""Like `application.py`, for what release 0.6.0 added: a crontab's paused and edited schedules, and a rewritten callback."""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.e2e.http_calls import wait_until
from wheelsched.client import Client

URL, STAGE = sys.argv[1:]
CRONTAB = """\
CRON_TZ=Europe/Berlin
DB=orders
7 1 1 7 * echo backup $DB
DB=users
7 2 1 7 * echo backup $DB
7 3 1 7 * echo report
"""
WHEELSCHED = [sys.executable, "-P", "-m", "wheelsched.cli"]


def schedules():
    return sorted(client.schedules.list(queue="crontab").items, key=lambda schedule: schedule.cron)


def output_of_a_run(schedule):
    job = client.jobs.wait(client.schedules.run(schedule.name), timeout_s=120)
    return job.timeout_s, [line.message for attempt in client.jobs.logs(job.job_id) for line in attempt.lines]


with Client(URL) as client, tempfile.TemporaryDirectory() as folder:
    before, file = schedules(), Path(folder, "shop.cron")
    file.write_text(CRONTAB)
    worker = subprocess.Popen([*WHEELSCHED, "crontab", "crontab", file, "--url", URL])
    try:
        wait_until(lambda: len(schedules()) == 3, timeout_s=120)
        orders, users, _ = schedules()
        if STAGE == "start":
            client.schedules.pause(orders.name)
            subprocess.run([*WHEELSCHED, "schedules", "set", users.name, "--timeout", "2d", "--url", URL], check=True)
        timeout_s, output = output_of_a_run(users)
        assert timeout_s == 172_800 and "backup users" in output, (timeout_s, output)
    finally:
        worker.terminate()
        worker.wait()
    assert [schedule.paused for schedule in schedules()] == [True, False, False]
    if STAGE == "finish":
        assert [(each.name, each.created_at) for each in schedules()] == [(each.name, each.created_at) for each in before]
        # The node may not call loopback, so the error names the address that it would have called.
        (callback,) = client.jobs.iterate(queue="moved")
        client.jobs.run(callback.job_id)
        wait_until(lambda: b"127.0.0.3" in client.request("GET", f"/v1/jobs/{callback.job_id}/attempts"), timeout_s=120)
