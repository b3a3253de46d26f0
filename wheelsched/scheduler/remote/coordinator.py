"""How the cap and the rate of a queue are shared out among the nodes of a cluster: what they report, and the sums.

`max_concurrency` bounds what runs in all groups together, and each group is led by a node of its own. So one node, the *coordinator*, hands
out *allowances*: so many jobs of the queue may a node have running in the groups it leads. `Coordinator` is that node's book. It knows no
clock and no network; others carry the reports.

`cap_holds`: at no instant do more jobs of a queue run than its cap, whatever is lost, dies, or leads. No time-out is needed for that:

- An allowance is good for the very groups, in the very terms, that the node led when it reported them. With every group won or lost a new
  *epoch* of the node begins, and it starts nothing of a capped queue until it has reported again. So what a node may still start is known
  from its groups.
- A node reports, and waits for the answer or gives it up for good, before it reports again. So whatever it says it holds is all it holds.
- An allowance that was lowered counts as it was until the node says that it heard so; and what runs beyond it counts until it ends.
- Of a node that is silent everything counts that it may have started, until all groups that it led have been reported by leaders of later
  terms: those know what runs there, for their logs hold every claim that will ever count, and the silent one can add none.
- A coordinator gives out nothing new until every group was reported by its leader, after it became the coordinator; and only while nobody
  else can be it. Whatever an earlier one gave is among what is reported then, or cannot be used any more. Meanwhile what nodes hold stays
  good.

Of a rate, whole tokens are handed out. They come from one bucket, which never holds more than a second's worth together with those that
are out; a second after it asked a node drops what it has left, and so the next coordinator begins with an empty bucket. A strict rate
relies on no time-out: see `_StrictLedger`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from wheelsched.scheduler.strict_rate import NEVER_STARTED, StrictBucket

Name = tuple[str, str]  # (tenant, queue)
Limits = Callable[[str, str], tuple[int, float]]  # max_concurrency and rate_per_s of a queue, below 0 for none

# Where a cap is too small for all, the places that cannot be divided go from node to node; each keeps them for so long.
TURN_MS: Final = 1_000
# A node is asked to report again after this long at the soonest: the question may have been lost.
ASK_AGAIN_MS: Final = 200
# What a node with room enough reported is believed for so long while others have jobs that wait for some: it may be done with its own.
FRESH_MS: Final = 50
# A node whose jobs wait for room or a rate reports it more often than that.
WAITING_MS: Final = 1_500
# Tokens come in batches: a node that could use more asks no sooner.
TOKENS_AGAIN_MS: Final = 20
# Tokens that are out keep the bucket from filling. So under a low rate a node reports this soon that it has used them.
TOKENS_USED_MS: Final = 50
# How long a node may use the tokens that it was given, from when it asked.
TOKENS_MS: Final = 1_000
# The same by the clock of the coordinator, which may part from the node's by 10 %.
TOKENS_GONE_MS: Final = TOKENS_MS * 12 // 10

DONE: Final = 0
REPORT_ALL: Final = 1  # the coordinator knows too little of the node, or is another one
LATE: Final = 2  # nobody waits for this answer any more


class QueueReport(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One queue on one node: its allowance, the jobs that run in its groups, those that may be on their way there, and how many more it
    could start. `allowance` below 0: the node knows of no cap. `tokens`: of the rate, unused; `returned`: no longer wanted.
    `idle_ms`: since the last start in its groups, or `NEVER_STARTED`; None if it knows of no strict rate."""

    tenant: str
    queue: str
    allowance: int
    running: int
    reserved: int
    ready: int
    tokens: int = 0
    returned: int = 0
    idle_ms: int | None = None


