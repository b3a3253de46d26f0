"""When, and who is next: timing wheels, ready queues, and how claims are shared out.

A `TimingWheel` holds packed timers and gives back the due ones, oldest first; a `WheelSet` sweeps many wheels in one call. A `ReadyQueue`
holds the QUEUED jobs of one lane, tenant, queue and priority in claim order. `split_by_queue` groups what a wheel returned by ready
queue, `without_partitions` is what stays when a group is led no more. `PriorityShares`: critical 70 / default 25 / bulk 5 while all have
work; `DeficitRoundRobin`: tenants by weight. None of it reads a clock or waits.

The record (`TIMER`, 24 bytes, little endian), the same going in, inside, and coming out, of wheels and ready queues:

| field | type | meaning |
| --- | --- | --- |
| `at_ms` | i64 | UTC Unix milliseconds; due at this instant, never before |
| `serial` | u64 | the job's place in the order of creation, unique |
| `version` | u32 | of the job's state; an older one is stale |
| `word` | u32 | opaque here; `model/rows.py` puts kind, priority and queue number in it |

Promises. `never_early`: no timer comes out before the hand reaches its `at_ms`. `never_lost`: every timer added comes out once, or was
cancelled by its exact key afterwards. No call stalls: output, cascading and compaction run on budgets, a slot of millions included, and
growing never copies. `complete_below_mark`: a ready queue holds every record pushed and not taken that lies before its `spilled_from`.
`work_conserving`: a share-out gives min(n, what there is), whatever the weights. `no_starvation`: who has work and a weight is served
within one round of all weights. All of it is integers and insertion order: the same calls give the same answers.

Decided for the wheel: four levels of 1 ms x 1,024, 1.024 s x 4,096, 70 min x 4,096 and 198 days x 64, and one list for what lies beyond;
slots are logs of 1 KiB chunks from a pool (nothing per timer but its record); a cancel appends a tombstone to the slot of its timer.
Turned down: linked nodes with a hash of ids, which costs 40 bytes a timer, 3 to 10 times the firing time at 10 million timers, and a
stall of 0.3 s and more when the hash grows. Accepted in return: `len()` and `next_deadline()` may still count a cancelled timer until its
slot is compacted, the wheel cannot say whether it holds a timer, and timers of one millisecond come in no particular order.

Decided for ready queues: the bound is per queue, so that one nobody works on cannot push the others out of memory; past it the latest
quarter is dropped at once, so that its cost is spread over as many pushes, and read again from the store; credit never outlives idleness,
because a class that had no work for an hour would otherwise shut the others out for as long when it wakes.

Read `wheel_pure.py` and `ready_pure.py` first: they are the specification. `native/wheel.pyx` and `native/ready.pyx` are the same,
compiled; `NATIVE` says which ones these are. `WHEELSCHED_PURE=1` in the environment forces the twins.
"""

from typing import TYPE_CHECKING

from wheelsched._native import NATIVE
from wheelsched.model.rows import TIMER
from wheelsched.scheduler.structures.fair_share import DeficitRoundRobin, PriorityShares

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
    "PriorityShares",
    "ReadyQueue",
    "TimingWheel",
    "WheelSet",
    "split_by_queue",
    "without_partitions",
]
