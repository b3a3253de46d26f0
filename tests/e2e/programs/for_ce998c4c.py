"""A program written for release 0.7.0. It must pass with that release's SDK, and with today's. Do not modernise it."""

import json
import subprocess
import sys

from wheelsched.client import Client

URL = sys.argv[1]


def wheelsched(*arguments):
    command = [sys.executable, "-P", "-m", "wheelsched.cli", *arguments, "--url", URL, "--json"]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=False)
    return done.returncode, json.loads(done.stdout)


with Client(URL) as client:
    wrong, _ = [client.jobs.create(queue="refunds", payload={"to": to, "cents": 5}, delay_s=3_600) for to in ("ada", "bob")]
    assert [job.job_id for job in client.jobs.iterate(queue="refunds", payload='"ada"')] == [wrong.job_id]
    client.jobs.cancel(wrong.job_id)
    client.queues.pause("refunds")

    # A script's copy replaces the whole payload without asking, and a paused queue is not a problem.
    status, copy = wheelsched("jobs", "copy", wrong.job_id, "--payload", '{"to": "eve"}')
    assert (status, client.jobs.get(copy["job_id"]).payload) == (0, {"to": "eve"})
    assert "refunds" not in json.dumps(wheelsched("check")[1])
