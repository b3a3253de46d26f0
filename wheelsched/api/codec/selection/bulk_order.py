"""Orders the jobs of a bulk action: a run or a redrive keeps the order of each ordered key, and a cancellation starts none of its jobs.

A cancellation takes its jobs in turns (`CancelTurn`). Where a queue limits each key, it also goes from the newest job to the oldest,
because a worker would otherwise start a job whose predecessors have just been cancelled.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Sequence
from typing import Final

from wheelsched.api.context.request import Request
from wheelsched.core.ids import partition_of
from wheelsched.core.schemas.enums import BulkVerb
from wheelsched.model import keys
from wheelsched.node import Node
from wheelsched.services.jobs.bulk_candidates import CancelTurn, Candidate

# Long enough for a leader's clock to reach the next millisecond.
_TICK_S: Final = 0.002
_INVERTED: Final = bytes(range(255, -1, -1))


def keyed_queues(node: Node, request: Request, verb: BulkVerb) -> frozenset[str]:
    """Return the caller's queues in which the action `verb` must mind the order of each key's jobs."""
    queues = () if verb == "discard" else node.dispatcher.queues.of_tenant(request.tenant)
    return frozenset(
        queue.name
        for queue in queues
        if (queue.settings.ordered_keys or (verb == "cancel" and queue.settings.leases_per_key_max >= 0)) and request.may_name(queue.name)
    )


def sort_key(verb: BulkVerb, job: Candidate, queues: Collection[str]) -> bytes | None:
    """Return the position of a listed job among those whose order matters, or None if its own does not. `queues` is `keyed_queues`."""
    has_order = bool(job.key) and job.queue in queues
    if verb != "cancel":
        return job.place if has_order else None
    if job.turn is CancelTurn.OWNER:
        return bytes((job.turn,)) + _serial(job).to_bytes(8)
    return bytes((job.turn,)) + job.place.translate(_INVERTED) if has_order or job.turn else None


def _serial(job: Candidate) -> int:
    return keys.parse_place(job.place)[1]


async def slices(verb: BulkVerb, jobs: Sequence[Candidate], queues: Collection[str], size: int) -> AsyncIterator[list[Candidate]]:
    """Yield the jobs, which are in their keys' order, in slices of at most `size`. Apply each slice before you take the next.

    The jobs of one round are sorted by partition, so that each slice needs few log entries. An entry costs as much as several commands.
    A key's jobs share a partition, and so do a parent and its children, so this does not reorder them.
    """
    rounds = _turns(jobs) if verb == "cancel" else _ticks(jobs, queues)
    must_tick = verb != "cancel" and any(job.key and job.queue in queues for job in jobs)
    for _, some in sorted(rounds.items()):
        if must_tick:
            await asyncio.sleep(_TICK_S)
        some.sort(key=lambda job: partition_of(job.job_id))
        for start in range(0, len(some), size):
            yield some[start : start + size]


def _turns(jobs: Sequence[Candidate]) -> dict[int, list[Candidate]]:
    """Return a cancellation's rounds. Nested owners go from the outside in, which is the order of their creation."""
    rounds = defaultdict[int, list[Candidate]](list)
    for job in jobs:
        rounds[job.turn].append(job)
    rounds[CancelTurn.OWNER].sort(key=_serial)
    return rounds


def _ticks(jobs: Sequence[Candidate], queues: Collection[str]) -> dict[int, list[Candidate]]:
    """Return the rounds of a run or a redrive.

    Jobs that become due in the same millisecond start in order of creation. So a job that was created before its predecessor, but given a
    later time, waits for another round.
    """
    rounds = defaultdict[int, list[Candidate]](list)
    latest: dict[bytes, tuple[int, int]] = {}  # the round and the serial number of each key's latest job
    for job in jobs:
        number = 0
        if job.key and job.queue in queues:
            number, previous_serial = latest.get(job.key, (0, 0))
            number += _serial(job) < previous_serial
            latest[job.key] = number, _serial(job)
        rounds[number].append(job)
    return rounds
