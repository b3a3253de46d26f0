"""Finds the mistakes in a job that need no server to be seen, so that they can roll the application's transaction back.

The request models and most checks are the server's own. The rules that relate one field to another repeat those in `api/codec/`, which the
SDK does not include, and a test compares the two.
"""

from __future__ import annotations

import re
from datetime import datetime
from graphlib import CycleError, TopologicalSorter
from typing import Final

from msgspec import UNSET

from wheelsched.core import instants, limits
from wheelsched.core.blob_refs import PAYLOAD_REF
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.schemas.base import check_labels, check_name, given
from wheelsched.core.schemas.callbacks import check_payload_allowed, store_target
from wheelsched.core.schemas.flows import FlowTask, RawFlowTasksSchema
from wheelsched.core.schemas.jobs import CommonJobRequestFields, HttpTarget, JobCreate, Retry, check_fan_out, check_max_delay, check_retry
from wheelsched.core.schemas.problem import Fault, inside, refuse
from wheelsched.core.schemas.strict_json import decode, decode_part, shown

_JOB_KEY: Final = re.compile(f"[^\x00-\x1f\x7f-\x9f\ud800-\udfff]{{1,{limits.JOB_KEY_LENGTH_MAX}}}")


def check_job(body: bytes, now: datetime) -> None:
    """Raise the kind of error that the server would return for this request to create a job, if it is certain to return one."""
    job = decode(JobCreate, body)
    check_name(job.queue, "/queue", "queue")
    _check_content(job)
    if job.run_at is not UNSET:
        _check_time(job.run_at, now)
    check_max_delay(job)
    check_fan_out(job)
    if job.job_key is UNSET:
        if job.on_conflict is not UNSET:
            raise InvalidRequest("on_conflict needs job_key, which says which jobs conflict")
    elif not _JOB_KEY.fullmatch(job.job_key):
        raise InvalidRequest(
            f"job_key {shown(job.job_key)} must have 1 to {limits.JOB_KEY_LENGTH_MAX} characters, and no control characters"
        )
    if job.tasks is not UNSET:
        for name in ("target", "retry", "timeout_s", "start_deadline_s"):
            if getattr(job, name) is not UNSET:
                raise InvalidRequest(f"{name} does not apply to a job that has tasks; set it on each task that needs it")
        _check_flow(bytes(job.tasks))


def _check_time(run_at: str, now: datetime) -> None:
    try:
        run_at_ms = instants.parse_instant(run_at)
    except ValueError as error:
        raise InvalidRequest(f"run_at {shown(run_at)} {error}") from None
    # The extra second allows for the longest delay, whose time is rounded up.
    if run_at_ms / 1000 > now.timestamp() + limits.DELAY_S_MAX + 1:
        raise InvalidRequest(f"run_at {run_at} is more than 366 days ahead; use a schedule, or create the job later")


def _check_content(job: CommonJobRequestFields) -> None:
    faults: list[Fault] = []
    check_labels(given(job.labels, {}), faults)
    check_retry(given(job.retry, Retry()), faults)
    payload = None if job.payload is UNSET else bytes(job.payload)
    if job.payload_ref is not UNSET:
        if payload is not None:
            raise InvalidRequest("payload and payload_ref cannot be combined; send only one of them")
        if not PAYLOAD_REF.fullmatch(job.payload_ref):
            raise InvalidRequest(f"payload_ref {shown(job.payload_ref)} is not a reference that put_blob has returned")
        payload = b""
    if isinstance(job.target, HttpTarget):
        target, _ = store_target(job.target, job.timeout_s, faults)
        check_payload_allowed(target, payload)
    if faults:
        raise refuse(faults)


def _check_flow(tasks: bytes) -> None:
    by_name = decode_part(RawFlowTasksSchema, b'{"tasks":%b}' % tasks).tasks
    graph: TopologicalSorter[str] = TopologicalSorter()
    for name, body in by_name.items():
        check_name(name, "/tasks", "task")
        with inside("", f"task {name}: "):
            task = decode_part(FlowTask, bytes(body))
            check_name(given(task.queue, name), "/queue", "queue")
            _check_content(task)
            after: list[str] = given(task.after, [])
            if len(set(after)) < len(after) or not by_name.keys() >= set(after):
                raise InvalidRequest("after must list other tasks of the flow, each once")
            if task.when == "failed" and not after:
                raise InvalidRequest("when is failed, but after is empty, so the task could never run")
        graph.add(name, *after)
    try:
        graph.prepare()
    except CycleError as error:
        raise InvalidRequest(f"the tasks form a dependency cycle: {' → '.join(error.args[1])}") from None
