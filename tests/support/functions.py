"""Functions that pool processes can import, with hooks that hide their payloads from the server."""

from __future__ import annotations

import base64
from datetime import date

from wheelsched.client import Codec
from wheelsched.worker import App, current_job

app = App("http://127.0.0.1:1", wait_s=0.1, slots=1, processes=True, codec=Codec(base64.b32encode, base64.b32decode))


@app.on_enqueue
def hide(job):
    return job.replace(payload=base64.b64encode(job.payload_raw).decode(), labels={})


@app.around(replaces_payload=True)
def reveal(job):
    job.replace_payload(base64.b64decode(job.payload))
    yield


@app.function("dates", other_queues=["urgent"])
def year_of(day: date) -> tuple[int, str]:
    return day.year, current_job().queue


@app.function("dates", other_queues=["urgent"], retry_on=OSError)
def fail(is_transient: bool) -> None:
    raise ConnectionError if is_transient else KeyError
