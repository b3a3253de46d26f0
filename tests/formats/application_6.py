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
NO_LIMIT_S = 100 * 365 * 86_400
WHEELSCHED = [sys.executable, "-P", "-m", "wheelsched.cli"]


def schedules():
    return sorted(client.schedules.list(queue="crontab").items, key=lambda schedule: schedule.cron)


def kept_fields(schedule):
    changed = ("version", "updated_at", "timeout_s", "labels", "last_run")
    return {name: getattr(schedule, name) for name in schedule.__struct_fields__ if name not in changed}


def output_of_a_run(schedule):
    job = client.jobs.wait(client.schedules.run(schedule.name), timeout_s=120)
    return job.timeout_s, [line.message for attempt in client.jobs.logs(job.job_id) for line in attempt.lines]


with Client(URL) as client, tempfile.TemporaryDirectory() as folder:
    before, file = schedules(), Path(folder, "shop.cron")
    file.write_text(CRONTAB)
    worker = subprocess.Popen([*WHEELSCHED, "crontab", "crontab", file, "--url", URL])
    try:
        wait_until(lambda: len(schedules()) == 3, timeout_s=120)
        if STAGE == "finish":
            wait_until(lambda: all("wheelsched.unlimited" in each.labels for each in schedules()), timeout_s=120)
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
        # The worker has written each schedule once, to lift the twelve hours that earlier releases gave a line, or else not at all.
        versions = [(each.name, each.version + ("wheelsched.unlimited" not in each.labels)) for each in before]
        assert [(each.name, each.version) for each in schedules()] == versions
        assert list(map(kept_fields, schedules())) == list(map(kept_fields, before))
        assert [each.timeout_s for each in schedules()] == [NO_LIMIT_S, 172_800, NO_LIMIT_S]
        # The node may not call loopback, so the error names the address that it would have called.
        (callback,) = client.jobs.iterate(queue="moved")
        client.jobs.run(callback.job_id)
        wait_until(lambda: b"127.0.0.3" in client.request("GET", f"/v1/jobs/{callback.job_id}/attempts"), timeout_s=120)
