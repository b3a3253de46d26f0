"""Tells the other nodes how many jobs this node's workers are waiting for, and caches what those nodes report having ready (*hints*).

Demand is sent when it changes. It is also resent every second for the queues that are *active*, that is, have had jobs or claims that do
not wait, because their hints must stay fresh. For all other queues, one digest a second renews the demand and shows whether any was lost.
So idle long polls cost nothing but their own requests.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

from wheelsched.cluster.routing.router import Request
from wheelsched.core.clock import Clock
from wheelsched.scheduler.ready.queues import ClaimWaiter, QueueState
from wheelsched.scheduler.remote.batching import Spawn
from wheelsched.scheduler.remote.offers import (
    BUCKET_COUNT,
    DEMAND,
    DEMAND_DIGEST,
    LOCAL,
    RENEW_MS,
    RPC_ERRORS,
    ReadyJobsSummary,
    queue_hash,
)

# A queue is active for this long after a claim, so that the next claim knows which node has the oldest jobs.
INTEREST_MS: Final = 5_000
# A worker that claimed this recently is expected to poll again.
POLL_GAP_MS: Final = 250
HINT_MS: Final = 1_500
# A claim that has jobs to return waits this long, plus a few round trips, for more from other nodes.
FILL_MS: Final = 100
# After a node let a demand time out, no claim waits for its hints for this long. The demand is renewed meanwhile.
SILENT_MS: Final = 3_000
# Multiples of this number, modulo 1, cover the unit interval evenly however few are taken.
_GOLDEN_RATIO: Final = 0.618_033_988_75


@dataclass(slots=True)
class CachedReadyJobsSummary:
    """Another node's latest summary of the jobs that it has ready in one queue. It is valid until `until_ms`.

    This node adjusts the figures as it claims jobs from that node.
    """

    ready: int
    lane: int
    fire_at_ms: int
    is_empty: bool
    until_ms: int
    is_held_back: bool  # by the node's budget for flexible jobs
    key_count: int  # under `fair_keys`; 0 once a claim there has found nothing


class DemandSender:
    """Sends this node's demand for jobs to its peers, and keeps the hints that they return."""

    def __init__(self, request: Request, clock: Clock, spawn: Spawn) -> None:
        self._request = request
        self._clock = clock
        self._spawn = spawn
        self.nodes: list[int] = []  # the peers, cached once per tick because claims are far more frequent
        self.interest: dict[QueueState, int] = {}  # monotonic time of each active queue's last claim
        self._fair_claims: dict[QueueState, int] = {}  # counts the claims of each active queue that has `fair_keys`
        self._touched: dict[QueueState, int] = {}  # queues whose demand may have changed since the last renewal, and when
        self._wanted: list[dict[QueueState, None]] = [{} for _ in range(BUCKET_COUNT)]  # the queues in the digests, by bucket
        self._digests = [0] * BUCKET_COUNT
        self._sent_demand: dict[int, dict[QueueState, int]] = {}  # node -> the free slots last sent to it, by queue
        self._unsent: dict[int, dict[QueueState, None]] = {}
        self._sending: set[int] = set()
        self._flush_is_due = False
        self.hints: dict[QueueState, dict[int, CachedReadyJobsSummary]] = {}
        self._next_hints: dict[int, asyncio.Future[None]] = {}  # by node: done when the next demand sent to it is answered or lost
        self.round_trip_ms: dict[int, int] = {}  # of the last demand, by node
        self._silent_until_ms: dict[int, int] = {}  # nodes that did not answer the last demand: no claim waits for them until then

    def on_wait(self, waiter: ClaimWaiter) -> None:
        for queue in waiter.queues:
            self.touch(queue)
            for node in self.nodes:
                # A peer that already knows of free slots offers its jobs anyway. It learns the new count from its next offer, or within a
                # second.
                if self._sent_demand.get(node, {}).get(queue, 0) <= 0:
                    self._schedule_demand(node, queue)

    def note_told(self, node: int, queue: QueueState) -> None:
        """Note that a node has been told the queue's current demand, in the response to its offer."""
        self._sent_demand.setdefault(node, {})[queue] = queue.wanted_jobs
        self._touched.setdefault(queue, -POLL_GAP_MS)

    def request_hints(self, queues: Sequence[QueueState], nodes: Sequence[int]) -> list[asyncio.Future[None]]:
        """Ask `nodes` what they have ready in these queues. Return a future for each response, except from nodes that have timed out."""
        responses, now_ms = [], self._clock.mono_ms()
        for node in nodes:
            for queue in queues:
                self._schedule_demand(node, queue)
            if queues and now_ms >= self._silent_until_ms.get(node, 0):
                if node not in self._next_hints:
                    self._next_hints[node] = asyncio.get_running_loop().create_future()
                responses.append(self._next_hints[node])
        return responses

    def has_nothing(self, node: int, queue: QueueState, now_ms: int) -> bool:
        """Return whether another node's recent report shows that asking it for jobs of this queue would be pointless.

        That is true if the node has no ready jobs. It is also true if the node knows that workers here are waiting, and has reported no
        job that may start, because it then offers its jobs as soon as it can.
        """
        is_told = self._sent_demand.get(node, {}).get(queue, 0) > 0
        cached = self.hints.get(queue, {}).get(node)
        if cached is None or now_ms >= cached.until_ms:
            return is_told
        return cached.is_empty or (not cached.ready and is_told)

    def remote_heads(self, queue: QueueState, now_ms: int, asked: set[int]) -> list[tuple[int, int, int]]:
        """Return (lane, fire_at_ms, node) of the first ready job on each peer that is not in `asked`, as the peer last reported it."""
        return [
            (cached.lane, cached.fire_at_ms, node)
            for node, cached in self.hints.get(queue, {}).items()
            if cached.ready > 0 and now_ms < cached.until_ms and node not in asked
        ]

    def next_turn(self, queue: QueueState, now_ms: int, asked: set[int]) -> int | None:
        """Under `fair_keys`, return the node that serves the next claim, which may be `LOCAL`, or None if none is known to have jobs.

        The nodes with jobs in the most urgent lane get claims in proportion to their numbers of waiting keys.
        """
        hints = self.hints.get(queue, {}).items()
        nodes = [
            (hint.lane, node, hint.key_count) for node, hint in hints if hint.key_count and now_ms < hint.until_ms and node not in asked
        ]
        if queue.may_take() and (head := queue.head()) is not None:
            nodes.append((head[0], LOCAL, queue.key_count(head[0])))
        if not nodes:
            return None
        first_lane = min(nodes)[0]
        ends = list(accumulate(count if lane == first_lane else 0 for lane, _, count in nodes))
        self.note_interest(queue)
        number = self._fair_claims[queue] = self._fair_claims.get(queue, 0) + 1
        return nodes[bisect_right(ends, number * _GOLDEN_RATIO % 1 * ends[-1])][1]

    def renew_fair(self) -> None:
        """Ask for new hints about the active queues that have `fair_keys`, so that a new key on another node soon gets its turn."""
        for queue in (queue for queue in self._fair_claims if queue.settings.fair_keys):
            if queue.needs_share:
                queue.ask_for_share()
            for node in self.nodes:
                self._schedule_demand(node, queue)

    def touch(self, queue: QueueState) -> None:
        """Note that a long poll on the queue has begun or ended."""
        self._touched[queue] = self._clock.mono_ms()

    def note_interest(self, queue: QueueState) -> None:
        """Make the queue active. A peer that has not heard of it is asked for hints at once."""
        if queue not in self.interest:
            for node in self.nodes:
                if queue not in self._sent_demand.get(node, ()):
                    self._schedule_demand(node, queue)
        self.interest[queue] = self._touched[queue] = self._clock.mono_ms()

    def _schedule_demand(self, node: int, queue: QueueState) -> None:
        """Arrange to tell a node how many of the queue's jobs the workers waiting here can take.

        Updates from one loop iteration share a request, and only one request per node is in flight at a time.
        """
        self._unsent.setdefault(node, {})[queue] = None
        if not self._flush_is_due:
            self._flush_is_due = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_is_due = False
        for node in list(self._unsent):
            if node not in self._sending and self._spawn(self._send_demand(node), "tell demand") is not None:
                self._sending.add(node)

    async def _send_demand(self, node: int) -> None:
        try:
            while queues := list(self._unsent.pop(node, {})):
                sent = self._sent_demand.setdefault(node, {})
                answered, sent_ms = self._next_hints.pop(node, None), self._clock.mono_ms()
                for queue in queues:
                    # A claim that waits for the hints must find the peer's jobs ready, not reserved for an offer.
                    if answered is not None or queue not in sent or not self._is_between_polls(queue, sent_ms):
                        sent[queue] = queue.wanted_jobs
                demand = [(queue.tenant, queue.name, sent[queue]) for queue in queues]
                try:
                    hints = DEMAND.decode_result(await self._request(node, DEMAND.name, DEMAND.encode((demand,)), RENEW_MS))
                except RPC_ERRORS:
                    for queue in queues:
                        sent.pop(queue, None)
                    # A failure that came at once, as from a node that is restarting, costs the next claim nothing.
                    now_ms = self._clock.mono_ms()
                    self._note_silent(node, now_ms + SILENT_MS if now_ms - sent_ms > FILL_MS else 0)
                    return  # the next digest shows what is missing
                finally:
                    if answered is not None:
                        answered.set_result(None)
                self._silent_until_ms.pop(node, None)
                self.round_trip_ms[node] = self._clock.mono_ms() - sent_ms
                self.take_hints(node, queues, hints)
        finally:
            self._sending.discard(node)

    def _is_between_polls(self, queue: QueueState, now_ms: int) -> bool:
        """Return whether the queue's workers seem to be between two long polls: none is waiting now, but one was a moment ago.

        During such a gap, other nodes are not told that this node has stopped wanting jobs. Otherwise every node would have to be told
        again at the next poll. Keeping quiet costs only one refused offer from each node that has jobs.

        This is always False for a queue with a cluster-wide limit. That limit is divided according to which jobs workers are waiting for,
        so the other nodes need exact numbers.
        """
        return not queue.wanted_jobs and not queue.needs_share and now_ms < self._touched.get(queue, -POLL_GAP_MS) + POLL_GAP_MS

    def _note_silent(self, node: int, until_ms: int) -> None:
        self._silent_until_ms[node] = until_ms
        self.round_trip_ms.pop(node, None)
        if (waiting := self._next_hints.pop(node, None)) is not None:
            waiting.set_result(None)

    def take_hints(self, node: int, queues: list[QueueState], hints: list[ReadyJobsSummary]) -> None:
        until_ms = self._clock.mono_ms() + HINT_MS
        for queue, hint in zip(queues, hints, strict=False):
            if queue not in self.interest:
                continue
            self.hints.setdefault(queue, {})[node] = CachedReadyJobsSummary(
                hint.ready, hint.lane, hint.fire_at_ms, hint.is_empty, until_ms, not hint.ready and hint.lane >= 0, hint.key_count
            )

    def renew(self, now_ms: int) -> None:
        """Send all other nodes the demand that has changed, the demand of the active queues, and the digests.

        Also forget the queues that no worker has asked for lately, and the nodes that have left.
        """
        for queue, claimed_at_ms in list(self.interest.items()):
            if now_ms - claimed_at_ms > INTEREST_MS:
                del self.interest[queue]
                self.hints.pop(queue, None)
                self._fair_claims.pop(queue, None)
                self._touched.setdefault(queue, claimed_at_ms)
        for queue in list(self._touched):
            self._review(queue, now_ms)
        for node in self._sent_demand.keys() - set(self.nodes):
            del self._sent_demand[node]
            self._unsent.pop(node, None)
            self._note_silent(node, 0)
            for cached in self.hints.values():
                cached.pop(node, None)
        for node in self.nodes:
            for queue in self.interest:
                self._schedule_demand(node, queue)
        if any(self._wanted):
            asyncio.get_running_loop().call_soon(self._send_digests)  # after the changes

    def _review(self, queue: QueueState, now_ms: int) -> None:
        """Bring the digests up to date for a queue that was touched, and send its demand to the nodes that know another figure."""
        is_between_polls = self._is_between_polls(queue, now_ms)
        is_wanted, name_hash = is_between_polls or queue.wanted_jobs > 0, queue_hash(queue)
        bucket = self._wanted[name_hash % BUCKET_COUNT]
        self._digests[name_hash % BUCKET_COUNT] += name_hash * (is_wanted - (queue in bucket))
        if is_wanted:
            bucket[queue] = None
        else:
            bucket.pop(queue, None)
        if is_between_polls:
            return
        outdated = [node for node in self.nodes if self._sent_demand.get(node, {}).get(queue, 0) != queue.wanted_jobs]
        for node in outdated:
            self._schedule_demand(node, queue)
        if is_wanted or not outdated:  # the digests cover a wanted queue from now on
            del self._touched[queue]
            if not is_wanted and queue not in self.interest:
                for sent in self._sent_demand.values():
                    sent.pop(queue, None)

    def _send_digests(self) -> None:
        body = DEMAND_DIGEST.encode((self._digests,))
        for node in self.nodes:
            self._spawn(self._send_digest(node, body), "renew demand")

    async def _send_digest(self, node: int, body: bytes) -> None:
        differing: Sequence[int] = ()
        with suppress(*RPC_ERRORS):  # the next digest follows within a second
            differing = DEMAND_DIGEST.decode_result(await self._request(node, DEMAND_DIGEST.name, body, RENEW_MS))
        for number in differing:
            for queue in self._wanted[number % BUCKET_COUNT]:
                self._schedule_demand(node, queue)
