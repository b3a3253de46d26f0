"""Recurring schedules: one next occurrence each, and what becomes of it when its time has come.

Kept by every command here: a schedule that is not paused and has an occurrence left has exactly one job of phase NEXT
(`one_next_occurrence`), and an occurrence's job id follows from schedule and instant, so that it is made once however often it is
computed (`one_job_per_occurrence`). What takes the NEXT one away inserts its successor in the same command, so no chain breaks.

The leader computed the instants. Where a command was computed from what is no longer so, it changes nothing and is answered
`outdated`, and the leader computes again; `occurrence-due` says that the waiting occurrence has to be decided first. Neither reaches
a client.
"""

from wheelsched.engine.schedules.common import OCCURRENCE_DUE, OUTDATED
from wheelsched.engine.schedules.definitions import drop_schedule, forget_schedule, pause_schedule, put_schedule, rezone
from wheelsched.engine.schedules.manual import move, run_held, start_run, take_away
from wheelsched.engine.schedules.occurrences import backfill, backfill_room, occur
from wheelsched.engine.schedules.overlap import forget_pending_cancel, offer_set, redriven, run_ended
from wheelsched.engine.schedules.runs import cancel_job, withdraw

__all__ = [
    "OCCURRENCE_DUE",
    "OUTDATED",
    "backfill",
    "backfill_room",
    "cancel_job",
    "drop_schedule",
    "forget_pending_cancel",
    "forget_schedule",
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
