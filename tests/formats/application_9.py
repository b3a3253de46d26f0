"""Like `application.py`, for what release 0.11.0 added: sleeps, signals, large results of steps, and the details of a manual run."""

import sys
import threading
from datetime import datetime
from zoneinfo import ZoneInfo

from tests.e2e.http_calls import wait_until
from wheelsched.client import Client
from wheelsched.worker import App, Job, current_job

URL, STAGE = sys.argv[1:]
app = App(URL)


@app.function("articles", name="publish")
def publish() -> str:
    job = current_job()
    draft = job.step_blocking("write", lambda: [STAGE] * 20_000)  # This is too large for any checkpoint.
    topic = job.wait_for_blocking("topic", timeout_s=30 * 86_400)
    job.sleep_blocking("cool-off", 3_000)
    editor = job.wait_for_blocking("approval", timeout_s=30 * 86_400)
    return f"{len(draft)} words on {topic} from the {draft[-1]}, approved by {editor}"


@app.task("meetings")
def name_the_zone(job: Job[datetime]) -> str:
    return f"{job.payload.tzinfo} at the {STAGE}"


worker = threading.Thread(target=app.run, daemon=True)
worker.start()
with Client(URL) as client:
    if STAGE == "start":
        job_id = publish.delay().job_id
        client.jobs.signal(job_id, "topic", "tides")
        wait_until(lambda: client.jobs.get(job_id).waiting_for == "cool-off", timeout_s=120)
        client.schedules.put("meetings", queue="meetings", payload=datetime(2027, 7, 1, tzinfo=ZoneInfo("Europe/Berlin")))
        client.schedules.run("meetings", delay_s=3_000, payload=datetime(2027, 7, 1, tzinfo=ZoneInfo("Asia/Tokyo")))
    else:
        (article,), (meeting,) = (client.jobs.iterate(queue=queue) for queue in ("articles", "meetings"))
        wait_until(lambda: client.jobs.get(article.job_id).waiting_for == "approval", timeout_s=120)
        client.jobs.signal(article.job_id, "approval", "Ada")
        assert publish.wait_blocking(article, timeout_s=120) == "20000 words on tides from the start, approved by Ada"
        assert name_the_zone.wait_blocking(meeting, timeout_s=120) == "Asia/Tokyo at the finish"
app.stop()
worker.join()
