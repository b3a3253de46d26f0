"""A Celery worker under test. Its jobs need Celery's payloads, so only `tests/integration/sdk/test_celery_conformance.py` can run it."""

import os
import urllib.request
from typing import Any

# Celery has no grace period. A warm shutdown stands for a long one, and a cold shutdown for a short one.
if int(os.environ["CONFORMANCE_GRACE_S"]) <= 1:
    os.environ["REMAP_SIGTERM"] = "SIGQUIT"

from celery import Celery

import wheelsched.celery  # noqa: F401

app = Celery(broker=os.environ["WHEELSCHED_URL"].replace("http", "wheelsched").replace(",", ";"))
app.conf.update(
    broker_transport_options={"lease_s": int(os.environ["CONFORMANCE_LEASE_S"])},
    task_default_queue=os.environ["CONFORMANCE_QUEUE"],
    worker_cancel_long_running_tasks_on_connection_loss=True,
    worker_concurrency=int(os.environ["CONFORMANCE_SLOTS"]),
    worker_lost_wait=1,
    worker_proc_alive_timeout=60,
)


def handle(payload: dict[str, Any]) -> None:
    if payload["action"] == "hold":
        urllib.request.urlopen(payload["url"]).close()
    elif payload["action"] != "echo":
        raise RuntimeError(payload["message"])


app.task(name="ordinary")(handle)
app.task(name="late", acks_late=True)(handle)

if __name__ == "__main__":
    app.worker_main(["--quiet", "worker", "--without-mingle"])
