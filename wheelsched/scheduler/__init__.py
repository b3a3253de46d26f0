"""What a leader keeps in memory to start jobs on time: timers, ready queues, claims and leases.

All of this state is disposable, because `firing/timer_loader.py` rebuilds it from the stored rows. Read `dispatcher.py` first: it owns the
components and routes the effects of applied commands to them. Then follow a job:

1. It waits in `timers/`. If it is a schedule's occurrence, `schedules/` decides whether it runs.
2. `firing/` triggers it when it is due, and it joins its queue in `ready/`.
3. `limits/` may hold back that queue, and `parking/` the job alone.
4. `claims/` hands it to a worker, `remote/` to a worker on another node, or `callbacks/` to the executor.
5. `running/` tracks its lease, and `upkeep/` eventually purges it.

`reporting/` describes all this to operators, and `structures/` has the pure data structures.

Guarantees:
- `never_early`: a job becomes ready only once its group's watermark has reached its due time.
- No wake-up is lost: a new claim gets the ready jobs at once, and a newly ready job goes to a waiting claim at once.
- Memory does not grow with the jobs beyond the timer horizon or beyond a ready queue's bound.
- No Raft group waits for another, which may have lost its quorum (`inflight_proposals.py`).

Terms used throughout:
- A *record* is the packed 24-byte (fire_at, serial, version, flags) that stands for a job in a timing wheel or a ready queue. It is *stale*
  if the job has changed since it was made.
- A *lane* is a job's timing class, precise or flexible.
- A *held* job does not become due when the watermark passes it; a `Fire` command has to name it.
- A *parked* job is due, but is kept out of its ready queue until a limit has capacity for it.
- A ready queue has *spilled* if it overflowed, so that its later jobs are only on disk (`ready_queue_refill.py`).
"""
