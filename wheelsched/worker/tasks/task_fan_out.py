"""The fan-out block of a task, which sends its requests through the app's producer and its children through the app's hooks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeVar

from wheelsched.client import AsyncClient, FanOut, Job, NewJob, quotas
from wheelsched.core.errors import IdempotencyKeyReused, WheelschedError
from wheelsched.worker.attempt.scope import running_job
from wheelsched.worker.payloads.enqueue_hooks import PreparedJob, apply_hooks, name_of_call
from wheelsched.worker.payloads.producer import Call, Producer

T = TypeVar("T")


class TaskFanOut(FanOut):
    """A `FanOut` for a task's parent. If it `is_blocking`, its coroutines never suspend."""

    def __init__(self, parent: NewJob, producer: Producer, *, is_blocking: bool) -> None:
        super().__init__(parent, lambda call: self._call(lambda client: call(client.jobs)))
        self._producer, self._is_blocking = producer, is_blocking

    async def _call(self, call: Call[T]) -> T:
        return self._producer.call_blocking("fan_out", call) if self._is_blocking else await self._producer.call(call)

    def _as_child(self, child: NewJob | Mapping[str, Any]) -> NewJob:
        new = super()._as_child(child)
        # No `around` hook could decode a callback's payload, and a blob has already been uploaded.
        if isinstance(new, PreparedJob) or new.target or new.payload_ref:
            return new
        hooked = apply_hooks(self._producer.on_enqueue, new)
        if hooked.payload is not new.payload and (name := name_of_call(new.payload)):
            return hooked.replace(labels={**name, **(hooked.labels or {})})
        return hooked

    def _producer_of(self, new: NewJob) -> Producer:
        """Return the producer whose hooks have encoded `new`. A child may belong to another app."""
        producer: Producer = new.task._producer if isinstance(new, PreparedJob) and new.task is not None else self._producer
        return producer

    async def _create(self, new: NewJob) -> Job:
        return await self._call(lambda client: self._producer_of(new).create(client, new))

    async def _create_many(self, batch: Sequence[NewJob]) -> Sequence[Job | WheelschedError]:
        async def create(client: AsyncClient) -> Sequence[Job | WheelschedError]:
            results = list(await client.jobs.create_many(batch, return_errors=True))
            for index, (new, result) in enumerate(zip(batch, results, strict=True)):
                if isinstance(result, IdempotencyKeyReused):
                    results[index] = await self._producer_of(new).original_of(client, new, result) or result
            return results

        return await self._call(create)

    async def _wait_for_room(self, error: WheelschedError, tries: int, jobs: Sequence[NewJob]) -> None:
        if (job := running_job()) is not None:
            job.raise_if_stopped()  # Nothing else can interrupt a handler in a thread.
        await super()._wait_for_room(error, tries, jobs)


def _find_slot_lender() -> quotas.SlotLender | None:
    """Return how to lend the running job's slot. A handler may also fan out through a client of its own."""
    if (job := running_job()) is None or job._signs.link is None or (lend_slot := job._signs.link.lend_slot) is None:
        return None

    def lend(child_queues: frozenset[str], wait_s: float) -> None:
        job.raise_if_stopped()
        lend_slot(job, child_queues, wait_s)

    return lend


quotas.find_slot_lender = _find_slot_lender
