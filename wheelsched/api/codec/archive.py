"""A line of the archive: the job as `GET /v1/jobs/{id}` gives it, with `tenant` and `attempts`."""

from __future__ import annotations

from wheelsched.api.codec import history, responses
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.rows import JobState
from wheelsched.node import Node


def line_of(node: Node, state: JobState) -> bytes:
    """Empty where the job is no longer in that state."""
    record = node.jobs.read_here(state.tenant, state.job_id)
    if record is None or record.state.version != state.version:
        return b""
    attempts = history.attempts(record, node.jobs.transitions(state.job_id)).attempts
    line = b'%b,"tenant":%b,"attempts":%b}' % (encode(responses.job(record))[:-1], encode(state.tenant), encode(attempts))
    # A payload is kept as it came, perhaps over several lines. In JSON a line break can only be white space.
    return line.replace(b"\n", b" ").replace(b"\r", b" ") + b"\n"
