"""Reads the results of finished jobs as the types that callers expect."""

from __future__ import annotations

from typing import Any

from wheelsched.client import AsyncClient, Job
from wheelsched.core.errors import NotFound
from wheelsched.worker.outcomes import ResultUnavailable, lost_result_reason
from wheelsched.worker.schema import Schema


def result_of(job: Job, schema: Schema) -> Any:
    """Return the result of a job that has succeeded. Raise `ResultUnavailable` if it was not stored or does not match `schema`."""
    if (reason := lost_result_reason(job.last_error)) is not None:
        raise ResultUnavailable(f"{job.job_id} succeeded, but its result was not stored: {reason}")
    try:
        return schema.decode(bytes(job.result_raw), reject_ambiguous=True)
    except ValueError as error:
        raise ResultUnavailable(f"{job.job_id} succeeded, but its result is not a valid {schema.name}: {error}") from None


async def upstream_result(client: AsyncClient, flow_run: str, task: str, schema: Schema, lease_token: str | None = None) -> Any:
    """Return the result of a flow's task. A task that has not succeeded counts as having returned None."""
    tasks = (await client.jobs.get(flow_run, fetch_blob=False, lease_token=lease_token)).tasks
    if (found := tasks.get(task)) is None:
        raise NotFound(f"the flow {flow_run} has no task {task!r}; it has {', '.join(tasks)}")
    if found.job_id is not None and found.status == "SUCCEEDED":
        try:
            return result_of(await client.jobs.get(found.job_id, fetch_blob=False, lease_token=lease_token), schema)
        except NotFound:
            raise ResultUnavailable(f"task {task!r} of the flow {flow_run} succeeded, but its job has been deleted") from None
    try:
        return schema.decode(b"null")
    except ValueError:
        raise ResultUnavailable(f"task {task!r} of the flow {flow_run} has no result, because it is {found.status}") from None
