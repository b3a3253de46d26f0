"""Makes flexible jobs yield to precise ones across a whole node, and shares the node's capacity for flexible jobs among tenants.

The budget limits how many flexible jobs are being claimed at once. A queue that finds it used up waits in line.

- **Precise jobs are never held back.** While many are being claimed, a *burst*, no flexible job starts. Only jobs that a worker has taken
  count, so a precise job without a free worker holds up nothing. Pauses are limited in length, so flexible jobs cannot starve.
- **Other work yields too.** During a pause flexible jobs stay in the timing wheel, and the pacer slows background work.
- **A pause makes no job miss its start deadline.** While such a job could be waiting, its queue is *urgent* and is not limited.
- **The size adapts.** It grows while queues wait and the node keeps up, and shrinks when the event loop lags or commits slow down.
- **Tenants take turns by weight.** Within a round, the queue whose next job is nearest to the end of its window goes first.
- **A queue that has the node to itself is not limited**, because it hands out its own precise jobs first anyway.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
from collections.abc import Callable, Collection
from typing import Final, Protocol

import msgspec

from wheelsched.core.clock import Clock

# Sizes are in jobs. Each queue that has jobs being claimed adds this many, for the commands and the response that it needs by itself.
# For precise jobs only one queue of each tenant does, so that a tenant cannot make a burst out of a few jobs.
QUEUE_COST: Final = 10
SIZE_MIN: Final = 100
SIZE_START: Final = 400
SIZE_MAX: Final = 10_000
# The amount of precise jobs being claimed that counts as a burst.
BURST_MIN: Final = 200
# Precise jobs that are later than this are a backlog that has waited for its workers, and make no burst.
BACKLOG_AFTER_MS: Final = 5_000
# A burst lasts this much longer than its claims, which covers the delivery of their jobs and the workers' next polls.
LINGER_S: Final = 0.25
# The longest pause. That allowance is earned back at `PAUSE_REFILL` seconds for each second without a burst.
PAUSE_MAX_S: Final = 4.0
PAUSE_REFILL: Final = 0.25
# A shorter start deadline could pass during a pause, or in the line that forms meanwhile.
URGENT_DEADLINE_MS: Final = 10_000
TICK_S: Final = 0.05
# The budget shrinks if the loop lags by this much, or if claims take this much longer than they do at best.
LAG_MAX_S: Final = 0.025
COMMIT_DELAY_MAX_S: Final = 0.1
# The size and the tenants' accounts start afresh after this long without a waiting queue.
IDLE_S: Final = 1.0
# The number of jobs that a tenant of weight 1 may start in each round.
QUANTUM: Final = 100
# A queue is passed over for at most this long in favour of more urgent queues of its tenant.
PASSED_OVER_MS: Final = 10_000
# How late flexible jobs may be fired while queues are waiting. They could not start yet, and firing them in fewer log entries leaves more
# time for other work.
FIRE_DELAY_WAITING_MS: Final = 50
# Once `BURST_MIN` precise jobs have fallen due together, no flexible job is fired for this long. By then, their claims have begun a pause.
FIRE_HOLD_S: Final = 0.15


class BudgetUser(Protocol):
    """A queue, or the callback dispatcher, which waits in line on behalf of all callbacks."""

    @property
    def tenant(self) -> str: ...


class ChargedQueue(BudgetUser, Protocol):
    """A queue. `reserved` counts its jobs that are being claimed."""

    @property
    def reserved(self) -> int: ...


class _Charge(msgspec.Struct, gc=False):
    """The jobs of one queue that are being claimed, and when the oldest claim of flexible jobs began."""

    precise: int = 0
    flexible: int = 0
    since_s: float = 0.0


class FlexibleBudget:
    """Decides which queue may start flexible jobs next on this node.

    Args:
        weight_of: Returns a tenant's weight.
        on_resumed: Called when flexible jobs may be fired again.
        usual_precise_count: Returns how many precise jobs fall due together only because they wait for the node's beat.
        on_burst: Called on every tick of a burst on this node, to tell the other nodes.
    """

    def __init__(
        self,
        clock: Clock,
        weight_of: Callable[[str], int],
        on_resumed: Callable[[], None],
        on_burst: Callable[[], None],
        usual_precise_count: Callable[[], int] = lambda: 0,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = clock
        self._weight_of = weight_of
        self._on_resumed = on_resumed
        self._usual_precise_count = usual_precise_count
        self._on_burst = on_burst
        self.size = SIZE_START
        self.charges: dict[ChargedQueue, _Charge] = {}
        self._precise = self._flexible = 0  # the sums of the charges, with their queue costs
        self._precise_queues: dict[str, int] = {}  # by tenant: how many of its queues have a precise charge
        self._urgent: dict[int, dict[BudgetUser, None]] = {}  # by second of wall time
        # The pause.
        self.is_paused = False
        self._is_burst = self._had_own_burst = False
        self._burst_until_s = -math.inf
        self._burst_began_ms = 0
        self._is_fire_held, self._held_fire_s = False, -math.inf
        self._pause_left_s = PAUSE_MAX_S
        # The line. Both heaps are ordered by a deadline, and then by arrival.
        self.waiting: dict[BudgetUser, Callable[[], None]] = {}
        self._lines: dict[str, list[tuple[int, int, BudgetUser]]] = {}  # by tenant
        self._tenants: list[tuple[int, int, int, str]] = []  # (round, deadline, arrival, tenant) for each tenant in `_lines`
        self._rounds: dict[str, float] = {}  # how many rounds' worth of jobs each tenant has started
        self._round = 0
        self._arrivals = itertools.count()
        self._turn: BudgetUser | None = None
        self._is_serving_soon = False
        # Measurements.
        self._is_ticking = False
        self._ticked_s = -math.inf
        self._commit_s = self._best_commit_s = math.inf  # the quickest claim since the last tick, and of late

    @property
    def is_holding(self) -> bool:
        """Whether a burst of precise jobs is holding back other work."""
        return self.is_paused or self._is_fire_held

    def note_deadline(self, queue: BudgetUser, fire_at_ms: int, start_deadline_ms: int) -> None:
        """Make a queue urgent from a flexible job's due time until its start deadline, if that is short."""
        if start_deadline_ms <= URGENT_DEADLINE_MS:
            now_s = self._clock.wall_ms() // 1_000
            for second in range(max(fire_at_ms // 1_000, now_s), (fire_at_ms + start_deadline_ms) // 1_000 + 1):
                if second not in self._urgent:
                    self._urgent = {at_s: queues for at_s, queues in self._urgent.items() if at_s >= now_s} | {second: {}}
                self._urgent[second][queue] = None

    def urgent_queues(self) -> Collection[BudgetUser]:
        return self._urgent.get(self._clock.wall_ms() // 1_000, ()) if self._urgent else ()

    @property
    def fire_delay_ms(self) -> int | None:
        """How long due flexible jobs may stay in the timing wheel. None means until `on_resumed` is called."""
        if self.is_paused or self._is_fire_held:
            return FIRE_DELAY_WAITING_MS if self.urgent_queues() else None
        return FIRE_DELAY_WAITING_MS if self.waiting else 0

    def lets_fire(self, precise_count: int) -> bool:
        """Return whether flexible jobs may be fired together with `precise_count` precise ones."""
        now_s = self._loop.time()
        # Holds are a pause apart, so that a steady flood of precise timers cannot keep flexible jobs in the wheel.
        if self._is_unusual(precise_count, 1) and now_s >= self._held_fire_s + PAUSE_MAX_S:
            self._is_fire_held, self._held_fire_s = True, now_s
            self._loop.call_later(FIRE_HOLD_S, self._end_fire_hold)
        return not (self.is_paused or self._is_fire_held) or bool(self.urgent_queues())

    def _is_unusual(self, amount: int, job_cost: int) -> bool:
        """Return whether an amount of precise jobs is a burst. Up to twice as many as the beat usually gathers are steady traffic."""
        return amount >= BURST_MIN and amount >= BURST_MIN + 2 * job_cost * self._usual_precise_count()

    def _end_fire_hold(self) -> None:
        self._is_fire_held = False
        self._on_resumed()

    def allows(self, user: BudgetUser) -> bool:
        """Return whether `user` may reserve flexible jobs now."""
        if self._urgent and user in self.urgent_queues():
            return True
        if self.waiting or self._turn is not None:
            return user is self._turn
        return len(self.charges) <= (user in self.charges) or self._has_room()  # the former: it has the node to itself

    def _has_room(self) -> bool:
        return not self.is_paused and self._flexible < self.size

    # Accounting.

    def charge_precise(self, queue: ChargedQueue, count: int, fire_at_ms: int, *, are_last: bool) -> None:
        """Note that `queue` has reserved `count` precise jobs, the first of which was due at `fire_at_ms`.

        `are_last` says that the queue has no more of them waiting here. If they were due when the current burst began, they are its
        stragglers and prolong it. Otherwise the last tenth of a burst would start among flexible jobs, and be several times as late.
        """
        if self._clock.wall_ms() - fire_at_ms > BACKLOG_AFTER_MS:
            return
        charge = self.charges.get(queue) or self.charges.setdefault(queue, _Charge())
        if not charge.precise:
            others = self._precise_queues.get(queue.tenant, 0)
            self._precise_queues[queue.tenant] = others + 1
            self._precise += 0 if others else QUEUE_COST
        self._precise += count
        charge.precise += count
        if self._is_unusual(self._precise, 1 + QUEUE_COST) or (are_last and self._is_burst and fire_at_ms <= self._burst_began_ms):
            self._had_own_burst = True
            self.pause()

    def charge_flexible(self, queue: ChargedQueue, count: int) -> None:
        """Note that `queue` has reserved `count` flexible jobs. This ends its turn."""
        charge = self.charges.get(queue) or self.charges.setdefault(queue, _Charge())
        if not charge.flexible:
            self._flexible += QUEUE_COST
            charge.since_s = self._loop.time()
        self._flexible += count
        charge.flexible += count
        if self._turn is queue:
            self._turn = None
            self.spend(queue.tenant, count / self._weight_of(queue.tenant))

    def spend(self, tenant: str, count: float) -> None:
        """Count flexible jobs against a tenant's share. `count` is their number divided by the tenant's weight."""
        self._rounds[tenant] = max(self._rounds.get(tenant, 0), self._round) + count / QUANTUM

    def settle(self, queue: ChargedQueue) -> None:
        """Release what is charged to `queue` beyond the jobs that it still has reserved. `queue` must be in `charges`.

        Deriving this from `reserved` covers every way in which a claim can end. Precise jobs are taken first, so they are released first.
        """
        charge, reserved = self.charges[queue], queue.reserved
        if reserved <= 0:
            del self.charges[queue]
            reserved = 0
        if charge.flexible > reserved:
            self._flexible -= charge.flexible - reserved if reserved else charge.flexible + QUEUE_COST
            charge.flexible = reserved
            now_s = self._loop.time()
            self._commit_s, charge.since_s = min(self._commit_s, now_s - charge.since_s), now_s
            self._serve_soon()
        if charge.precise > (left := reserved - charge.flexible):
            self._precise -= charge.precise - left
            charge.precise = left
            if not left:
                if others := self._precise_queues.pop(queue.tenant) - 1:
                    self._precise_queues[queue.tenant] = others
                else:
                    self._precise -= QUEUE_COST

    # The line.

    def wait(self, user: BudgetUser, serve: Callable[[], None], window_end_ms: int | None) -> None:
        """Put `user`, which must not be in `waiting`, in line. `serve` is called once, when its turn comes.

        `window_end_ms` is when the window of its next flexible job ends. With None, it goes first in its round.
        """
        self._start_ticking()
        self.waiting[user] = serve
        now_ms = self._clock.wall_ms()
        deadline_ms = 0 if window_end_ms is None else min(max(window_end_ms, now_ms), now_ms + PASSED_OVER_MS)
        is_new = user.tenant not in self._lines
        heapq.heappush(self._lines.setdefault(user.tenant, []), (deadline_ms, next(self._arrivals), user))
        if is_new:
            self._queue_tenant(user.tenant)
        self._serve_soon()

    def _queue_tenant(self, tenant: str) -> None:
        deadline_ms, arrival, _ = self._lines[tenant][0]
        heapq.heappush(self._tenants, (max(int(self._rounds.get(tenant, 0)), self._round), deadline_ms, arrival, tenant))

    def _serve_soon(self) -> None:
        if self.waiting and not self._is_serving_soon and self._has_room():
            self._is_serving_soon = True
            self._loop.call_soon(self._serve_line)

    def _serve_line(self) -> None:
        """Give turns to the waiting users while there is room."""
        self._is_serving_soon = False
        while self._tenants and self._has_room():
            self._round, _, _, tenant = heapq.heappop(self._tenants)
            line = self._lines[tenant]
            _, _, user = heapq.heappop(line)
            self._turn = user
            self.waiting.pop(user)()
            self._turn = None
            if line:
                self._queue_tenant(tenant)
            else:
                del self._lines[tenant]

    # Pausing and adapting.

    def pause(self) -> None:
        """Hold back flexible jobs for a moment, because this node or another is starting a burst of precise jobs."""
        now_s = self._loop.time()
        if not self._is_burst:
            self._is_burst, self._burst_began_ms = True, self._clock.wall_ms()
            self._pause_left_s = min(self._pause_left_s + (now_s - self._burst_until_s) * PAUSE_REFILL, PAUSE_MAX_S)
            self.is_paused, self.size = self._pause_left_s >= LINGER_S, min(self.size, SIZE_START)
            self._start_ticking()
            if self._had_own_burst:
                self._on_burst()
        self._burst_until_s = now_s + LINGER_S

    def _start_ticking(self) -> None:
        if self._is_ticking:
            return
        now_s = self._loop.time()
        if now_s - self._ticked_s > IDLE_S:
            self.size, self._round = SIZE_START, 0
            self._rounds.clear()
        self._is_ticking, self._ticked_s = True, now_s
        self._loop.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        now_s = self._loop.time()
        elapsed_s, self._ticked_s = now_s - self._ticked_s, now_s
        for queue in list(self.charges):
            self.settle(queue)
        if not self.is_paused:
            self._adapt(elapsed_s - TICK_S)
        if self._is_burst:
            self._follow_burst(now_s, elapsed_s)
        self._serve_soon()
        self._is_ticking = self._is_burst or bool(self.waiting)
        if self._is_ticking:
            self._loop.call_later(TICK_S, self._tick)
        else:
            self.size = max(self.size, SIZE_START)  # a size that no tick can raise again must not stay small

    def _follow_burst(self, now_s: float, elapsed_s: float) -> None:
        """End the pause if the burst is over or has lasted too long. In the latter case, the budget stays small."""
        if self._had_own_burst or self._precise >= BURST_MIN:
            self._had_own_burst, self._burst_until_s = False, now_s + LINGER_S
            self._on_burst()
        self._is_burst = now_s < self._burst_until_s
        if self.is_paused:
            self._pause_left_s = max(self._pause_left_s - elapsed_s, 0)
            if not self._is_burst or not self._pause_left_s:
                self.is_paused = False
            if not self.is_paused or self.urgent_queues():
                self._on_resumed()

    def _adapt(self, lag_s: float) -> None:
        commit_s, self._commit_s = self._commit_s, math.inf
        # The best time rises slowly, so that it follows a disk or network that has become slower for good.
        self._best_commit_s = min(self._best_commit_s + TICK_S / 50, commit_s)
        if commit_s == math.inf and lag_s <= LAG_MAX_S:
            return  # no claim has ended, so nothing says that the node keeps up
        if lag_s > LAG_MAX_S or commit_s > self._best_commit_s + COMMIT_DELAY_MAX_S:
            self.size = max(self.size * 2 // 3, SIZE_MIN)
        elif self.waiting:
            self.size = min(self.size * 5 // 4, SIZE_START if self._is_burst else SIZE_MAX)
