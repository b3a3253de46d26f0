"""Shows a job with its real result, also if that is a blob or was not stored."""

from __future__ import annotations

from typing import Any

from wheelsched.cli.shared.blob_transfer import TRANSFER_S
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.options import CommandContext
from wheelsched.client import Job, ResultUnavailable
from wheelsched.client.types import stored_result
from wheelsched.core import exact_json


def with_result(session: CommandContext, job: dict[str, Any]) -> dict[str, Any]:
    """Return a job's document with its result downloaded, if that is a blob."""
    if "result_size" not in job:
        return job
    path = f"/v1/jobs/{job['job_id']}/result"
    return _holding(job, session.remote.call_sdk(session.client.request, "GET", path, timeout_s=TRANSFER_S))


def show_succeeded(session: CommandContext, job: Job) -> None:
    """Print a job that has been waited for, or raise `CommandFailed` if its result was not stored."""
    try:
        result = stored_result(job)
    except ResultUnavailable as error:
        raise CommandFailed(str(error), code="result-unavailable") from None
    document = session.remote.call_json(session.client.jobs.get, job.job_id, fetch_blob=False)
    session.output.document(document if job.result_size is None else _holding(document, bytes(result)))


def _holding(job: dict[str, Any], result: bytes) -> dict[str, Any]:
    """Replace the placeholder of a result that is a blob, and drop the error that explains it."""
    return {name: value for name, value in job.items() if name != "last_error"} | {"result": exact_json.read(result)}
