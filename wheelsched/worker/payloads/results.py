"""Reads the results of finished jobs as the types that callers expect."""

from __future__ import annotations

from typing import Any, Generic, TypeVar

from msgspec.structs import asdict

from wheelsched.client import AsyncClient, Job, ResultUnavailable
from wheelsched.client.codec import require_decoded
from wheelsched.client.types import stored_result
from wheelsched.core.errors import NotFound
from wheelsched.worker.payloads.schema import Schema

T = TypeVar("T")


class Child(Job, Generic[T], frozen=True, kw_only=True):
    """A `wheelsched.client.Job` from `job.iterate_children(kind)`, whose `result` has that type."""

    _schema: Any = None

    @property
    def result(self) -> T:
        """The result as the requested type. Raises `ResultUnavailable` if it was not stored or has another type.

        A child that has not succeeded counts as having returned None.
        """
        if self.status == "SUCCEEDED":
            result: T = result_of(self, self._schema)
            return result
        try:
            result = self._schema.decode(b"null")
        except ValueError:
            raise ResultUnavailable(f"{self.job_id} has no result, because it is {self.status}") from None
        return result


def as_child(job: Job, schema: Schema | None) -> Job:
    """Return `job` with a result of the given type, or unchanged if there is no `schema`."""
    return job if schema is None else Child(**asdict(job), _schema=schema)


def result_of(job: Job, schema: Schema) -> Any:
    """Return the result of a job that has succeeded. Raise `ResultUnavailable` if it was not stored or does not match `schema`."""
    require_decoded(stored_result(job))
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
            job = await client.jobs.get(found.job_id, fetch_blob=False, lease_token=lease_token)
            return result_of(await client.jobs._with_result(job, lease_token), schema)
        except NotFound:
            causes = f"its job has been deleted, or the token cannot access queue {found.queue}"
            raise ResultUnavailable(f"task {task!r} of the flow {flow_run} succeeded, but {causes}") from None
    try:
        return schema.decode(b"null")
    except ValueError:
        raise ResultUnavailable(f"task {task!r} of the flow {flow_run} has no result, because it is {found.status}") from None
