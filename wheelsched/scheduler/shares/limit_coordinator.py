"""Divides each queue's concurrency cap and rate limit among the nodes of a cluster.

`max_concurrency` limits the running jobs of all groups together, but different nodes lead different groups. So one node, the *coordinator*,
gives each node an *allowance*: the number of the queue's jobs that it may run in the groups it leads. `LimitCoordinator` does the
accounting, with a ledger for each queue (`limit_ledgers.py`). It reads no clock and does no I/O; `limit_shares.py` carries the reports.

The invariant `cap_holds` says that a queue never has more running jobs than its cap, whatever messages are lost, nodes fail or leaders
change. It needs no timeout:

- An allowance is valid only for the groups and terms that the node reported. Gaining or losing a group starts a new *epoch*, in which the
  node starts no job of a capped queue until it has reported again. So a node's groups determine what it may still start.
- A node sends its next report only after it has received or permanently abandoned the previous response. So a report covers everything that
  the node holds.
- A lowered allowance counts at its old value until the node confirms the reduction. Jobs running beyond it count until they end.
- For a silent node, everything that it might have started counts until leaders of later terms have reported all its groups. Their logs
  contain every claim that can ever commit, and the silent node can add no more.
- A new coordinator grants nothing new until every group's leader has reported to it, and only while no other node can be the coordinator.
  Anything that an earlier coordinator granted is then either in those reports or unusable. Existing allowances stay valid meanwhile.

The last two rules make jobs wait for reports, which an idle node has no reason to send: it cannot tell that the same leader has started a
new coordinator. So a node with waiting jobs reports every second, and each time the coordinator asks for the reports that it still lacks.

A rate is shared as whole tokens from one bucket. The bucket and the outstanding tokens together never exceed one second's worth. A node
drops its unused tokens one second after it asked for them, and a new coordinator starts with an empty bucket. A strict rate relies on no
timeout: see `StrictRateLedger`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from wheelsched.scheduler.shares.limit_ledgers import QueueLimitLedger, StrictRateLedger
from wheelsched.scheduler.shares.limit_messages import (
    DONE,
    LATE,
    REPORT_ALL,
    LimitUsageReport,
    QueueLimitShareGrant,
    QueueLimitSharesResponse,
    QueueLimitUsage,
)

Name = tuple[str, str]  # (tenant, queue)
Limits = Callable[[str, str], tuple[int, float]]  # a queue's max_concurrency and rate_per_s; negative means no limit


class _LastNodeReport:
    """What the coordinator knows of a node from its latest `LimitUsageReport`: its process, its groups and the report's number."""

    __slots__ = ("epoch", "led", "number", "run_id")

    def __init__(self, run_id: int, number: int, epoch: int, led: dict[int, int]) -> None:
        self.run_id = run_id
        self.number = number
        self.epoch = epoch
        self.led = led


