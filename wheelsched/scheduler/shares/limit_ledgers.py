"""The coordinator's accounts for one queue: each node's share of its concurrency cap, and the token bucket of its rate limit.

`limit_coordinator.py` states the rules that keep a queue within its limits.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from wheelsched.scheduler.limits.strict_rate import NEVER_STARTED, StrictTokenBucket
from wheelsched.scheduler.shares.limit_messages import TOKENS_MS, QueueLimitUsage

# If a cap is too small for all nodes, the slots that cannot be divided equally rotate. Each node keeps them this long.
TURN_MS: Final = 1_000
# The shortest interval between two requests for a node to report. The request is repeated because it may have been lost.
ASK_AGAIN_MS: Final = 200
# While other nodes are waiting for capacity, a report from a node that has enough goes stale after this long, because its jobs may have
# finished.
FRESH_MS: Final = 50
# A node whose jobs are blocked by a cap or rate reports more often than this, so an older report no longer counts as waiting.
WAITING_MS: Final = 1_500
# A node waits at least this long before asking for more tokens, so that they are granted in batches.
TOKENS_AGAIN_MS: Final = 20
# Outstanding tokens keep the bucket from refilling, so under a low rate a node reports this soon that it has used them.
TOKENS_USED_MS: Final = 50
# The tokens' lifetime by the coordinator's clock, with a margin because the two clocks' rates may differ by 10 %.
TOKENS_GONE_MS: Final = TOKENS_MS * 12 // 10
# A start that seems to precede a token's grant by less than this may still have used the token, because the nodes' clocks differ.
START_DOUBT_MS: Final = 5_000


class NodeLimitShare:
    """One node's share of one queue's cluster-wide limits, as recorded by the node that divides them.

    `open` maps each group in which the node may still be running jobs to the term in which the node led it. A group is removed once its
    leader in a later term has reported.
    """

    __slots__ = (
        "asked_at_ms",
        "dealt_at_ms",
        "epoch",
        "is_recalled",
        "led",
        "limit",
        "node",
        "open",
        "raised_at_ms",
        "ready",
        "reported_at_ms",
        "run_id",
        "tokens",
        "used",
    )

    def __init__(self, node: int) -> None:
        self.node = node
        self.run_id = self.epoch = -1
        self.led: dict[int, int] = {}
        self.open: dict[int, int] = {}
        self.limit = 0  # the highest allowance that the node may believe it has
        self.used = 0  # running and reserved jobs, as reported
        self.ready = 0
        self.is_recalled = False  # the last response told the node that others are waiting for its capacity
        self.tokens = 0  # the most tokens that the node may still hold
        self.reported_at_ms = self.dealt_at_ms = self.raised_at_ms = -1
        self.asked_at_ms = -ASK_AGAIN_MS

    @property
    def bound(self) -> int:
        """The most jobs that the node may be running."""
        return max(self.limit, self.used)

    @property
    def wants(self) -> int:
        return self.used + self.ready

    @property
    def is_backlogged(self) -> bool:
        """Whether the node has more ready jobs than it is allowed to start, even if it already has its fair share of the limit."""
        return self.ready > 0 and self.limit < self.wants


class _UnreportedJobs:
    """An upper bound on the jobs that may still be running in groups that a node has stopped leading.

    They count against the queue's concurrency limit until the groups' new leaders have reported their usage.
    """

    __slots__ = ("bound", "node", "open")

    def __init__(self, node: int, open_: dict[int, int], bound: int) -> None:
        self.node = node
        self.open = open_
        self.bound = bound


class QueueLimitLedger:
    """Tracks how one queue's limits are divided: each node's share of `max_concurrency`, and the token bucket of the rate limit."""

    def __init__(self, group_count: int, rate: float, began_at_ms: int, *, is_capped: bool) -> None:
        self._group_count = group_count
        self.is_capped = is_capped
        self.allotments: dict[int, NodeLimitShare] = {}
        self.residues: list[_UnreportedJobs] = []
        self.heard: dict[int, int] = {}  # group -> the latest term that was reported
        self._missing_asked_at_ms = -ASK_AGAIN_MS
        self._rate = rate
        self._bucket = 0.0
        self._filled_at_ms = began_at_ms + TOKENS_GONE_MS  # by then an earlier coordinator's tokens have expired

    @property
    def is_blind(self) -> bool:
        """Whether the number of running jobs in the cluster is unknown, because the leader of some group has not reported yet."""
        return len(self.heard) < self._group_count

    def total(self) -> int:
        """Return the most jobs that may be running in the cluster now."""
        return sum(allotment.bound for allotment in self.allotments.values()) + sum(residue.bound for residue in self.residues)

    # Recording reports.

    def leave(self, node: int, now_ms: int) -> None:
        """Remove the share of a node that no longer reports this queue. Jobs that it may have started still count against the limit."""
        allotment = self.allotments.pop(node, None)
        if allotment is not None and allotment.open and allotment.bound:
            self.residues.append(_UnreportedJobs(node, allotment.open, allotment.bound))

    def record(self, node: int, run_id: int, epoch: int, led: dict[int, int], entry: QueueLimitUsage, now_ms: int) -> NodeLimitShare | None:
        """Record a node's usage of this queue, and return its share. Return None if other nodes have taken over all its groups."""
        allotment = self.allotments.get(node)
        if allotment is None or (allotment.run_id, allotment.epoch) != (run_id, epoch):
            allotment = self._begin(node, run_id, epoch, led, entry, allotment)
            if allotment is None:
                return None
        allotment.limit = max(entry.allowance, 0)
        allotment.used = entry.running + entry.reserved
        allotment.ready = entry.ready
        self._note_tokens(allotment, entry, now_ms)
        allotment.reported_at_ms = now_ms
        allotment.asked_at_ms = -ASK_AGAIN_MS
        return allotment

    def _begin(
        self, node: int, run_id: int, epoch: int, led: dict[int, int], entry: QueueLimitUsage, before: NodeLimitShare | None
    ) -> NodeLimitShare | None:
        """Create and return a new record of a node's share of the queue's limits.

        This is needed on the node's first report, after it has restarted, and after it has gained or lost a group. `before` is its previous
        record. Jobs that may still be running in groups that it lost keep counting against the limit.

        Return None if other nodes have taken over all its groups.
        """
        if before is not None:
            # A group also counts as lost if it is reported with an older term, as in a delayed report from an earlier process run.
            lost = {group: term for group, term in before.open.items() if led.get(group, 0) < term}
            gained = any(before.led.get(group) != term for group, term in led.items())
            # One bound covered both the lost and the kept groups, and the kept groups' running jobs can only have decreased, so subtract
            # those. Do not subtract reserved jobs, which may belong to a lost group. Subtract nothing if the node gained groups, because
            # their running jobs came with them.
            left = 0 if gained or before.run_id != run_id else entry.running
            if lost and before.bound > left:
                self.residues.append(_UnreportedJobs(node, lost, before.bound - left))
            del self.allotments[node]
        for group, term in led.items():
            if term >= self.heard.get(group, 0):
                self.heard[group] = term
                self._supersede(node, group, term)
        self._sweep()
        open_ = {group: term for group, term in led.items() if self.heard[group] == term}
        if not open_:
            return None
        allotment = self.allotments[node] = NodeLimitShare(node)
        allotment.run_id, allotment.epoch, allotment.led, allotment.open = run_id, epoch, led, open_
        if before is not None:
            allotment.dealt_at_ms, allotment.raised_at_ms = before.dealt_at_ms, before.raised_at_ms
        return allotment

    def _supersede(self, node: int, group: int, term: int) -> None:
        """Note that `node` has reported as the leader of `group` in `term`.

        Its report includes all the group's running jobs, so the estimates kept for earlier leaders no longer need to cover this group.
        """
        for allotment in self.allotments.values():
            if allotment.open.get(group, term) < term:
                del allotment.open[group]
        for residue in self.residues:
            known = residue.open.get(group)
            # The same node in the same term is the same process leading again, and its report covers those jobs.
            if known is not None and (known < term or (known == term and residue.node == node)):
                del residue.open[group]

    def _sweep(self) -> None:
        for node in [node for node, allotment in self.allotments.items() if not allotment.open]:
            del self.allotments[node]
        self.residues = [residue for residue in self.residues if residue.open]

    # Granting allowances.

    def targets(self, cap: int, now_ms: int) -> dict[int, int]:
        """Divide the concurrency limit `cap` among the nodes, and return how many jobs each should be allowed to run at once.

        Each node gets what it wants if the limit permits, and otherwise an equal share. Spare capacity is divided equally too, so that a
        node can start a new job without first asking for capacity. The result is ordered by which node is next in line for a leftover slot.
        """
        lowest = min(allotment.bound for allotment in self.allotments.values())
        order = sorted(self.allotments, key=lambda node: self._rank(self.allotments[node], lowest, now_ms))
        targets = dict.fromkeys(order, 0)
        left = max(cap - sum(residue.bound for residue in self.residues), 0)
        left = _fill_evenly(targets, {node: min(self.allotments[node].wants, cap) for node in order}, left)
        for node in order:
            targets[node] += left // len(order)
        return targets

    @staticmethod
    def _rank(allotment: NodeLimitShare, lowest: int, now_ms: int) -> tuple[int, int, int]:
        """Return a sort key that decides which nodes get the leftover slots when a concurrency limit cannot be divided equally.

        The following order makes those slots rotate among the nodes:

        1. Nodes that got an extra slot within the last `TURN_MS`, so that they keep it.
        2. Nodes with the fewest slots (`lowest`), starting with the one that has waited longest for an increase.
        3. Nodes whose turn is over, ending with the one that has had its extra slot longest.

        A revoked slot still counts as its node's while the job in it runs. Otherwise that node would be granted it again in the meantime.
        """
        if allotment.bound <= lowest:
            return 1, allotment.raised_at_ms, allotment.node
        if now_ms - allotment.raised_at_ms < TURN_MS:
            return 0, allotment.raised_at_ms, allotment.node
        return 2, -allotment.raised_at_ms, allotment.node

    def give(self, allotment: NodeLimitShare, cap: int, now_ms: int) -> tuple[int, bool]:
        """Decide a node's new share of the concurrency limit `cap`, after the node has reported its usage.

        Return (how many jobs it may now run at once, whether other nodes are waiting for capacity).
        """
        held, free = allotment.limit, cap - self.total()
        if free < 0:
            # The cap was lowered, so no node may start a job until enough have finished.
            held = min(held, cap, max(allotment.bound + free, 0))
        if self.is_blind:
            return held, False
        target = self.targets(cap, now_ms)
        wanted = target[allotment.node]
        others = [other for other in self.allotments.values() if other is not allotment]
        is_wanted = any(other.is_backlogged for other in others)
        if wanted < held and (free < 0 or any(self._is_short(other, target) for other in others)):
            return wanted, is_wanted
        if free < 0 or wanted <= held:
            return held, is_wanted
        allotment.limit = max(held, min(wanted, allotment.bound + max(free - self._reserved_for_others(allotment, target, now_ms), 0)))
        if allotment.limit > held:
            allotment.raised_at_ms = now_ms
        return allotment.limit, is_wanted

    def _reserved_for_others(self, allotment: NodeLimitShare, targets: dict[int, int], now_ms: int) -> int:
        """Return how many free slots of the concurrency limit to withhold from a node, because other nodes come first.

        `allotment` is that node's share. `targets` has the number of slots that each node should get, in order of precedence. Slots are
        kept for each earlier node that is below its target. Such a node gets them when it next reports, which it is asked to do.
        """
        ahead = 0
        for node, target in targets.items():  # in the order of `_rank`
            other = self.allotments[node]
            if other is allotment:
                break
            if self._is_short(other, targets) and now_ms - other.reported_at_ms <= WAITING_MS:
                ahead += max(target - other.bound, 0)
        return ahead

    @staticmethod
    def _is_short(allotment: NodeLimitShare, targets: dict[int, int]) -> bool:
        return allotment.ready > 0 and allotment.limit < targets[allotment.node]

    def to_ask(self, cap: int, now_ms: int) -> list[int]:
        """Return the nodes that should be asked to report their usage again, so that the concurrency limit can be redistributed.

        A node is asked if other nodes want its capacity, or if there is free capacity for it.
        """
        if self.is_blind or not self.allotments:
            return []
        targets, free = self.targets(cap, now_ms), cap - self.total()
        short = [node for node, allotment in self.allotments.items() if self._is_short(allotment, targets)]
        backlogged = [node for node, allotment in self.allotments.items() if allotment.is_backlogged]
        asked = []
        for node, allotment in self.allotments.items():
            if now_ms - allotment.asked_at_ms < ASK_AGAIN_MS:
                continue
            is_over = allotment.limit > targets[node] and (free < 0 or any(other != node for other in short))
            # A backlogged node uses all of its allowance, so its report does not go stale.
            is_old = allotment.bound > 0 and now_ms - allotment.reported_at_ms >= FRESH_MS and backlogged and node not in backlogged
            # A node that does not know that others are waiting would report a finished job only at its next renewal.
            is_unnotified = allotment.bound > 0 and not allotment.is_recalled and any(other != node for other in backlogged)
            # A node that would get none of the free slots must not be asked, or it would report over and over until the others take them.
            would_gain = node in short and free > self._reserved_for_others(allotment, targets, now_ms)
            if is_over or is_old or is_unnotified or would_gain:
                allotment.asked_at_ms = now_ms
                asked.append(node)
        return asked

    def groups_to_ask(self, now_ms: int) -> set[int]:
        """Return the groups whose leaders must report before the whole limit can be granted, unless they have just been asked."""
        if not (self.is_blind or self.residues) or now_ms - self._missing_asked_at_ms < ASK_AGAIN_MS:
            return set()
        self._missing_asked_at_ms = now_ms
        unheard = set(range(self._group_count)) - self.heard.keys()
        return unheard.union(*(residue.open for residue in self.residues))

    # The rate.

    def set_rate(self, rate: float, now_ms: int) -> None:
        if rate != self._rate:
            self._rate = rate
            self._bucket, self._filled_at_ms = max(rate, 1.0), max(now_ms, self._filled_at_ms)

    def _note_tokens(self, allotment: NodeLimitShare, entry: QueueLimitUsage, now_ms: int) -> None:
        self._fill(now_ms)
        allotment.tokens = entry.tokens + entry.reserved
        self._bucket += entry.returned

    def _fill(self, now_ms: int) -> None:
        out = 0
        for allotment in self.allotments.values():
            if now_ms - allotment.reported_at_ms > TOKENS_GONE_MS:
                allotment.tokens = 0
            out += allotment.tokens
        if now_ms > self._filled_at_ms:
            self._bucket += self._rate * (now_ms - self._filled_at_ms) / 1000
            self._filled_at_ms = now_ms
        self._bucket = max(min(self._bucket, max(self._rate, 1.0) - out), 0.0)

    def deal(self, allotment: NodeLimitShare, unused: int, allowance: int, now_ms: int) -> tuple[int, int]:
        """Grant rate limit tokens to a node that has just reported its usage.

        Return (tokens granted, milliseconds until the node should ask again). The time is 0 if it need not ask. `unused` is how many tokens
        the node still holds, and `allowance` is how many jobs it may run at once.

        Unused tokens expire. So if the queue also has a concurrency limit, a node normally gets only as many as it has free slots for. It
        may get more while the bucket is over half full, because tokens are then not scarce.
        """
        if self._rate <= 0:
            return 0, 0
        self._fill(now_ms)
        wanted = allotment.ready - unused
        if wanted <= 0:
            return 0, 0
        tokens = min(self._share(allotment, unused, allowance, self._bucket, max(self._rate, 1.0), now_ms), wanted)
        if tokens:
            self._bucket -= tokens
            allotment.tokens += tokens
            allotment.dealt_at_ms = now_ms
        if tokens == wanted:
            return tokens, 0
        if tokens and self._rate * TOKENS_USED_MS < 1000:
            return tokens, TOKENS_USED_MS
        missing = max(1 - self._bucket, 0.0)
        return tokens, max(TOKENS_AGAIN_MS, int(missing * 1000 / self._rate) + 1)

    def _share(self, allotment: NodeLimitShare, unused: int, allowance: int, available: float, burst: float, now_ms: int) -> int:
        """Return how many of the available tokens a node may have."""
        waiting = [other for other in self.allotments.values() if other is allotment or self._can_use_tokens(other, now_ms)]
        tokens = int(available) // len(waiting)
        if not tokens and available >= 1 and allotment.dealt_at_ms <= min(other.dealt_at_ms for other in waiting):
            tokens = 1
        if self.is_capped:
            spare = int(available - burst / 2) if allowance else 0
            tokens = min(tokens, max(allowance - allotment.used - unused, spare, 0))
        return tokens

    def _can_use_tokens(self, allotment: NodeLimitShare, now_ms: int) -> bool:
        has_slot = not self.is_capped or allotment.limit > allotment.used
        return has_slot and allotment.ready > 0 and now_ms - allotment.reported_at_ms <= WAITING_MS


