"""The requests and responses that create jobs, shared by `jobs.py` and `auto_batch.py`."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import force_setattr

from wheelsched.client.calls import Calls, decoded, item_error
from wheelsched.client.transport import Repeat
from wheelsched.client.types import Job
from wheelsched.core.errors import WheelschedError


class CreateResult(msgspec.Struct, gc=False):
    """One item in the response to a batch of creates."""

    status: int
    job: Job | None = None
    problem: dict[str, Any] | None = None

    def value(self) -> Job | WheelschedError:
        if (job := self.job) is None:
            return item_error(self.status, self.problem)
        # The payload is a view of the response. Whoever keeps one job must not keep the whole batch in memory.
        force_setattr(job, "payload_raw", job.payload_raw.copy())
        return job


async def create_alone(calls: Calls, body: bytes, key: str | None, failed: WheelschedError | None = None) -> Job:
    """Create one job with a request of its own. `failed` is the error of a first try that was made as part of a batch."""
    headers, repeat = (None, Repeat.REFUSED) if key is None else ({"Idempotency-Key": key}, Repeat.ALWAYS)
    answer = await calls.transport.call("POST", "/v1/jobs", body=body, headers=headers, repeat=repeat, failed=failed)
    return decoded(answer.body, Job)