class LimitCoordinator:
    """Divides the concurrency and rate limits of all queues among the nodes.

    It runs on the leader of the meta group, which stores cluster-wide state. A new instance is created each time a node becomes that
    leader.

    Args:
        token: Uniquely identifies this instance.
        limits: Given (tenant, queue), returns the queue's `max_concurrency` and `rate_per_s`.
        strict_burst: Given (tenant, queue), returns the burst of the queue's strict rate limit, or 0 if it has none.
        leader_of: Returns the node that seems to lead a group, or None. This only decides who is asked to report, so it may be wrong.
    """

    def __init__(
        self,
        token: int,
        group_count: int,
        limits: Limits,
        now_ms: int,
        strict_burst: Callable[[str, str], float] = lambda *_: 0,
        leader_of: Callable[[int], int | None] = lambda _group: None,
    ) -> None:
        self._leader_of = leader_of
        self._strict_burst = strict_burst
        self.token = token
        self._group_count = group_count
        self._limits = limits
        self._began_at_ms = now_ms
        self._nodes: dict[int, _LastNodeReport] = {}
        self._ledgers: dict[Name, QueueLimitLedger] = {}
        self._asks: dict[int, dict[Name, None]] = {}

    def take_asks(self) -> dict[int, list[Name]]:
        """Remove and return, by node, the queues for which that node should be asked to report its usage again."""
        asks, self._asks = self._asks, {}
        return {node: list(names) for node, names in asks.items()}

    def forget(self, tenant: str, queue: str) -> None:
        """Drop the records of a queue that no longer has limits, so that a later queue of that name starts afresh."""
        self._ledgers.pop((tenant, queue), None)

    def bound(self, tenant: str, queue: str) -> int:
        """Return the most jobs of a queue that may be running according to this coordinator's records."""
        ledger = self._ledgers.get((tenant, queue))
        return 0 if ledger is None else ledger.total()

    def on_report(self, node: int, report: LimitUsageReport, now_ms: int) -> QueueLimitSharesResponse:
        """Record a node's usage, and return its new share of each reported queue's limits.

        Call this only while no other node can be the coordinator.
        """
        if report.token != self.token:
            return QueueLimitSharesResponse(self.token, REPORT_ALL, [])
        known = self._nodes.get(node)
        if known is not None and known.run_id == report.run_id and report.number <= known.number:
            return QueueLimitSharesResponse(self.token, LATE, [])
        if report.led is not None:
            self._leave_unreported(node, report.entries, now_ms)
            known = self._nodes[node] = _LastNodeReport(report.run_id, report.number, report.epoch, dict(report.led))
        elif known is None or (known.run_id, known.epoch) != (report.run_id, report.epoch):
            return QueueLimitSharesResponse(self.token, REPORT_ALL, [])
        known.number = report.number
        return QueueLimitSharesResponse(self.token, DONE, [self._allocate(node, known, entry, now_ms) for entry in report.entries])

    def _leave_unreported(self, node: int, entries: Iterable[QueueLimitUsage], now_ms: int) -> None:
        reported = {(entry.tenant, entry.queue) for entry in entries}
        for name, ledger in self._ledgers.items():
            if name not in reported:
                ledger.leave(node, now_ms)

    def _allocate(self, node: int, known: _LastNodeReport, entry: QueueLimitUsage, now_ms: int) -> QueueLimitShareGrant:
        name = (entry.tenant, entry.queue)
        cap, rate = self._limits(*name)
        if cap < 0 and rate < 0:
            self._ledgers.pop(name, None)
            return QueueLimitShareGrant(0, is_limited=False)
        ledger = self._ledgers.get(name)
        burst = self._strict_burst(*name)
        is_unaware = (cap >= 0 and entry.allowance < 0) or (burst > 0 and entry.idle_ms is None)
        if (
            ledger is None
            or (ledger.is_capped, isinstance(ledger, StrictRateLedger)) != (cap >= 0, burst > 0)
            or (is_unaware and node in ledger.allotments)
        ):
            # A new cap takes effect once every node has reported that it knows the cap, along with its running jobs.
            if burst:
                ledger = self._ledgers[name] = StrictRateLedger(self._group_count, rate, burst, is_capped=cap >= 0)
            else:
                ledger = self._ledgers[name] = QueueLimitLedger(self._group_count, rate, self._began_at_ms, is_capped=cap >= 0)
        if is_unaware:
            return QueueLimitShareGrant(0, is_limited=False)
        if isinstance(ledger, StrictRateLedger):
            ledger.set_strict_rate(rate, burst, now_ms)  # also refills the bucket before the report changes the outstanding tokens
        else:
            ledger.set_rate(rate, now_ms)
        allotment = ledger.record(node, known.run_id, known.epoch, known.led, entry, now_ms)
        given = QueueLimitShareGrant(0)
        if allotment is not None:
            allowance, is_wanted = ledger.give(allotment, cap, now_ms) if cap >= 0 else (0, False)
            allotment.is_recalled = is_wanted
            given = QueueLimitShareGrant(allowance, is_wanted, *ledger.deal(allotment, entry.tokens, allowance, now_ms))
        self._ask(name, ledger, cap, now_ms)
        if entry.ready and (cap >= 0 or burst):  # a rate that is not strict waits for no report
            self._ask_missing_leaders(name, ledger, now_ms)
        return given

    def _ask_missing_leaders(self, name: Name, ledger: QueueLimitLedger, now_ms: int) -> None:
        """Ask for the reports that a queue's jobs are waiting for. A node that this coordinator does not know then reports all queues."""
        for group in sorted(ledger.groups_to_ask(now_ms)):
            if (node := self._leader_of(group)) is not None:
                self._asks.setdefault(node, {})[name] = None

    def _ask(self, name: Name, ledger: QueueLimitLedger, cap: int, now_ms: int) -> None:
        if ledger.is_blind:
            # Ask the leaders that have no allotment yet. They may have reported before the limit was known here or there, or not at all.
            asked = [node for node, known in self._nodes.items() if known.led and node not in ledger.allotments]
        else:
            asked = ledger.to_ask(cap, now_ms) if cap >= 0 else []
        for node in asked:
            self._asks.setdefault(node, {})[name] = None
