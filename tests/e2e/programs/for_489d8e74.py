"""A program written for release 0.2.0. It must pass with that release's SDK, and with today's. Do not modernise it."""

import sys
import threading
from dataclasses import dataclass

import sqlalchemy

from wheelsched.client import Client, JobFailed, NewJob
from wheelsched.outbox import Outbox, Relay
from wheelsched.worker import App, Fatal, Job, Snooze

URL = sys.argv[1]
app = App(URL)
snoozed = []


@dataclass
class Mail:
    to: str


@app.task("mail", name="send", timeout_s=30, retry={"max_attempts": 2})
def send(job: Job[Mail]) -> str:
    if not job.payload.to:
        raise Fatal("no recipient")
    if job.payload.to == "bob" and not snoozed:
        snoozed.append(job.job_id)
        raise Snooze(0.01)
    return f"sent to {job.payload.to}"


@app.task("reminders")
async def remind(job: Job) -> object:
    return job.payload


with Client(URL) as client:
    settings = client.queues.set("reminders", max_concurrency_per_key=1, rate_per_s=100, rate_burst=10).settings
    assert (settings.max_concurrency_per_key, settings.rate_burst) == (1, 10)
    first = client.jobs.create("reminders", "first", job_key="user-1", on_conflict="replace", delay_s=3_600)
    second = client.jobs.create("reminders", "second", job_key="user-1", on_conflict="replace")
    assert client.jobs.get(first.job_id).status == "CANCELLED"
    mails = [send.create_blocking(Mail(to)) for to in ("ada", "bob", "")]

    engine = sqlalchemy.create_engine("sqlite:///shop.db")
    outbox = Outbox(engine)
    outbox.create_table()
    with engine.begin() as connection:
        outbox.add(connection, NewJob("relayed", {"order": 7}))
    Relay(outbox, client).flush()
    assert [job.payload for job in client.jobs.iterate(queue="relayed")] == [{"order": 7}] and outbox.rejected() == []

    worker = threading.Thread(target=app.run, daemon=True)
    worker.start()
    results = [client.jobs.wait(job.job_id, timeout_s=60).result for job in (second, *mails[:2])]
    assert results == ["second", "sent to ada", "sent to bob"] and snoozed == [mails[1].job_id]
    try:
        client.jobs.wait(mails[2].job_id, timeout_s=60)
    except JobFailed as error:
        assert error.job.status == "DEAD"
    else:
        raise AssertionError("the job without a recipient succeeded")
    app.stop()
    worker.join()
    assert client.schedules.put("report", "reports", cron="@daily", skip_dates=["2040-01-01"]).skip_dates
    assert client.tenants.put("shop", reject_credentials=True).settings.reject_credentials
