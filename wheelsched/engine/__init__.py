"""The replicated state machine: the rules by which a committed command changes jobs, schedules, queues and tenants.

The package is pure, so the same log entries produce the same bytes on every replica. It reads through a `StateReader` and writes into a
`Transaction`, which the replica stores in one batch with the applied index. It upholds the invariants `one_live_lease`, `token_grows`,
`never_early` and `one_job_per_occurrence`. A command that no longer applies changes nothing and says so in its reply. Only an unknown kind
of command is an error.

Read `state_machine.py` first, which passes each command to its `@rule`. Then read `context.py`, which has the operations that change a job
and the one definition of when a job is due (`settle_due`). The rules are grouped by noun:

- `jobs.py`, `attempts.py`: what clients request, and what workers report.
- `schedules/`, `flows.py`, `job_keys.py`: recurring jobs, jobs that consist of tasks, and jobs that have a key.
- `fan_out.py`: parents, which wait for any number of children.
- `queues.py`, `tenants.py`, `signing.py`, `cluster.py`: settings, which live in the meta group.
- `events.py`, `purge.py`: the event feed, and the deletion of finished jobs.

`job_cache.py` and `fast_path.py` only add speed: the first saves reads, and the second applies common commands in compiled code.
"""

from wheelsched.engine.job_cache import JobCache
from wheelsched.engine.state_machine import GroupStateMachine
from wheelsched.engine.transaction import StateReader, Transaction

__all__ = ["GroupStateMachine", "JobCache", "StateReader", "Transaction"]
