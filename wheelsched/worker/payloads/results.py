"""Reads the results of finished jobs as the types that callers expect."""

from __future__ import annotations

import inspect
from typing import Any, Generic, TypeVar

import structlog
from msgspec.structs import asdict

from wheelsched.client import AsyncClient, Job, ResultUnavailable
from wheelsched.client.codec import require_decoded
from wheelsched.client.types import stored_result
from wheelsched.client.values import to_plain
from wheelsched.core.errors import NotFound
from wheelsched.worker.outcomes import encode_result
from wheelsched.worker.payloads.masked_secrets import disable_masked_secrets, find_masked_secret
from wheelsched.worker.payloads.schema import Schema

log = structlog.get_logger("wheelsched.worker")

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


def has_not_run(result: Any) -> bool:
    """Return whether a step's result shows that its function was only set up to run, as calling an `async def` or a generator does."""
    if inspect.isgenerator(result):  # A generator expression may come at the end of real work.
        return result.gi_code.co_name != "<genexpr>" and inspect.getgeneratorstate(result) == inspect.GEN_CREATED
    return inspect.iscoroutine(result) or inspect.isasyncgen(result)


def encode_step_result(name: str, result: Any, schema: Schema) -> bytes:
    """Return a step's result as JSON. Warn if that masks a secret, or if a typed result changes in another way.

    Bytes become base64 if the step has a type that restores them, and are otherwise taken as JSON.
    """
    if inspect.iscoroutine(result):
        raise TypeError(f"step {name[:100]!r} returned a coroutine, which has not run; await it, or use await job.step in an async handler")
    if has_not_run(result):
        raise TypeError(f"step {name[:100]!r} returned a generator, which has not run; return instead of yielding")
    raw = encode_result(to_plain(result) if isinstance(result, bytes | bytearray) and schema.kind is not Any else result)
    if (secret := find_masked_secret(result, raw)) is not None:
        log.warning("step_secret_not_saved", step=name[:100], secret_type=secret)
    elif schema.kind is not Any:
        try:
            schema.prepare(result)
        except Exception as error:  # The work is done, so nothing that a validator raises may prevent the save.
            log.warning("step_result_changed", step=name[:100], error=str(error))
    return raw


def step_result(name: str, raw: bytes, schema: Schema) -> Any:
    """Return the saved result of a step. Raise `ResultUnavailable` if it does not match `schema`."""
    try:
        result = schema.decode(raw, reject_ambiguous=True)
    except ValueError as error:
        raise ResultUnavailable(f"step {name[:100]!r} is saved, but its result is not a valid {schema.name}: {error}") from None
    if schema.kind is not Any:
        disable_masked_secrets(result)
    return result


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
