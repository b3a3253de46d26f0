"""The scheduler's pure data structures: timing wheels, ready queues and weighted fair sharing. None reads a clock or waits.

- `TimingWheel` holds packed timers and returns the due ones, oldest first. `WheelSet` advances many wheels in one call.
- `ReadyQueue` holds the QUEUED jobs of one lane, tenant, queue and priority, in claim order.
- `split_by_queue` groups a wheel's output by ready queue. `without_partitions` drops the records of a group that is no longer led here.
- `PriorityRoundRobin` divides claims among critical, default and bulk jobs, at 70/25/5 while all three have work. `DeficitRoundRobin`
  divides them among tenants by weight.

Wheels and ready queues accept, store and return the same 24-byte little-endian record, `TIMER`:

| field | type | meaning |
| --- | --- | --- |
| `at_ms` | i64 | the due time, in UTC Unix milliseconds |
| `serial` | u64 | the job's unique sequence number, in order of creation |
| `version` | u32 | the version of the job's state; a record with an older version is stale |
| `word` | u32 | flags that are opaque here; `model/rows.py` packs the kind, priority and queue number into them |

Guarantees:

- `never_early`: no timer is returned before the wheel's current time (its *hand*) reaches `at_ms`.
- `never_lost`: every timer is returned exactly once, unless it is cancelled by its exact key after it was added.
- `complete_below_mark`: a ready queue holds every record before its `spilled_from` mark that was pushed and not yet taken.
- `work_conserving`: dividing n claims hands out min(n, available jobs), whatever the weights.
- `no_starvation`: every class or tenant that has work is served within one round of all weights.
- No call stalls. Output, cascading and compaction have budgets, even for a slot with millions of timers, and growth never copies.
- Results depend only on integers and insertion order, so the same calls always give the same results.

The wheel has four levels (1 ms x 1,024, 1.024 s x 4,096, 70 min x 4,096 and 198 days x 64) and an overflow list. In the compiled wheel, a
slot is an append-only log of 1 KiB chunks from a pool, so a timer costs only its record, and cancelling appends a tombstone to the timer's
slot. The alternative, linked nodes with a hash table of ids, costs 40 bytes per timer, fires 3 to 10 times slower at 10 million timers, and
stalls for 0.3 s or more when the table grows. The price is that `len()` and `next_deadline()` may count a cancelled timer until its slot is
compacted, that there is no membership test, and that timers of the same millisecond are unordered.

Each ready queue has its own size limit, so that a queue without workers cannot push the others out of memory. At the limit it drops its
latest quarter at once, which amortizes the cost, and those jobs are reloaded from the store later. In fair sharing, an idle class loses its
credit; otherwise a class that was idle for an hour would shut the others out for as long when it woke.

Read `timing_wheel.py` and `ready_queue.py` first: they are the specification of the compiled versions, `native/wheel.pyx` and
`native/ready.pyx`. `NATIVE` says which versions are in use, and `WHEELSCHED_PURE=1` in the environment forces the Python ones.
"""

from typing import TYPE_CHECKING

from wheelsched._native import NATIVE
from wheelsched.model.rows import TIMER
from wheelsched.scheduler.structures.fair_share import DeficitRoundRobin, PriorityRoundRobin

if TYPE_CHECKING:
    from wheelsched.scheduler.structures.ready_queue import ReadyQueue, split_by_queue, without_partitions
    from wheelsched.scheduler.structures.timing_wheel import TimingWheel, WheelSet
else:
    if NATIVE:
        from wheelsched._native.ready import ReadyQueue, split_by_queue, without_partitions
        from wheelsched._native.wheel import TimingWheel, WheelSet
    else:
        from wheelsched.scheduler.structures.ready_queue import ReadyQueue, split_by_queue, without_partitions
        from wheelsched.scheduler.structures.timing_wheel import TimingWheel, WheelSet

__all__ = [
    "NATIVE",
    "TIMER",
    "DeficitRoundRobin",
    "PriorityRoundRobin",
    "ReadyQueue",
    "TimingWheel",
    "WheelSet",
    "split_by_queue",
    "without_partitions",
]
