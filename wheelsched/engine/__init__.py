"""The state machine: what a command does to a job. Pure: the same entries give the same bytes on every replica.

`machine.py` dispatches commands; `jobs.py` holds what clients ask for, `attempts.py` what workers report, `purge.py` the end of history,
`wiping.py` that of a tenant, `flows.py` and `clearing.py` jobs that consist of tasks, `meta.py` and its like the meta group's commands;
what comes many at a time (creates, claims, successes) is
done in streaks by compiled code, where there is any (`streaks.py`). It reads through a `StateReader` and writes into a `Transaction`, which
the replica hands to the store as one batch together with the applied index. Jobs that are about to run are at hand in `book.py`.

Promises: `one_live_lease`, `token_grows`, `never_early`, `one_job_per_occurrence`. A command that no longer applies changes
nothing and says so in its reply; only an unknown kind is an error. Read `machine.py` first, then `context.py`: the one rule for
what is due (`settle_due`) and the ways to change a job are there.
"""

from wheelsched.engine.job_cache import JobCache
from wheelsched.engine.machine import GroupMachine
from wheelsched.engine.transaction import StateReader, Transaction

__all__ = ["GroupMachine", "JobCache", "StateReader", "Transaction"]
