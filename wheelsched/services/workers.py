"""Lists the named workers that were seen recently.

Each node knows the claims that it received and the leases of the groups that it leads.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Sequence
from typing import Final

import msgspec

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.clock import Clock
from wheelsched.model.tenants import covers
from wheelsched.runtime.pacer import paced
from wheelsched.scheduler.running.leases import LeaseTracker

SEEN_WITHIN_MS: Final = 600_000
# Pairs of worker and queue that one node remembers for one tenant. Beyond that it forgets those that were seen longest ago.
PAIRS_MAX = 20_000
# A worker that has claimed this recently is taken to be between two claims.
_BETWEEN_CLAIMS_MS: Final = 5_000
# A node that is down must not hold up a worker's exit.
_STOP_TIMEOUT_MS: Final = 250


class SeenWorker(msgspec.Struct, array_like=True):
    """A worker's queues, running jobs and last activity, as known to one node or merged over the cluster."""

    name: str
    queues: set[str] = set()
    running: int = 0
    last_seen_at_ms: int = 0
    slots: tuple[int, int] = (0, 0)  # (the time of its latest claim, the capacity that it gave there or 0)
    is_stopped: bool = False
    is_polling: bool = True  # A node before 0.11.0 does not say.


LIST_WORKERS: Final[Rpc[list[SeenWorker]]] = Rpc(
    "list_workers", tuple[str, tuple[str, ...] | None, str, int], list[SeenWorker], is_safe=True
)
STOP_WORKER: Final[Rpc[None]] = Rpc("stop_worker", tuple[str, tuple[str, ...] | None, str], None, is_safe=True)


class WorkerRegistry:
    """Tracks workers in memory only. After a restart, a worker reappears with its next claim, or at once if it holds a lease."""

    def __init__(self, leases: LeaseTracker, leaders: LeaderRouter, clock: Clock) -> None:
        self._leases = leases
        self._leaders = leaders
        self._clock = clock
        # By tenant: (worker, queue) -> (the time of the last claim, the worker's slots, whether it has stopped since, the time until which
        # that claim is known to have waited), oldest first.
        self._claims: dict[str, OrderedDict[tuple[str, str], tuple[int, int, bool, int]]] = {}
        self._polls: Counter[tuple[str, str]] = Counter()  # the claims that are waiting for jobs, by tenant and worker
        leaders.serve(LIST_WORKERS, self._page_here)
        leaders.serve(STOP_WORKER, self._stop_here)

    def note_claim(self, tenant: str, worker: str, queues: Sequence[str], slots: int) -> None:
        """Record that a worker asks these queues for jobs. `slots` is the most jobs that it runs at once, or 0 if that is unknown."""
        claims, now_ms = self._claims.get(tenant), self._clock.wall_ms()
        if claims is None:
            claims = self._claims[tenant] = OrderedDict()
        count = len(claims)
        for queue in queues:
            claims[worker, queue] = now_ms, slots, False, now_ms
            claims.move_to_end((worker, queue))
        if len(claims) > count:
            while len(claims) > PAIRS_MAX or now_ms - next(iter(claims.values()))[0] > SEEN_WITHIN_MS:
                claims.popitem(last=False)

    def begin_poll(self, tenant: str, worker: str) -> None:
        """Record that a claim waits for jobs, until `end_poll`."""
        self._polls[tenant, worker] += 1

    def end_poll(self, tenant: str, worker: str, queues: Sequence[str]) -> None:
        """Record that a claim no longer waits. The worker is expected to claim from `queues` again at once."""
        self._polls[tenant, worker] -= 1
        if not self._polls[tenant, worker]:
            del self._polls[tenant, worker]
        if claims := self._claims.get(tenant):
            for queue in queues:
                if claim := claims.get((worker, queue)):
                    claims[worker, queue] = *claim[:3], self._clock.wall_ms()

    async def note_stop(self, tenant: str, queues: tuple[str, ...] | None, worker: str) -> None:
        """Record that a worker has stopped claiming from the queues that match the patterns `queues`, or from all if that is None.

        Every node marks the claims that it has received, so the nodes' clocks need not agree on which came last.
        """
        await self._leaders.ask_everyone(STOP_WORKER, tenant, queues, worker, timeout_ms=_STOP_TIMEOUT_MS)

    def _stop_here(self, tenant: str, queues: tuple[str, ...] | None, worker: str) -> None:
        claims = self._claims.get(tenant, OrderedDict())
        for pair in [pair for pair in claims if pair[0] == worker and covers(queues, pair[1])]:
            at_ms, slots, _, polled_at_ms = claims[pair]
            claims[pair] = at_ms, slots, True, polled_at_ms

    def forget_tenant(self, tenant: str) -> None:
        self._claims.pop(tenant, None)

    async def page(self, tenant: str, queues: tuple[str, ...] | None, *, after: str, limit: int) -> tuple[list[SeenWorker], bool]:
        """Return up to `limit` workers whose names sort after `after`, and whether there are more.

        If the caller's token is restricted to certain queues, `queues` has their name patterns, and activity in other queues is ignored.
        Nodes that do not respond are left out.
        """
        pages = await self._leaders.ask_everyone(LIST_WORKERS, tenant, queues, after, limit + 1, timeout_ms=2_000)
        workers: dict[str, SeenWorker] = {}
        for page in pages.values():
            for part in page:
                _add(workers, part)
        return [workers[name] for name in sorted(workers)[:limit]], len(workers) > limit

    async def _page_here(self, tenant: str, queues: tuple[str, ...] | None, after: str, limit: int) -> list[SeenWorker]:
        workers: dict[str, SeenWorker] = {}
        now_ms, mono_ms = self._clock.wall_ms(), self._clock.mono_ms()
        claims, polls = [*self._claims.get(tenant, OrderedDict()).items()], set(self._polls)
        async for (name, queue), (at_ms, slots, is_stopped, polled_at_ms) in paced(claims, tenant):
            if name > after and now_ms - at_ms <= SEEN_WITHIN_MS and covers(queues, queue):
                is_polling = (tenant, name) in polls or now_ms - polled_at_ms < _BETWEEN_CLAIMS_MS
                _add(workers, SeenWorker(name, {queue}, 0, at_ms, (at_ms, slots), is_stopped, is_polling))
        # A worker whose slots are all busy does not claim. Each heartbeat restarts its lease, so the deadline tells when it was seen.
        async for lease in paced(self._leases.all(), tenant):
            job = lease.state
            if job.tenant == tenant and job.worker_name > after and not job.callback and covers(queues, job.queue):
                at_ms = now_ms + lease.deadline_ms - lease.lease_ms - mono_ms
                _add(workers, SeenWorker(job.worker_name, {job.queue}, 1, min(max(at_ms, job.started_at_ms), now_ms), is_polling=False))
        return [workers[name] for name in sorted(workers)[:limit]]


def _add(workers: dict[str, SeenWorker], part: SeenWorker) -> None:
    if (worker := workers.setdefault(part.name, part)) is not part:
        worker.queues |= part.queues
        worker.running += part.running
        worker.slots = max(worker.slots, part.slots)
        worker.last_seen_at_ms = max(worker.last_seen_at_ms, part.last_seen_at_ms)
        worker.is_stopped &= part.is_stopped
        worker.is_polling |= part.is_polling
