"""A handler that waits, in a module that a pool process can import quickly."""

import uuid
from contextlib import suppress

from wheelsched.worker import Stopped


def await_approval(job):
    asked = job.step_blocking("ask", lambda: uuid.uuid4().hex)
    with suppress(Stopped):
        return [asked, job.wait_for_blocking("approval", timeout_s=3_600)]
    return "the wait was skipped"
