"""Deletes a finished job on request. From format 8 on, a flow's tasks and a parent's children go with it, because they hold its data."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from wheelsched.core import limits
from wheelsched.core.ids import flow_task_id, next_task_id
from wheelsched.engine import fan_out_index
from wheelsched.engine.context import DISCARDED, ApplyContext
from wheelsched.engine.purge import drop_attempts
from wheelsched.model import keys
from wheelsched.model.effects import ParentCancelled
from wheelsched.model.fan_out import link_of
from wheelsched.model.flows import decode_graph, flow_key, flow_row, is_flow
from wheelsched.model.rows import (
    FinishedJobRow,
    JobState,
    decode_spec,
    done_key_of,
    encode_row,
    idempotency_instant_ms,
    is_final,
    split_job,
)


def discard_job(context: ApplyContext, job: JobState, actor: str) -> None:
    """Delete a finished job. A parent's children are only marked, and are deleted in steps (`fan_out.py`).

    A job with an idempotency key leaves a tombstone, which rejects that key for up to 24 hours. From format 9 on, so does a schedule's run
    that may have started early, so that the schedule passes over its occurrence.
    """
    done = context.take_done(job)
    if context.group_state.format >= 8:
        for task in list(task_jobs(context, job, done.job)) if is_flow(job) else ():
            discard_job(context, task, actor)
        if link_of(job).stage and fan_out_index.request_discard(context.txn, job, context.last_serial(job), actor):
            context.effects.append(ParentCancelled())
    drop_attempts(context, job)
    context.forget("discard", job, done.job, actor=actor)
    occurrence_ms = job.run.scheduled_for_ms if job.run is not None and job.run.schedule_id and job.first_started_at_ms else -1
    may_be_early = context.group_state.format >= 9 and occurrence_ms > context.expiry_ms
    if job.fingerprint or may_be_early:
        tombstone = replace(
            job,
            status=DISCARDED,
            version=job.version + 1,
            updated_at_ms=context.time_ms,
            finished_at_ms=context.time_ms,
            keep_until_ms=max(context.latest_ms + limits.KEEP_KEYED_MS, job.keep_until_ms if may_be_early else 0),
        )
        context.txn.put_state(job.job_id, tombstone)
        context.txn.put(keys.DONE, done_key_of(context.group, tombstone), encode_row(FinishedJobRow(tombstone, b"")))


def task_jobs(context: ApplyContext, flow: JobState, job_row: bytes) -> Iterator[JobState]:
    """Yield the finished jobs of a flow's tasks. The flow's row names only each task's latest job, so the earlier ids are derived again."""
    graph = decode_graph(decode_spec(split_job(job_row)[0]).graph)
    row = flow_row(flow, graph, context.txn.get(keys.SCHEDULES, flow_key(context.group, flow.job_id)))
    job_ids = dict.fromkeys(task.job_id for task in row.tasks if task.job_id)
    if earlier_count := row.job_count - len(job_ids):
        job_ids |= dict.fromkeys(flow_task_id(flow.job_id, flow.serial, number + 1) for number in range(row.job_count))  # before format 4
        for task, progress in zip(graph.tasks, row.tasks, strict=True):
            job_id = flow.job_id
            for _ in range(earlier_count if progress.job_id else 0):
                if (job_id := next_task_id(job_id, idempotency_instant_ms(flow), task.name)) == progress.job_id:
                    break
                job_ids[job_id] = None
    for job_id in job_ids:
        job = context.find(job_id, flow.tenant)
        if job is not None and job.run is not None and job.run.flow_run == flow.job_id and is_final(job):
            yield job
