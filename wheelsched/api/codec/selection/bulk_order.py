"""Keeps the jobs of an ordered key in their order when many of them are redriven or run at once."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import Final

from wheelsched.api.context.request import Request
from wheelsched.model import keys
from wheelsched.node import Node
from wheelsched.services.bulk_selection import KeyPlaces

# Long enough for a leader's clock to reach the next millisecond.
_TICK_S: Final = 0.002


async def key_places(node: Node, request: Request, job_ids: list[bytes]) -> KeyPlaces:
    """Return the places of those jobs that have a key in one of the caller's queues with `ordered_keys`."""
    queues = node.dispatcher.queues.of_tenant(request.tenant)
    ordered = {queue.name for queue in queues if queue.settings.ordered_keys and request.may_name(queue.name)}
    if not ordered:
        return {}
    return {
        job_id: place for job_id, place in (await node.selections.key_places(request.tenant, job_ids)).items() if place.queue in ordered
    }


async def slices(job_ids: list[bytes], places: KeyPlaces, size: int) -> AsyncIterator[list[bytes]]:
    """Yield the ids, which are in their keys' order, in slices of at most `size`. Apply each slice before you take the next.

    Jobs that become due in the same millisecond start in order of creation. So a job that was created before its predecessor, but given a
    later time, waits for another round.
    """
    rounds = defaultdict[int, list[bytes]](list)
    latest: dict[bytes, tuple[int, int]] = {}  # the round and the serial number of each key's latest job
    for job_id in job_ids:
        number = 0
        if (place := places.get(job_id)) is not None:
            serial = keys.parse_place(place.sort_key)[1]
            number, previous_serial = latest.get(place.key, (0, 0))
            number += serial < previous_serial
            latest[place.key] = number, serial
        rounds[number].append(job_id)
    for some in rounds.values():
        if places:
            await asyncio.sleep(_TICK_S)
        for start in range(0, len(some), size):
            yield some[start : start + size]
