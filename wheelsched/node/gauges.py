"""Gauge metrics, which are read from the node's components at scrape time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final

from wheelsched.cluster.membership.failure_domains import FailureDomain
from wheelsched.cluster.transport.stats import PeerStatistics
from wheelsched.model import keys
from wheelsched.model.rows import decode_definition
from wheelsched.model.states import Status
from wheelsched.model.tenants import SYSTEM
from wheelsched.node.node import Node
from wheelsched.runtime.certificates import earliest_end_s
from wheelsched.runtime.metrics import OTHER, Labels, Samples
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.store.scanning import scan_slices

_UNFINISHED: Final = ("SCHEDULED", "QUEUED", "RUNNING", "RETRYING", "CANCEL_REQUESTED")
# A schedule's definition includes its payload, so read only a few at a time.
SCHEDULES_A_SLICE: Final = 50
# This takes about 20 ms. The next scrape continues the count, and a group's previous count is reported until then.
SLICES_A_SCRAPE: Final = 100


class GaugeCollector:
    """A source of samples for `Metrics` that reports the node's current state."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._store = node.store
        self._peers: Callable[[], Sequence[PeerStatistics]] = tuple if node.network is None else node.network.statistics
        self._dispatcher = node.dispatcher
        self._started_at_ms = node.clock.wall_ms()
        self._schedules: dict[int, Counter[str]] = {}  # by group and state
        self._counting = self._count_schedules()

    def samples(self) -> Samples:
        for source in (self._node_samples, self._dispatch_samples, self._cluster_samples, self._schedule_samples, self._queue_samples):
            yield from source()
        yield from self._node.metrics.first_starts.samples(self._dispatcher.queues.hours)

    def _node_samples(self) -> Samples:
        node, store = self._node, self._store.statistics()
        yield "ready", (), node.readiness().ready
        yield "loop_lag_seconds", (), node.lag.lag_ms / 1000
        yield "store_writable", (), store.writable
        yield "store_congested", (), node.store.is_congested
        yield "store_damaged", (), bool(node.checker.damage)
        yield "store_bytes", (), store.disk_bytes
        yield "disk_free_bytes", (), store.disk_free_bytes
        yield "memory_used_bytes", (), node.memory.used_bytes
        yield "memory_limit_bytes", (), node.memory.limit_bytes
        yield "executor_restarts_total", (), node.metrics.executor_restarts
        yield "archive_lag_seconds", (), node.archive.lag_s if node.archive else 0
        yield "data_ahead_seconds", (), node.data_time.ahead_ms() / 1000 if node.describe_data_ahead() else 0
        yield "time_zone_data_info", (node.zones.version,), 1
        yield "certificate_end_timestamp_seconds", (), earliest_end_s(node.certificates.of_ports())
        if done_at_ms := node.backups.last_known().at_ms:
            yield "backup_success_timestamp_seconds", (), done_at_ms / 1000
        yield from node.continuous_backups.samples()

    def _dispatch_samples(self) -> Samples:
        dispatcher = self._dispatcher
        canaries = sum(queue.running for queue in dispatcher.queues.of_tenant(SYSTEM))
        yield "in_flight", (), max(len(dispatcher.leases) - canaries, 0)
        yield "timers_loaded", (), len(dispatcher.timers)
        yield "timers_due_backlog", (), dispatcher.firing.pending_count
        yield "dispatch_lag_seconds", (), dispatcher.firing.lag_ms() / 1000
        yield "occurrences_due_backlog", (), len(dispatcher.occurrences)
        waiting, breakers_open = dispatcher.callbacks.targets.statistics()
        yield "callbacks_in_flight", (), dispatcher.callbacks.targets.in_flight
        yield "callbacks_waiting", (), waiting
        yield "breaker_open", (), breakers_open

    def _cluster_samples(self) -> Samples:
        peers, replicas = self._peers(), self._node.replicas
        led = [replicas.status(group) for group in (*self._dispatcher.led, keys.META_GROUP) if replicas.leads(group)]
        # Ignore nodes that are down: a new leader does not know their progress, so they would appear to lack the whole log.
        up = {peer.node for peer in peers if peer.connected}
        lags = (status.last_index - follower.match for status in led for node, follower in status.peers.items() if node in up)
        yield "replica_lag_entries", (), max(lags, default=0)
        yield "groups_led", (), len(self._dispatcher.led)
        # The last known leader of a group counts only while it is reachable.
        leaders = map(self._node.leaders.leader_of, (*range(self._node.settings.cluster.group_count), keys.META_GROUP))
        unled = sum(leader != replicas.node_id and leader not in up for leader in leaders)
        yield "groups_without_leader", (), 0 if self._node.roster.is_standby else unled
        yield from self._placement_samples()
        for peer in peers:
            yield "peer_up", (peer.name,), peer.connected
            if peer.clock_offset_ms is not None:
                yield "clock_offset_seconds", (peer.name,), peer.clock_offset_ms / 1000

    def _placement_samples(self) -> Samples:
        membership = self._node.membership
        at_risk = {} if membership is None else {risk.domain: risk.group_count for risk in membership.risks()}
        yield "groups_at_zone_risk", (), at_risk.get(FailureDomain.ZONE, 0)
        yield "groups_at_machine_risk", (), at_risk.get(FailureDomain.MACHINE, 0)
        yield "node_degraded", (), membership is not None and self._node.replicas.node_id in membership.degraded_nodes()
        yield "standby", (), self._node.roster.is_standby
        yield "standby_lag_seconds", (), 0 if membership is None else max(membership.standby_lag.lags_ms().values(), default=0) / 1000
        yield "era", (), 0 if membership is None else membership.table.era

    def _schedule_samples(self) -> Samples:
        for is_complete in islice(self._counting, SLICES_A_SCRAPE):
            if is_complete:
                break
            yield None
        for state in ("active", "paused"):
            yield "schedules", (state,), sum(self._schedules[group][state] for group in self._dispatcher.led if group in self._schedules)

    def _count_schedules(self) -> Iterator[bool]:
        """Keep recounting the active and paused schedules in the groups that this node leads. The generator never ends.

        It yields False after each slice of rows, so that the caller can pause, and True after each pass over all groups.
        """
        while True:
            for group in list(self._dispatcher.led):
                counts: Counter[str] = Counter()
                for rows in scan_slices(self._store, keys.SCHEDULES, keys.definitions_prefix(group), size=SCHEDULES_A_SLICE):
                    counts.update("paused" if decode_definition(row).paused else "active" for _, row in rows)
                    yield False
                self._schedules[group] = counts
            yield True

    def _queue_samples(self) -> Samples:
        """Yield the metric samples of each queue.

        The number of distinct queue labels is limited. Queues beyond that limit are aggregated under one label, and yielded last.
        """
        metrics = self._node.metrics
        others: dict[tuple[str, tuple[str, ...]], float] = {}
        for queue in list(self._dispatcher.queues):
            if queue.tenant == SYSTEM or self._dispatcher.queues.by_number(queue.number) is None:  # deleted during this scrape
                continue
            labels = metrics.queue_labels.label(queue.tenant, queue.name)
            # Export the counter at 0. Prometheus sees no increase in a counter that first appears at 40, so the first dead jobs would raise
            # no alert.
            metrics.jobs_finished.add(*labels, Status.DEAD, 0)
            if labels != OTHER:
                yield from self._job_samples(queue, labels)
                yield from self._claim_samples(queue, labels)
                continue
            for name, all_labels, value in self._job_samples(queue, labels):
                before = others.get((name, all_labels), 0)
                others[name, all_labels] = max(before, value) if name in ("queue_oldest_age_seconds", "queue_loading") else before + value
            yield None
        yield from ((name, all_labels, value) for (name, all_labels), value in others.items())

    def _job_samples(self, queue: QueueState, labels: Labels) -> Iterator[tuple[str, tuple[str, ...], float]]:
        scheduled, queued, running, retrying, dead = queue.sums()
        cancelling = queue.cancelling if running else 0
        for status, count in zip(_UNFINISHED, (scheduled, queued, running - cancelling, retrying, cancelling), strict=True):
            yield "queue_depth", (*labels, status), count
        if self._dispatcher.is_loading(queue):
            yield "queue_loading", labels, 1
        yield "dead_letters", labels, dead
        yield "queue_waiting_workers", labels, len(queue.waiters)
        if (oldest_ms := self._dispatcher.backlog.oldest_ms(queue)) is not None:
            yield "queue_oldest_age_seconds", labels, self._age_s(oldest_ms)

    def _claim_samples(self, queue: QueueState, labels: Labels) -> Samples:
        yield "queue_paused", labels, queue.settings.paused
        # Callbacks need no worker, so omit the claim age if only callbacks are waiting.
        if queue.ready_count or not queue.has_callbacks:
            asked_at_ms = queue.activity.last_claim_at_ms or self._started_at_ms
            yield "queue_claim_age_seconds", labels, 0 if queue.waiters else self._age_s(asked_at_ms)

    def _age_s(self, at_ms: int) -> float:
        return max(self._node.clock.wall_ms() - at_ms, 0) / 1000
