"""What happens to the jobs that `on_conflict: replace` makes obsolete.

A waiting job is cancelled at once. One that has started is left alone, and from format 8 its key's summary row lists it as a
`ReplacedJob`. It keeps its retries until its successor starts, because it may have enqueued that successor itself, for next month. From
then on it gets no further attempt, so that it cannot overwrite the successor's work.
"""

from __future__ import annotations

from typing import Final

import msgspec

from wheelsched.core.ids import format_job_id
from wheelsched.engine.context import SCHEDULED, ApplyContext
from wheelsched.engine.fan_out_index import counts_of
from wheelsched.model.fan_out import OPEN, link_of
from wheelsched.model.rows import SCHEDULER, JobState
from wheelsched.model.states import Status

_WAITING: Final = (Status.SCHEDULED, Status.QUEUED, Status.RETRYING)


def is_replaceable(context: ApplyContext, job: JobState) -> bool:
    """Return whether a job has yet to start or waits for a retry. A closed parent has started, because its children do its work."""
    if context.group_state.format >= 4 and job.status == SCHEDULED and link_of(job).stage > OPEN and counts_of(context.txn, job).total:
        return False
    return context.visible_status(job) in _WAITING


def cancel_replaced(context: ApplyContext, job: JobState, successor_id: bytes, actor: str) -> None:
    """Cancel a waiting job in favour of its successor."""
    context.cancel(job, actor=actor, detail=replaced_detail(successor_id), error=replaced_error(successor_id))


def on_start(context: ApplyContext, successor: JobState) -> None:
    """Cancel the waiting jobs that a job with a key has replaced, now that it starts, and deny the running ones another attempt."""
    for job_id in context.key_index().note_successor_start(successor):
        job = context.txn.state(job_id)
        assert job is not None
        if is_replaceable(context, job):
            cancel_replaced(context, job, successor.job_id, SCHEDULER)


def replaced_detail(successor_id: bytes) -> str:
    return f"replaced by {format_job_id(successor_id)}"


def replaced_error(successor_id: bytes) -> bytes:
    return msgspec.json.encode({"type": "replaced", "message": replaced_detail(successor_id)})