class UsageReport(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What a node reports. `token`: the coordinator's, as it was last heard of; `run_id`: which life of the process it is;
    `epoch`: counts up
    with every group won or lost, and those are in `led` with their terms; None: as reported before. With `led` come all queues
    that have a cap or a rate."""

    token: int
    run_id: int
    number: int
    epoch: int
    led: list[tuple[int, int]] | None
    entries: list[QueueReport]


class QueueAllowance(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The allowance from now on, and tokens to add. `again_ms`: when to ask for more of those, 0 for not. `is_wanted`: other nodes have
    jobs waiting for what this one may free. `is_limited` False: coordinator and node do not know of the same limit, for
    settings reach one before the other; ask again."""

    allowance: int
    is_wanted: bool = False
    tokens: int = 0
    again_ms: int = 0
    is_limited: bool = True


class AllowanceResponse(msgspec.Struct, array_like=True, frozen=True, gc=False):
    token: int
    result: int
    given: list[QueueAllowance]


class _Allotment:
    """What one node may have running of a queue. `open`: the groups it led that no later leader has reported."""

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
        self.limit = 0  # the highest it may take its allowance to be
        self.used = 0  # running or under way, as reported
        self.ready = 0
        self.is_recalled = False  # its last answer said that others wait for what it may free
        self.tokens = 0  # the most it may have left
        self.reported_at_ms = self.dealt_at_ms = self.raised_at_ms = -1
        self.asked_at_ms = -ASK_AGAIN_MS

    @property
    def bound(self) -> int:
        return max(self.limit, self.used)

    @property
    def wants(self) -> int:
        return self.used + self.ready

    @property
    def is_backlogged(self) -> bool:
        """It has jobs that found no room, be it its turn or not."""
        return self.ready > 0 and self.limit < self.wants


class _Residue:
    """What may run in groups that a node led, and that nobody has reported since."""

    __slots__ = ("bound", "node", "open")

    def __init__(self, node: int, open_: dict[int, int], bound: int) -> None:
        self.node = node
        self.open = open_
        self.bound = bound


class _Ledger:
    """One queue."""

    def __init__(self, group_count: int, rate: float, began_at_ms: int, *, is_capped: bool) -> None:
        self._group_count = group_count
        self.is_capped = is_capped
        self.allotments: dict[int, _Allotment] = {}
        self.residues: list[_Residue] = []
        self.heard: dict[int, int] = {}  # group -> the latest term that was reported
        self._rate = rate
        self._bucket = 0.0
        self._filled_at_ms = began_at_ms + TOKENS_GONE_MS  # when what an earlier coordinator gave has run out

    @property
    def is_blind(self) -> bool:
        return len(self.heard) < self._group_count

    def total(self) -> int:
        """The most that may run now."""
        return sum(allotment.bound for allotment in self.allotments.values()) + sum(residue.bound for residue in self.residues)

    # What is reported.

    def leave(self, node: int, now_ms: int) -> None:
        """The node reports nothing of the queue any more."""
        allotment = self.allotments.pop(node, None)
        if allotment is not None and allotment.open and allotment.bound:
            self.residues.append(_Residue(node, allotment.open, allotment.bound))

    def record(self, node: int, run_id: int, epoch: int, led: dict[int, int], entry: QueueReport, now_ms: int) -> _Allotment | None:
        """What a node reports; None where it leads nothing that others have not taken over."""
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
        self, node: int, run_id: int, epoch: int, led: dict[int, int], entry: QueueReport, before: _Allotment | None
    ) -> _Allotment | None:
        """A allotment for another epoch."""
        if before is not None:
            # Of an earlier term where a report of an earlier life comes late.
            lost = {group: term for group, term in before.open.items() if led.get(group, 0) < term}
            gained = any(before.led.get(group) != term for group, term in led.items())
            # What it lost and what is left were under one bound, and what is left can only have become less since. Jobs under way are not
            # taken off: they may be on their way into what was lost. Nor is anything where it won groups: what runs there came with them.
            left = 0 if gained or before.run_id != run_id else entry.running
            if lost and before.bound > left:
                self.residues.append(_Residue(node, lost, before.bound - left))
            del self.allotments[node]
        for group, term in led.items():
            if term >= self.heard.get(group, 0):
                self.heard[group] = term
                self._supersede(node, group, term)
        self._sweep()
        open_ = {group: term for group, term in led.items() if self.heard[group] == term}
        if not open_:
            return None
        allotment = self.allotments[node] = _Allotment(node)
        allotment.run_id, allotment.epoch, allotment.led, allotment.open = run_id, epoch, led, open_
        if before is not None:
            allotment.dealt_at_ms, allotment.raised_at_ms = before.dealt_at_ms, before.raised_at_ms
        return allotment

    def _supersede(self, node: int, group: int, term: int) -> None:
        for allotment in self.allotments.values():
            if allotment.open.get(group, term) < term:
                del allotment.open[group]
        for residue in self.residues:
            known = residue.open.get(group)
            # In the same term it is the same process that leads again, and reports everything itself.
            if known is not None and (known < term or (known == term and residue.node == node)):
                del residue.open[group]

    def _sweep(self) -> None:
        for node in [node for node, allotment in self.allotments.items() if not allotment.open]:
            del self.allotments[node]
        self.residues = [residue for residue in self.residues if residue.open]

    # What is given.

    def targets(self, cap: int, now_ms: int) -> dict[int, int]:
        """What each node should have: as much as it wants where that is possible, else an even part; and an even part of what nobody wants,
        so that a job need not wait for an answer where there is room."""
        lowest = min(allotment.bound for allotment in self.allotments.values())
        order = sorted(self.allotments, key=lambda node: self._rank(self.allotments[node], lowest, now_ms))
        targets = dict.fromkeys(order, 0)
        left = max(cap - sum(residue.bound for residue in self.residues), 0)
        left = _fill_evenly(targets, {node: min(self.allotments[node].wants, cap) for node in order}, left)
        for node in order:
            targets[node] += left // len(order)
        return targets

    @staticmethod
    def _rank(allotment: _Allotment, lowest: int, now_ms: int) -> tuple[int, int, int]:
        """Whoever was given more than others just now keeps it for a while; then come those that have the least, by how long ago they were
        given any; last who has had more for longest. What was taken back and still runs counts: else it is given again meanwhile."""
        if allotment.bound <= lowest:
            return 1, allotment.raised_at_ms, allotment.node
        if now_ms - allotment.raised_at_ms < TURN_MS:
            return 0, allotment.raised_at_ms, allotment.node
        return 2, -allotment.raised_at_ms, allotment.node

    def give(self, allotment: _Allotment, cap: int, now_ms: int) -> tuple[int, bool]:
        """The allowance of a node that has just reported, and whether others wait for what it may free."""
        held, free = allotment.limit, cap - self.total()
        if free < 0:
            # A cap became lower: nobody starts anything before as much has ended.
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

    def _reserved_for_others(self, allotment: _Allotment, targets: dict[int, int], now_ms: int) -> int:
        """What is free and kept for nodes whose turn is before this one's; they were asked, or report by themselves."""
        ahead = 0
        for node, target in targets.items():  # in the order of turns
            other = self.allotments[node]
            if other is allotment:
                break
            if self._is_short(other, targets) and now_ms - other.reported_at_ms <= WAITING_MS:
                ahead += max(target - other.bound, 0)
        return ahead

    @staticmethod
    def _is_short(allotment: _Allotment, targets: dict[int, int]) -> bool:
        return allotment.ready > 0 and allotment.limit < targets[allotment.node]

    def to_ask(self, cap: int, now_ms: int) -> list[int]:
        """Nodes that should report again: what they hold or use is wanted by others, or there is room for what they want."""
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
            # One that is backlogged too uses what it has.
            is_old = allotment.bound > 0 and now_ms - allotment.reported_at_ms >= FRESH_MS and backlogged and node not in backlogged
            # Who got its room before others wanted any would tell of an end only with its next renewal.
            is_unnotified = allotment.bound > 0 and not allotment.is_recalled and any(other != node for other in backlogged)
            if is_over or is_old or is_unnotified or (free > 0 and node in short):
                allotment.asked_at_ms = now_ms
                asked.append(node)
        return asked

    # The rate.

    def set_rate(self, rate: float, now_ms: int) -> None:
        if rate != self._rate:
            self._rate = rate
            self._bucket, self._filled_at_ms = max(rate, 1.0), max(now_ms, self._filled_at_ms)

    def _note_tokens(self, allotment: _Allotment, entry: QueueReport, now_ms: int) -> None:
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

    def deal(self, allotment: _Allotment, unused: int, allowance: int, now_ms: int) -> tuple[int, int]:
        """(tokens, when to ask again in ms) for a node that has just reported, and has some unused.

        Tokens expire, so under a cap they go to nodes with free places in their `allowance`. A node gets tokens ahead of its places
        only from the upper half of the bucket, which is empty whenever the rate is what limits the queue.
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

    def _share(self, allotment: _Allotment, unused: int, allowance: int, available: float, burst: float, now_ms: int) -> int:
        """Return how many of the available tokens a node may have."""
        waiting = [other for other in self.allotments.values() if other is allotment or self._can_use_tokens(other, now_ms)]
        tokens = int(available) // len(waiting)
        if not tokens and available >= 1 and allotment.dealt_at_ms <= min(other.dealt_at_ms for other in waiting):
            tokens = 1
        if self.is_capped:
            spare = int(available - burst / 2) if allowance else 0
            tokens = min(tokens, max(allowance - allotment.used - unused, spare, 0))
        return tokens

    def _can_use_tokens(self, allotment: _Allotment, now_ms: int) -> bool:
        has_slot = not self.is_capped or allotment.limit > allotment.used
        return has_slot and allotment.ready > 0 and now_ms - allotment.reported_at_ms <= WAITING_MS


class _StrictLedger(_Ledger):
    """A queue with a strict rate.

    Tokens count as out until their node reports them as used or returned, or until others lead all its groups. A new ledger deals nothing
    until every group has been reported, and then starts its bucket from the latest start that any of them has recorded.
    """

    def __init__(self, group_count: int, rate: float, burst: float, *, is_capped: bool) -> None:
        super().__init__(group_count, rate, 0, is_capped=is_capped)
        self._burst = burst
        self._strict: StrictBucket | None = None
        self._last_start_ms: int | None = None  # monotonic, from the reports so far

    def set_strict_rate(self, rate: float, burst: float, now_ms: int) -> None:
        """Fill the bucket at the old rate, and use the new one from now on."""
        self._fill(now_ms)
        self._rate, self._burst = rate, burst
        if self._strict is not None:
            self._strict.rate_per_s, self._strict.burst = rate, burst

    def leave(self, node: int, now_ms: int) -> None:
        self._fill(now_ms)
        super().leave(node, now_ms)

    def _note_tokens(self, allotment: _Allotment, entry: QueueReport, now_ms: int) -> None:
        allotment.tokens = entry.tokens + entry.reserved
        if self._strict is not None:
            self._strict.tokens += entry.returned
            return
        if entry.idle_ms is not None and entry.idle_ms != NEVER_STARTED:
            at_ms = now_ms - entry.idle_ms
            self._last_start_ms = at_ms if self._last_start_ms is None else max(self._last_start_ms, at_ms)
        self._fill(now_ms)
        if not self.is_blind:
            idle_ms = NEVER_STARTED if self._last_start_ms is None else now_ms - self._last_start_ms
            self._strict = StrictBucket(self._rate, self._burst, now_ms, idle_ms)

    def _fill(self, now_ms: int) -> None:
        out = sum(allotment.tokens for allotment in self.allotments.values())
        if self._strict is not None:
            self._strict.fill(now_ms, out)
        elif out:
            self._last_start_ms = now_ms  # tokens of an earlier coordinator may be used at any moment

    def deal(self, allotment: _Allotment, unused: int, allowance: int, now_ms: int) -> tuple[int, int]:
        wanted, bucket = allotment.ready - unused, self._strict
        if wanted <= 0:
            return 0, 0
        if bucket is None:
            return 0, TOKENS_USED_MS
        self._fill(now_ms)
        tokens = min(self._share(allotment, unused, allowance, bucket.whole_tokens, bucket.burst, now_ms), wanted)
        if tokens:
            bucket.tokens -= tokens
            allotment.tokens += tokens
            allotment.dealt_at_ms = now_ms
        if tokens == wanted:
            return tokens, 0
        # With a small burst, every millisecond that a token waits in a full bucket is lost to the rate.
        is_urgent = not bucket.whole_tokens and bucket.burst * 1000 < 2 * TOKENS_AGAIN_MS * self._rate
        return tokens, bucket.wait_ms() if is_urgent else max(bucket.wait_ms(), TOKENS_AGAIN_MS)


def _fill_evenly(targets: dict[int, int], wants: dict[int, int], left: int) -> int:
    """Give everybody as much as wanted, evenly where that is too much; those named first get what cannot be divided. What is left over."""
    unserved = [node for node in targets if wants[node] > targets[node]]
    while unserved and left:
        level = max(left // len(unserved), 1)
        for node in unserved:
            added = min(level, wants[node] - targets[node], left)
            targets[node] += added
            left -= added
        unserved = [node for node in unserved if wants[node] > targets[node]]
    return left


class _Node:
    """What a node reported of itself."""

    __slots__ = ("epoch", "led", "number", "run_id")

    def __init__(self, run_id: int, number: int, epoch: int, led: dict[int, int]) -> None:
        self.run_id = run_id
        self.number = number
        self.epoch = epoch
        self.led = led


class Coordinator:
    """The book of one node for as long as it is the coordinator. `token` names that time, and nothing else may; `limits(tenant, queue)`.
    `strict_burst(tenant, queue)` is 0 unless the queue's rate is strict."""

    def __init__(
        self, token: int, group_count: int, limits: Limits, now_ms: int, strict_burst: Callable[[str, str], float] = lambda *_: 0
    ) -> None:
        self._strict_burst = strict_burst
        self.token = token
        self._group_count = group_count
        self._limits = limits
        self._began_at_ms = now_ms
        self._nodes: dict[int, _Node] = {}
        self._ledgers: dict[Name, _Ledger] = {}
        self._asks: dict[int, dict[Name, None]] = {}

    def take_asks(self) -> dict[int, list[Name]]:
        """Who is to be asked to report again, of which queues."""
        asks, self._asks = self._asks, {}
        return {node: list(names) for node, names in asks.items()}

    def bound(self, tenant: str, queue: str) -> int:
        """The most jobs of a queue that may run by this book."""
        ledger = self._ledgers.get((tenant, queue))
        return 0 if ledger is None else ledger.total()

    def on_report(self, node: int, report: UsageReport, now_ms: int) -> AllowanceResponse:
        """Only while nobody else can be the coordinator."""
        if report.token != self.token:
            return AllowanceResponse(self.token, REPORT_ALL, [])
        known = self._nodes.get(node)
        if known is not None and known.run_id == report.run_id and report.number <= known.number:
            return AllowanceResponse(self.token, LATE, [])
        if report.led is not None:
            self._leave_unreported(node, report.entries, now_ms)
            known = self._nodes[node] = _Node(report.run_id, report.number, report.epoch, dict(report.led))
        elif known is None or (known.run_id, known.epoch) != (report.run_id, report.epoch):
            return AllowanceResponse(self.token, REPORT_ALL, [])
        known.number = report.number
        return AllowanceResponse(self.token, DONE, [self._allocate(node, known, entry, now_ms) for entry in report.entries])

    def _leave_unreported(self, node: int, entries: Iterable[QueueReport], now_ms: int) -> None:
        reported = {(entry.tenant, entry.queue) for entry in entries}
        for name, ledger in self._ledgers.items():
            if name not in reported:
                ledger.leave(node, now_ms)

    def _allocate(self, node: int, known: _Node, entry: QueueReport, now_ms: int) -> QueueAllowance:
        name = (entry.tenant, entry.queue)
        cap, rate = self._limits(*name)
        if cap < 0 and rate < 0:
            self._ledgers.pop(name, None)
            return QueueAllowance(0, is_limited=False)
        ledger = self._ledgers.get(name)
        burst = self._strict_burst(*name)
        is_unaware = (cap >= 0 and entry.allowance < 0) or (burst > 0 and entry.idle_ms is None)
        if (
            ledger is None
            or (ledger.is_capped, isinstance(ledger, _StrictLedger)) != (cap >= 0, burst > 0)
            or (is_unaware and node in ledger.allotments)
        ):
            # A cap that is new holds once all have reported that they know of it, and what they have running.
            if burst:
                ledger = self._ledgers[name] = _StrictLedger(self._group_count, rate, burst, is_capped=cap >= 0)
            else:
                ledger = self._ledgers[name] = _Ledger(self._group_count, rate, self._began_at_ms, is_capped=cap >= 0)
        if is_unaware:
            return QueueAllowance(0, is_limited=False)
        if isinstance(ledger, _StrictLedger):
            ledger.set_strict_rate(rate, burst, now_ms)  # this also fills the bucket before the report changes what is out
        else:
            ledger.set_rate(rate, now_ms)
        allotment = ledger.record(node, known.run_id, known.epoch, known.led, entry, now_ms)
        given = QueueAllowance(0)
        if allotment is not None:
            allowance, is_wanted = ledger.give(allotment, cap, now_ms) if cap >= 0 else (0, False)
            allotment.is_recalled = is_wanted
            given = QueueAllowance(allowance, is_wanted, *ledger.deal(allotment, entry.tokens, allowance, now_ms))
        self._ask(name, ledger, cap, now_ms)
        return given

    def _ask(self, name: Name, ledger: _Ledger, cap: int, now_ms: int) -> None:
        if ledger.is_blind:
            # They reported the queue before it had a limit here, or have not heard of its limit; or lead groups and were not heard yet.
            asked = [node for node, known in self._nodes.items() if known.led and node not in ledger.allotments]
        else:
            asked = ledger.to_ask(cap, now_ms) if cap >= 0 else []
        for node in asked:
            self._asks.setdefault(node, {})[name] = None
