"""The state machine's rules for recurring schedules.

Every command here maintains two invariants:

- `one_next_occurrence`: a schedule that is not paused and has an occurrence left has exactly one job in the phase NEXT. A command that
  removes that job also inserts its successor, so the chain never breaks.
- `one_job_per_occurrence`: an occurrence's job id is derived from the schedule and the time, so the job is created only once.

The leader computes all times and puts them in the command. If it computed them from state that has since changed, the command changes
nothing and is rejected with `OUTDATED`, and the leader computes again. `OCCURRENCE_DUE` means that the next occurrence is due and must be
processed first. Clients see neither code. One rejection does change something: a command that was computed while a run was decided ahead
of its time undoes that decision, so that the leader computes again from the schedule as clients see it.

Read `occurrences.py` first, then `overlap.py`. `definitions.py` and `manual_runs.py` handle users' commands. `early_decisions.py` decides
occurrences before their time. `next_occurrence.py`, `runs.py`, `skips.py` and `row_lookups.py` hold the operations that these five share.
"""

from wheelsched.engine.schedules.definitions import drop_schedule, forget_schedule, pause_schedule, put_schedule, rezone
from wheelsched.engine.schedules.early_decisions import decide_ahead, detach_ahead, is_ahead, may_decide_ahead
from wheelsched.engine.schedules.manual_runs import move, run_held, start_run, take_away
from wheelsched.engine.schedules.occurrences import backfill, backfill_room, occur
from wheelsched.engine.schedules.overlap import forget_pending_cancel, offer_set, redriven, run_ended
from wheelsched.engine.schedules.row_lookups import OCCURRENCE_DUE, OUTDATED
from wheelsched.engine.schedules.runs import cancel_job, withdraw

__all__ = [
    "OCCURRENCE_DUE",
    "OUTDATED",
    "backfill",
    "backfill_room",
    "cancel_job",
    "decide_ahead",
    "detach_ahead",
    "drop_schedule",
    "forget_pending_cancel",
    "forget_schedule",
    "is_ahead",
    "may_decide_ahead",
    "move",
    "occur",
    "offer_set",
    "pause_schedule",
    "put_schedule",
    "redriven",
    "rezone",
    "run_ended",
    "run_held",
    "start_run",
    "take_away",
    "withdraw",
]
