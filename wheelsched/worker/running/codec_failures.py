"""What a worker does if its codec fails. The client applies the codec, and these rules keep one job's failure from losing any work."""

from __future__ import annotations

from typing import Final

import structlog
from msgspec.structs import replace

from wheelsched.client import Codec, CodecError, Completion
from wheelsched.client.codec import seal
from wheelsched.client.encoding import encode_json
from wheelsched.leasing.report import without_result
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.outcomes import Snooze

log = structlog.get_logger("wheelsched.worker")

UNDECODED_DELAY_S: Final = 30.0


def put_off(job: Job) -> Snooze:
    """Log that a job cannot be decoded, and return what to raise in place of running it. Another worker may have its key."""
    log.error("job_not_decoded", job_id=job.job_id, queue=job.queue, remedy="give this worker the codec and the key of the job")
    job.log("snoozed, because the worker lacks the codec or the key of this job", level="error")
    return Snooze(UNDECODED_DELAY_S, count=False)


def with_encoded_result(end: Completion, codec: Codec | None) -> Completion:
    """Encode a result before it joins others in a request. If that fails, the job succeeds without it, because its work is done."""
    if codec is None or end.result is None:
        return end
    try:
        return replace(end, result=seal(codec, encode_json(end.result)))
    except CodecError as error:
        return replace(without_result(end.token, error.detail), log=end.log)
