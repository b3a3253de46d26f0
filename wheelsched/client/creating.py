"""The requests and responses that create jobs, shared by `jobs.py` and `auto_batch.py`."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import force_setattr

from wheelsched.client.calls import Calls, chunks, decoded, item_error
from wheelsched.client.enqueue_deadline import EnqueueDeadline, is_outage
from wheelsched.client.transport import Repeat
from wheelsched.client.types import Job
from wheelsched.core.errors import WheelschedError
from wheelsched.core.held_back import error_of_later_items
from wheelsched.core.limits import BATCH_ITEMS_MAX, IDEMPOTENCY_KEY_LENGTH_MAX

# What a batch holds besides its jobs' bodies: its brackets, and for each job a key in which every character may be escaped.
_ENVELOPE_BYTES_MAX: Final = 16 + BATCH_ITEMS_MAX * (2 * IDEMPOTENCY_KEY_LENGTH_MAX + 32)

_encode: Final = msgspec.json.encode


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
        if self.status != 201:  # only an existing job has these
            for name in ("result_raw", "progress_raw", "last_error_raw"):
                force_setattr(job, name, getattr(job, name).copy())
        return job


def batch_items(bodies: Sequence[bytes], keys: Sequence[str | None]) -> list[bytes]:
    """Return the JSON of jobs as items of a batch, each with its idempotency key."""
    return [
        body if key is None else b'%b,"idempotency_key":%b}' % (body[:-1], _encode(key)) for body, key in zip(bodies, keys, strict=True)
    ]


async def create_alone(calls: Calls, body: bytes, key: str | None, deadline: EnqueueDeadline, failed: WheelschedError | None = None) -> Job:
    """Create one job with a request of its own. `failed` is the error of a first try that was made as part of a batch."""
    headers, repeat = (None, Repeat.REFUSED) if key is None else ({"Idempotency-Key": key}, Repeat.ALWAYS)
    answer = await calls.transport.call("POST", "/v1/jobs", body=body, headers=headers, repeat=repeat, failed=failed, deadline=deadline)
    deadline.on_stored()
    return decoded(answer.body, Job)


async def create_in_batches(
    calls: Calls, bodies: Sequence[bytes], given: Sequence[str | None], tail: bytes, order_keys: Sequence[Hashable] = ()
) -> list[Job | WheelschedError]:
    """Create jobs with as few requests as possible, and return a job or an error for each. `given` are the callers' own keys.

    If a request fails as a whole, its jobs and all later ones get that error. `order_keys` has each job's queue and job key, or None
    for a job without one. It may be empty if no job has one.

    Each request has a deadline of its own. Once an outage has outlasted one, the later requests do not wait for it again.
    """
    held_back: dict[Hashable, WheelschedError] = {}
    results: list[Job | WheelschedError] = []
    waits = True
    for chunk in chunks(bodies, overhead=len(tail) + _ENVELOPE_BYTES_MAX):
        # The keys are made request by request, so that a long list follows the node's changing places and spreads over its groups.
        keys = calls.job_keys(given[len(results) : len(results) + len(chunk)])
        deadline = calls.new_deadline(waits=waits)
        try:
            if order_keys:
                ordered_by = order_keys[len(results) : len(results) + len(chunk)]
                created = await _send_in_order(calls, chunk, keys, tail, deadline, ordered_by, held_back)
            else:
                created = await _send(calls, chunk, keys, tail, deadline)
        except WheelschedError as error:
            return results + [error] * (len(bodies) - len(results))
        if waits := {Job}.issuperset(map(type, created)) or not any(map(is_outage, created)):
            deadline.on_stored()
        results += created
    return results


async def create_as_item(calls: Calls, key: str | None, tail: bytes, body: bytes) -> Job:
    """Create one job as the only item of a batch, where a key keeps its quotes. Raise its error."""
    (result,) = await _send(calls, [body], [key], tail, None)
    if isinstance(result, WheelschedError):
        raise result
    return result


async def _send_in_order(
    calls: Calls,
    bodies: Sequence[bytes],
    keys: Sequence[str | None],
    tail: bytes,
    deadline: EnqueueDeadline,
    order_keys: Sequence[Hashable],
    held_back: dict[Hashable, WheelschedError],
) -> list[Job | WheelschedError]:
    """Send one part of a list, without the jobs whose keys are `held_back` with an error. Add the keys that fail now to those."""
    results: dict[int, Job | WheelschedError] = {index: held_back[key] for index, key in enumerate(order_keys) if key in held_back}
    if free := [index for index in range(len(bodies)) if index not in results]:
        sent = await _send(calls, [bodies[at] for at in free], [keys[at] for at in free], tail, deadline, [order_keys[at] for at in free])
        for index, result in zip(free, sent, strict=True):
            results[index] = result
            if order_keys[index] is not None and (error := error_of_later_items(result)) is not None:
                held_back.setdefault(order_keys[index], error)
    return [results[index] for index in range(len(bodies))]


async def _send(
    calls: Calls,
    bodies: Sequence[bytes],
    keys: Sequence[str | None],
    tail: bytes,
    deadline: EnqueueDeadline | None,
    order_keys: Sequence[Hashable] = (),
) -> list[Job | WheelschedError]:
    repeat = Repeat.REFUSED if None in keys else Repeat.ALWAYS
    return await calls.send_batch(
        "/v1/jobs:batch",
        "jobs",
        batch_items(bodies, keys),
        CreateResult,
        tail=tail,
        repeat=repeat,
        order_keys=order_keys,
        deadline=deadline,
    )
