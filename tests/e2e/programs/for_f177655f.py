"""A program written for release 0.8.0. It must pass with that release's SDK, and with today's. Do not modernise it."""

import json
import subprocess
import sys

from wheelsched.client import Client
from wheelsched.worker import App

URL = sys.argv[1]
app = App(URL)


@app.function("digests", name="reports.digest", timeout_s=45)
def digest(team: str) -> None:
    pass


def wheelsched(*arguments):
    command = [sys.executable, "-P", "-m", "wheelsched", *arguments, "--url", URL, "--json"]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=False)
    return done.returncode, json.loads(done.stdout)


with Client(URL) as client:
    # A schedule that is stored with a call gives its runs the function's options.
    client.schedules.put("weekly-digest", digest.new("sales"), cron="7 8 * * MON")
    run = client.jobs.get(client.schedules.run("weekly-digest").job_id)
    assert (run.queue, run.timeout_s, run.labels["task"]) == ("digests", 45, "reports.digest")

    # A job may carry another job in its payload.
    carrier = client.jobs.create("later", {"job": digest.new("ops")}, delay_s=3_600)
    assert client.jobs.get(carrier.job_id).payload["job"]["queue"] == "digests"

    # A copy of one job is due at once, and work that has only just become due is not overdue.
    client.jobs.cancel(carrier.job_id)
    status, copy = wheelsched("jobs", "copy", carrier.job_id)
    assert (status, client.jobs.get(copy["job_id"]).fire_at < carrier.fire_at) == (0, True)
    assert "digests" not in json.dumps(wheelsched("check", "--overdue", "1h")[1])
