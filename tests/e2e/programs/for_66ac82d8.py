"""A program written for release 0.6.0. It must pass with that release's SDK, and with today's. Do not modernise it."""

import subprocess
import sys

from wheelsched.client import Client, NewJob

URL = sys.argv[1]
RULES = [{"from": "http://127.0.0.2:9", "to": "http://127.0.0.3:9"}]

with Client(URL) as client:
    client.queues.set("scripts", callback_rewrites=RULES)
    client.queues.set("scripts", ordered_keys=True)
    assert list(client.queues.get("scripts").settings.callback_rewrites) == RULES
    jobs = client.jobs.create_many([NewJob(queue="scripts", job_key="ada", payload=number) for number in range(3)])
    worker = subprocess.Popen([sys.executable, "-P", "-m", "wheelsched.cli", "exec", "--url", URL, "scripts", "--", "cat"])
    try:
        finished = [client.jobs.wait(job, timeout_s=60) for job in jobs]
    finally:
        worker.terminate()
    assert worker.wait() == 0
    assert [job.finished_at for job in finished] == sorted(job.finished_at for job in finished)
    for number, job in enumerate(jobs):
        (log,) = client.jobs.logs(job.job_id)
        assert str(number) in [line.message for line in log.lines]
