"""A WSGI application that enqueues a job and reads it back, for the path /QUEUE/NUMBER. With `?N`, it first waits for N such requests."""

import os
import time
from pathlib import Path

from wheelsched.client import Client

client = Client(timeout_s=120, enqueue_timeout_s=120, retries=50)


def application(environ, start_response):
    _, queue, number = environ["PATH_INFO"].split("/")
    if count := int(environ["QUERY_STRING"] or 0):
        Path(f"arrived-{queue}-{os.getpid()}").touch()
        while len(list(Path().glob(f"arrived-{queue}-*"))) < count:
            time.sleep(0.01)
    job = client.jobs.get(client.jobs.create(queue, int(number)).job_id)
    start_response("200 OK", [("Content-Length", str(len(job.job_id)))])
    return [job.job_id.encode()]
