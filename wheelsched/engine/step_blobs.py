"""Keeps the results of a job's steps that are too large for its checkpoint, each as a blob under a number that the worker chooses.

The engine cannot read a checkpoint, which may be encrypted. So a blob stays until a later attempt uses its number again, the job's input
changes, or the job is deleted.
"""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.engine.attempt_data import attempt_data_of, put_attempt_data
from wheelsched.engine.blobs import free_step_blobs
from wheelsched.engine.context import ApplyContext
from wheelsched.model import keys
from wheelsched.model.blobs import naming_key
from wheelsched.model.effects import ResultBlobFreed
from wheelsched.model.rows import JobState, StepBlob


def put_step_blob(context: ApplyContext, job: JobState, number: int, ref: str) -> JobState:
    """Give a running job the blob `ref` under `number`, and return the job's state.

    Within an attempt the first blob wins, so that a delayed command cannot bring back one that has been deleted.
    """
    data = attempt_data_of(context, job)
    earlier = [blob for blob in data.step_blobs if blob.number == number]
    if earlier and earlier[0].fencing == job.fencing:
        if earlier[0].ref != ref:
            context.effects.append(ResultBlobFreed(job.tenant, ref))
        return job
    free_step_blobs(context.txn, context.effects, job, earlier)
    context.txn.put(keys.META, naming_key(context.group, ref, job.job_id), b"")
    others = (blob for blob in data.step_blobs if blob.number != number)
    return put_attempt_data(context, job, replace(data, step_blobs=(*others, StepBlob(number, job.fencing, ref))))
