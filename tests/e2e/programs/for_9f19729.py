"""A program written for the second release. It must pass with that release's SDK, and with today's. Do not modernise it."""

import sys
import threading
import time

from wheelsched.client import Client, NewJob
from wheelsched.worker import App, Fatal

URL = sys.argv[1]
app = App(URL)


@app.task("mail", timeout_s=30)
def send(job):
    if job.payload is None:
        raise Fatal("no recipient")
    job.progress("sending")
    return f"sent to {job.payload}"


with Client(URL) as client:
    jobs = [send.create_blocking("ada"), *client.jobs.create_many([send.new("bob"), NewJob("mail")])]
    flow = client.jobs.create("mail", "eve", tasks={"first": {"queue": "mail"}, "second": {"queue": "mail", "after": ["first"]}})
    worker = threading.Thread(target=app.run, daemon=True)
    worker.start()
    while not all(client.jobs.get(job.job_id).is_final for job in (*jobs, flow)):
        time.sleep(0.05)
    app.stop()
    worker.join()
    assert [client.jobs.get(job.job_id).result for job in jobs] == ["sent to ada", "sent to bob", None]
    assert client.jobs.task_result(flow.job_id, "second") == "sent to eve"
    assert [job.last_error for job in client.dead_letters.list("mail")] == ["no recipient"]
    assert client.jobs.attempts(jobs[0].job_id)[0].outcome == "succeeded"
    assert client.jobs.events(jobs[0].job_id)[-1].to_status == "SUCCEEDED"
    assert client.jobs.change_many("redrive", queue="mail", status="DEAD").changed == 1
    assert client.queues.set("mail", max_concurrency=2).settings.max_concurrency == 2
    assert client.queues.pause("mail", note="testing").pause.note == "testing"
    assert client.jobs.waiting(jobs[2].job_id).reasons
    assert client.schedules.put("report", "reports", cron="@daily").version == 1
    assert client.schedules.set("report", timeout_s=5).timeout_s == 5
    assert client.schedules.run("report").trigger == "manual"
    assert jobs[0].job_id in [event.subject for event in client.events.list()]
    assert client.tenants.put("shop", weight=2).settings.weight == 2
    assert client.overview().jobs and client.audit.list().items and client.ready()
