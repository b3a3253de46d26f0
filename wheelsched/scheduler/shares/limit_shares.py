"""This node's share of the cluster-wide concurrency caps and rate limits, obtained from the coordinator (`limit_coordinator.py`).

The coordinator is the leader of the meta group, because every node knows that leader and queue settings reach it first. For each queue with
a cap or rate, a node reports its running jobs, ready jobs and current allowance:

- immediately, if a job is blocked by the limit or the coordinator asks;
- every second while jobs are blocked, and within a second of any other change;
- for all such queues at once, if the node gains or loses a group or the coordinator changes.

Queues without limits are ignored here. A tenant's cap is reported under an empty queue name.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.routing.router import LeaderRouter, Request
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import NotLeader
from wheelsched.model.keys import META_GROUP
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.scheduler.limits.queue_limits import StartLimits
from wheelsched.scheduler.limits.rate_limits import GrantedRate
from wheelsched.scheduler.remote.offers import RPC_ERRORS
from wheelsched.scheduler.shares.limit_coordinator import LimitCoordinator, Name
from wheelsched.scheduler.shares.limit_ledgers import TOKENS_AGAIN_MS
from wheelsched.scheduler.shares.limit_messages import (
    DONE,
    TOKENS_MS,
    LimitUsageReport,
    QueueLimitShareGrant,
    QueueLimitSharesResponse,
    QueueLimitUsage,
)

RENEW_MS: Final = 1_000
# A response takes only one round trip, so a request that takes this long is presumed lost and is repeated.
REQUEST_TIMEOUT_MS: Final = 500
# The pause after a failed report, and while there is no coordinator or this node's leadership of a group is in doubt.
RETRY_MS: Final = 50
# Jobs that finish while the node is over its allowance are batched for this long into one report.
FREED_MS: Final = 5
READY_MAX: Final = 1 << 20
# The most queues in one report; the rest go in the next. At about 200 bytes for a long name, this fits in a frame several times over.
ENTRIES_MAX: Final = 5_000

REPORT_USE: Final[Rpc[QueueLimitSharesResponse]] = Rpc("report_use", tuple[LimitUsageReport], QueueLimitSharesResponse, is_safe=True)
ASK_REPORT: Final[Rpc[None]] = Rpc("ask_report", tuple[list[tuple[str, str]]], None, is_safe=True)


@dataclass(slots=True)
class _ReportedQueueUsage:
    """What this node last reported about its usage of a queue's cluster-wide concurrency or rate limit.

    `reported_used`: the running and reserved jobs in the last acknowledged report, or -1 if there is none.
    `unmet`: how many of the ready jobs in that report could not start with the share of the limit that was granted in response.
    """

    reported_used: int = -1
    reported_ready: int = 0
    unmet: int = 0
    was_blocked: bool = False  # the limit has blocked a job since the last report
    tokens_again_ms: int = 0  # monotonic time before which the coordinator has no more tokens
    holds_strict_tokens: bool = False  # the coordinator counts strict tokens as held here until they are reported


@dataclass(frozen=True, slots=True)
class LimitShareStatistics:
    """Counters for this node's part in enforcing cluster-wide queue limits.

    `queues`: queues that have a concurrency or rate limit.
    `reports`: usage reports sent since the process started, to the node that divides the limits.
    `unanswered`: reports that got no response.
    """

    queues: int
    reports: int
    unanswered: int
    is_coordinator: bool


class LimitShareClient:
    """Obtains this node's share of each queue's cluster-wide concurrency and rate limits.

    It reports the node's usage to the *coordinator*, the node that divides the limits. The response has an *allowance*, which is how many
    jobs this node may run at once, and rate tokens.

    It implements `scheduler.limits.LimitSharingHook`, and hosts the `LimitCoordinator` while this node leads the meta group. `request`
    sends an RPC, as in `LeaderRouter`.
    """

    def __init__(
        self, dispatcher: Dispatcher, replicas: MultiRaft, leaders: LeaderRouter, request: Request, clock: Clock, rng: Rng
    ) -> None:
        self._dispatcher = dispatcher
        self._replicas = replicas
        self._request = request
        self._leaders = leaders
        self._clock = clock
        self._rng = rng
        self._own_id = replicas.node_id
        self._run_id = rng.getrandbits(62)
        self._number = 0
        self._epoch = 0
        self._led: list[int] = []  # the data groups led in this epoch
        self._reported_epoch = -1  # the epoch of the last full report that was accepted
        self._token = 0
        self._coordinator_id = 0
        self._coordinator: LimitCoordinator | None = None  # set only while this node is the coordinator
        self._uses: dict[StartLimits, _ReportedQueueUsage] = {}
        self._due: dict[StartLimits, int] = {}  # when each queue must next be reported
        self._wake = asyncio.Event()
        self._tasks: asyncio.TaskGroup | None = None
        self._reports = self._unanswered = 0
        self._dispatcher.queues.share(self)
        leaders.serve(REPORT_USE, self.on_report, with_sender=True)
        leaders.serve(ASK_REPORT, self.on_ask)

    def statistics(self) -> LimitShareStatistics:
        return LimitShareStatistics(len(self._uses), self._reports, self._unanswered, self._coordinator is not None)

    def is_waiting(self, limits: StartLimits) -> bool:
        use = self._uses.get(limits)
        return use is not None and (use.unmet > 0 or use.was_blocked)

    # Callbacks from the queues and groups.

    def on_settings(self, limits: StartLimits) -> None:
        if limits.max_concurrency < 0 and limits.rate_per_s < 0:
            if self._coordinator is not None:
                self._coordinator.forget(*limits.key)
            if self._uses.pop(limits, None) is not None:
                self._due.pop(limits, None)
                limits.allowance, limits.is_recalled = 0, False
            return
        use = self._uses.setdefault(limits, _ReportedQueueUsage())
        use.reported_used = -1
        use.tokens_again_ms = 0
        if limits.max_concurrency < 0:
            limits.allowance, limits.is_recalled = 0, False
        self._report_in(limits, 0)

    def on_no_capacity(self, limits: StartLimits) -> None:
        use = self._uses.get(limits)
        if use is None:
            return
        use.was_blocked = True
        # Report blocked jobs only once, because the coordinator then asks when capacity is free. Ask for tokens when some may be available.
        if not use.unmet or use.reported_used < 0:
            self._report_in(limits, 0)
        elif limits.rate_per_s >= 0 and _tokens(limits) < 1:
            self._report_at(limits, use.tokens_again_ms)

    def on_freed(self, limits: StartLimits) -> None:
        use = self._uses.get(limits)
        if use is None:
            return
        used = limits.running + limits.reserved
        # The coordinator also holds capacity for the jobs reported as ready. So report when those have finished, even if the running count
        # has not dropped.
        if (limits.allowance <= used < use.reported_used) or (not limits.wanting_count and used < use.reported_used + use.reported_ready):
            self._report_in(limits, FREED_MS)

    def on_started(self, limits: StartLimits) -> None:
        if limits in self._uses:
            self._report_in(limits, TOKENS_AGAIN_MS if _tokens(limits) else 0)

    def on_leadership_changed(self) -> None:
        """Update this node's part in the cluster-wide queue limits after a change of leadership.

        If the node has gained or lost a group, it gives up its shares of all limits, because they were granted for the groups that it led
        before. It also starts or stops dividing the limits among the nodes, which is the task of the meta group's leader.
        """
        if self._led != self._dispatcher.led:
            self._led = list(self._dispatcher.led)
            self._epoch += 1
            for limits in self._uses:
                limits.begin_epoch()
        is_coordinator = self._replicas.leads(META_GROUP)
        if is_coordinator and self._coordinator is None:
            self._begin_coordinating()  # even with no limited queue, so that a later rate need not wait for old tokens to expire
            for node in self._leaders.peers() if self._uses else ():
                self._spawn(self._ask(node, ()))  # prompts a full report, if the node sees that the leader has changed
        elif not is_coordinator:
            self._coordinator = None
        self._wake.set()

    def _begin_coordinating(self) -> LimitCoordinator:
        token, leaders = self._rng.getrandbits(62) | 1, self._leaders
        self._coordinator = LimitCoordinator(
            token, leaders.group_count, self._limits, self._clock.mono_ms(), self._burst, leaders.leader_of
        )
        return self._coordinator

    def _report_in(self, limits: StartLimits, in_ms: int) -> None:
        self._report_at(limits, self._clock.mono_ms() + in_ms)

    def _report_at(self, limits: StartLimits, at_ms: int) -> None:
        if at_ms < self._due.get(limits, 1 << 62):
            self._due[limits] = at_ms
            self._wake.set()

    # RPCs from other nodes.

    def on_report(self, sender: int, report: LimitUsageReport) -> QueueLimitSharesResponse:
        """Process a node's report of its usage of queue limits, and return its new shares of them.

        Only the meta group's leader divides the limits. Raise `NotLeader` if this node is not that leader right now.
        """
        if not self._replicas.leads(META_GROUP):
            self._coordinator = None
            raise NotLeader("another node allocates the queue limits", leader=self._replicas.leader_of(META_GROUP))
        coordinator = self._coordinator or self._begin_coordinating()
        answer = coordinator.on_report(sender, report, self._clock.mono_ms())
        for node, names in coordinator.take_asks().items():
            if node == self._own_id:
                self.on_ask(names)
            else:
                self._spawn(self._ask(node, names))
        return answer

    def _limits(self, tenant: str, name: str) -> tuple[int, float]:
        limits = self._dispatcher.queues.limits(tenant, name)
        return (-1, -1.0) if limits is None else (limits.max_concurrency, limits.rate_per_s)

    def _burst(self, tenant: str, name: str) -> float:
        limits = self._dispatcher.queues.limits(tenant, name)
        return 0 if limits is None else limits.strict_burst

    async def _ask(self, node: int, names: Sequence[Name]) -> None:
        with suppress(*RPC_ERRORS):  # the node is asked again for as long as jobs wait for its report
            await self._request(node, ASK_REPORT.name, ASK_REPORT.encode((list(names),)), REQUEST_TIMEOUT_MS)

    def on_ask(self, names: Sequence[Name]) -> None:
        """Schedule an immediate usage report for the named queues, because the node that divides their limits has asked for one."""
        for name in names:
            limits = self._dispatcher.queues.limits(*name)
            if limits is not None and limits in self._uses:
                self._report_in(limits, 0)
        self._wake.set()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        if self._tasks is None:
            work.close()
        else:
            self._tasks.create_task(work, name="ask for reports")

    # Reporting to the coordinator.

    async def run(self) -> None:
        """Report this node's usage of queue limits to the node that divides them, whenever a report is due, until cancelled."""
        async with asyncio.TaskGroup() as self._tasks:
            try:
                renew_at_ms = 0
                while True:
                    now_ms = self._clock.mono_ms()
                    if now_ms >= renew_at_ms:
                        renew_at_ms = now_ms + RENEW_MS
                        self._renew(now_ms)
                    self._wake.clear()
                    pause_ms = await self._report_what_is_due()
                    await asyncio.sleep(0)  # yield, because nothing above awaits if this node is the coordinator
                    now_ms = self._clock.mono_ms()
                    if pause_ms:
                        await self._clock.sleep_until(now_ms + pause_ms)
                    elif not self._uses:
                        await self._wake.wait()
                    elif (next_ms := min([renew_at_ms, *self._due.values()])) > now_ms:
                        with suppress(TimeoutError):
                            async with asyncio.timeout((next_ms - now_ms) / 1000):
                                await self._wake.wait()
            finally:
                self._tasks = None

    def _renew(self, now_ms: int) -> None:
        """Schedule a report for each queue whose usage has changed, that has jobs blocked by its limit, or that holds rate tokens."""
        for limits, use in self._uses.items():
            used = limits.running + limits.reserved
            if used != use.reported_used or use.unmet or use.was_blocked or _tokens(limits) or use.holds_strict_tokens:
                self._report_at(limits, now_ms)

    async def _report_what_is_due(self) -> int:
        """Send one report if any queue is due, and return how many milliseconds to pause before the next."""
        now_ms = self._clock.mono_ms()
        coordinator = self._replicas.leader_of(META_GROUP)
        is_new = self._reported_epoch != self._epoch or coordinator != self._coordinator_id
        if is_new:
            self._due = dict.fromkeys(self._uses, now_ms)
        due = [limits for limits, at_ms in self._due.items() if at_ms <= now_ms][:ENTRIES_MAX]
        if not due:
            return 0
        led = self._dispatcher.led
        if not coordinator or not all(self._replicas.leads(group) for group in led):
            return RETRY_MS
        epoch, self._number, self._reports = self._epoch, self._number + 1, self._reports + 1
        was_blocked = [limits for limits in due if self._uses[limits].was_blocked]
        led_terms = [(group, self._replicas.term_of(group)) for group in led] if is_new else None
        entries = [self._queue_report(limits) for limits in due]
        report = LimitUsageReport(self._token, self._run_id, self._number, epoch, led_terms, entries)
        for limits in due:
            self._due.pop(limits, None)
            self._uses[limits].was_blocked = False
        try:
            answer = await self._send_report(coordinator, report)
        except RPC_ERRORS:
            self._unanswered += 1
            self._report_again(due, was_blocked)
            return RETRY_MS
        if answer.result != DONE:
            is_known = answer.token == self._token and coordinator == self._coordinator_id
            self._token, self._coordinator_id, self._reported_epoch = answer.token, coordinator, -1
            self._report_again(due, was_blocked)
            # If the same coordinator has just rejected a full report, retrying immediately would not help.
            return RETRY_MS if is_known and is_new else 0
        self._coordinator_id = coordinator
        if epoch == self._epoch:
            self._reported_epoch = epoch
            for limits, entry, given in zip(due, entries, answer.given, strict=True):
                if limits in self._uses:
                    self._apply_allowance(limits, entry, given, now_ms)
        return 0

    def _report_again(self, due: Sequence[StartLimits], was_blocked: Sequence[StartLimits]) -> None:
        for limits in due:
            if limits in self._uses:
                self._report_in(limits, 0)
        for limits in was_blocked:
            if limits in self._uses:
                self._uses[limits].was_blocked = True

    async def _send_report(self, coordinator: int, report: LimitUsageReport) -> QueueLimitSharesResponse:
        if coordinator == self._own_id:
            return self.on_report(coordinator, report)
        return REPORT_USE.decode_result(await self._request(coordinator, REPORT_USE.name, REPORT_USE.encode((report,)), REQUEST_TIMEOUT_MS))

    def _queue_report(self, limits: StartLimits) -> QueueLimitUsage:
        use, rate = self._uses[limits], _granted(limits)
        is_wanted = use.was_blocked or limits.has_demand
        ready = min(limits.wanting_count, READY_MAX) if is_wanted and not limits.paused else 0
        returned = rate.take_unused() if rate is not None and not ready else 0
        tokens = _tokens(limits)
        allowance = limits.allowance if limits.max_concurrency >= 0 else -1
        returned += rate.take_expired() if rate is not None and limits.strict_burst else 0
        idle_ms = limits.idle_ms() if limits.strict_burst else None
        return QueueLimitUsage(*limits.key, allowance, limits.running, limits.reserved, ready, tokens, returned, idle_ms)

    def _apply_allowance(self, limits: StartLimits, entry: QueueLimitUsage, given: QueueLimitShareGrant, sent_at_ms: int) -> None:
        """Apply this node's newly granted share of a queue's limits, and hand out the jobs that may now start."""
        use = self._uses[limits]
        if not given.is_limited:
            use.reported_used = -1  # reported again in a second
            return
        use.reported_used, use.reported_ready, use.unmet = entry.running + entry.reserved, entry.ready, 0
        if limits.max_concurrency >= 0:
            use.unmet = max(use.reported_used + entry.ready - given.allowance, 0)
            limits.allowance = given.allowance
            limits.is_recalled = given.is_wanted or given.allowance < limits.running + limits.reserved
            if given.allowance < entry.allowance:
                self._report_in(limits, 0)  # confirm the reduction, so that the coordinator can reassign the capacity
            elif limits.is_recalled:
                self.on_freed(limits)  # jobs may have finished while the request was in flight
        if (rate := _granted(limits)) is not None:
            use.unmet = max(use.unmet, entry.ready - entry.tokens - given.tokens)
            is_strict = entry.idle_ms is not None
            use.holds_strict_tokens = is_strict and entry.tokens + entry.reserved + given.tokens > 0
            if given.tokens and (is_strict or not limits.strict_burst):  # the rate may have become strict since the report
                rate.grant(given.tokens, sent_at_ms + TOKENS_MS)
            use.tokens_again_ms = self._clock.mono_ms() + given.again_ms
            if given.again_ms:
                self._report_at(limits, use.tokens_again_ms)
        if limits.wanting_count:
            self._dispatcher.claims.serve_limited(limits)


def _granted(limits: StartLimits) -> GrantedRate | None:
    return limits.rate if isinstance(limits.rate, GrantedRate) else None


def _tokens(limits: StartLimits) -> int:
    return 0 if limits.rate is None else limits.rate.available(0)