class StrictRateLedger(QueueLimitLedger):
    """Tracks how a queue's limits are divided among the nodes, for a queue with a strict rate limit.

    A strict limit bounds when jobs actually start, so a granted rate token is never assumed to have expired. It counts against the limit
    until its node reports it as used or returned, or until other nodes lead all of that node's groups.

    A new ledger grants no tokens until every group's leader has reported. Its token bucket then starts as if it had been empty when the
    most recent job started. The same rule replaces tokens that were lost with a message or a leadership, and so started no job.
    """

    def __init__(self, group_count: int, rate: float, burst: float, *, is_capped: bool) -> None:
        super().__init__(group_count, rate, 0, is_capped=is_capped)
        self._burst = burst
        self._strict: StrictTokenBucket | None = None
        self._last_start_ms: int | None = None  # monotonic, from the reports so far
        self._inherited_until_ms: int | None = None  # when a node last held tokens of an earlier coordinator
        self._out_since_ms: int | None = None  # since when tokens have been out, unless it is known what became of all of them
        self._may_return: set[int] | None = None  # the nodes that were granted tokens since lost ones were replaced; None for all

    def set_strict_rate(self, rate: float, burst: float, now_ms: int) -> None:
        """Change the rate and burst of the token bucket. The tokens that accrued until `now_ms` are first added at the old rate."""
        self._fill(now_ms)
        self._rate, self._burst = rate, burst
        if self._strict is not None:
            self._strict.rate_per_s, self._strict.burst = rate, burst

    def leave(self, node: int, now_ms: int) -> None:
        self._fill(now_ms)
        super().leave(node, now_ms)

    def _note_tokens(self, allotment: NodeLimitShare, entry: QueueLimitUsage, now_ms: int) -> None:
        allotment.tokens = entry.tokens + entry.reserved
        if entry.idle_ms is not None and entry.idle_ms != NEVER_STARTED:
            at_ms = now_ms - entry.idle_ms
            self._last_start_ms = at_ms if self._last_start_ms is None else max(self._last_start_ms, at_ms)
        if self._strict is None:
            self._fill(now_ms)
            if not self.is_blind:
                self._strict = self._bucket_emptied_at((self._last_start_ms, self._inherited_until_ms), now_ms)
            return
        if self._may_return is None or allotment.node in self._may_return:
            self._strict.tokens += entry.returned
        self._replace_lost_tokens(self._strict, now_ms)

    def _bucket_emptied_at(self, times_ms: Iterable[int | None], now_ms: int) -> StrictTokenBucket:
        """Return a bucket that was empty at the latest of these times, or a full one if all are None."""
        idle_ms = min((now_ms - at_ms for at_ms in times_ms if at_ms is not None), default=NEVER_STARTED)
        return StrictTokenBucket(self._rate, self._burst, now_ms, idle_ms)

    def _replace_lost_tokens(self, bucket: StrictTokenBucket, now_ms: int) -> None:
        """Refill the bucket if the reports prove that the tokens which were out are gone, and have started no job.

        Otherwise one lost response would delay a job by a whole interval, which may be a day.
        """
        shares = self.allotments.values()
        if self._out_since_ms is None or any(share.tokens for share in shares):
            return
        if len({group for share in shares for group in share.open}) < self._group_count:
            return  # a group is changing hands, and only its next leader can tell whether a job has started there
        out_since_ms, self._out_since_ms = self._out_since_ms, None
        if self._last_start_ms is not None and self._last_start_ms > out_since_ms - START_DOUBT_MS:
            return
        accrued = self._bucket_emptied_at((self._last_start_ms,), now_ms).tokens
        if accrued > bucket.tokens:
            bucket.tokens = accrued
            self._may_return = set()  # a former leader may come back with a token that has now been replaced

    def _fill(self, now_ms: int) -> None:
        out = sum(allotment.tokens for allotment in self.allotments.values())
        if out and self._out_since_ms is None:
            self._out_since_ms = now_ms
        if self._strict is not None:
            self._strict.fill(now_ms, out)
        elif out:
            self._inherited_until_ms = now_ms  # they may be used at any moment

    def deal(self, allotment: NodeLimitShare, unused: int, allowance: int, now_ms: int) -> tuple[int, int]:
        wanted, bucket = allotment.ready - unused, self._strict
        if wanted <= 0:
            return 0, 0
        if bucket is None:
            return 0, TOKENS_USED_MS
        self._fill(now_ms)
        tokens = min(self._share(allotment, unused, allowance, bucket.whole_tokens, bucket.burst, now_ms), wanted)
        if tokens:
            if self._out_since_ms is None:
                self._out_since_ms = now_ms
            if self._may_return is not None:
                self._may_return.add(allotment.node)
            bucket.tokens -= tokens
            allotment.tokens += tokens
            allotment.dealt_at_ms = now_ms
        if tokens == wanted:
            return tokens, 0
        # With a small burst, every millisecond that a token waits in a full bucket is lost to the rate.
        is_urgent = not bucket.whole_tokens and bucket.burst * 1000 < 2 * TOKENS_AGAIN_MS * self._rate
        return tokens, bucket.wait_ms() if is_urgent else max(bucket.wait_ms(), TOKENS_AGAIN_MS)


def _fill_evenly(targets: dict[int, int], wants: dict[int, int], left: int) -> int:
    """Divide `left` slots evenly among the nodes by adding them to `targets`, and return how many slots remain.

    No node is raised above its number in `wants`. Nodes that come first in `targets` get the slots that cannot be divided equally.
    """
    unserved = [node for node in targets if wants[node] > targets[node]]
    while unserved and left:
        level = max(left // len(unserved), 1)
        for node in unserved:
            added = min(level, wants[node] - targets[node], left)
            targets[node] += added
            left -= added
        unserved = [node for node in unserved if wants[node] > targets[node]]
    return left
