"""The table of how each kind of command is routed, queued and batched. Every command in `commands.py` needs a row in `TRAITS`.

The code that applies a command is listed separately, in `engine/state_machine.py`. Hot paths test membership in the sets at the end of this
module, which are derived from the table.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final

from wheelsched.model import commands as c


class RepeatSafety(Enum):
    """Whether a command may be proposed again when the outcome of the first proposal is unknown."""

    SAFE = auto()  # applying it twice has the same result as applying it once
    WITH_KEY = auto()  # safe only if it has a `fingerprint`, which means that the request had an idempotency key


class MakesJobDue(Enum):
    """Whether a command can leave a job that is due at once, so that a `Fire` should follow it in the same log entry."""

    NEVER = auto()
    ALWAYS = auto()
    UNLESS_DELAYED = auto()  # unless its `delay_ms` is positive
    UNLESS_LATER = auto()  # unless its `delay_ms` is positive or its `run_at_ms` is in the future


@dataclass(frozen=True, slots=True)
class CommandTraits:
    """The properties of one kind of command that decide how it is routed, queued and batched.

    `repeat`: whether the router may resend the command after a lost response.
    `due`: whether the command can make a job due.
    `one_job`: the command reads or changes one existing job, which its `job_id` names.
    `needs_lease`: the command is based on the leader's own clock and memory, so it is accepted only while the leader lease is valid.
    `new_work`: the command adds jobs or schedules. An overloaded node rejects such commands first.
    `constant_work`: the command touches only a few rows, whatever the state is.

    `scheduler/log_entry_budget.py` estimates the work of every command without `constant_work`. It handles `one_job` commands
    automatically, but any other must be added there.
    """

    repeat: RepeatSafety
    due: MakesJobDue = MakesJobDue.NEVER
    one_job: bool = False
    needs_lease: bool = False
    new_work: bool = False
    constant_work: bool = False


TRAITS: Final[dict[type[c.Command], CommandTraits]] = {
    # Jobs
    c.Create: CommandTraits(RepeatSafety.WITH_KEY, MakesJobDue.UNLESS_LATER, new_work=True, constant_work=True),
    c.CreateFlow: CommandTraits(RepeatSafety.WITH_KEY, MakesJobDue.UNLESS_LATER, new_work=True),
    c.CreateWithKey: CommandTraits(RepeatSafety.WITH_KEY, MakesJobDue.UNLESS_LATER, new_work=True),
    c.UpdateJob: CommandTraits(RepeatSafety.SAFE, MakesJobDue.UNLESS_LATER, one_job=True),
    c.Cancel: CommandTraits(RepeatSafety.SAFE, one_job=True),
    c.ClearTasks: CommandTraits(RepeatSafety.SAFE, one_job=True),
    c.RunNow: CommandTraits(RepeatSafety.SAFE, MakesJobDue.ALWAYS, one_job=True),
    c.Redrive: CommandTraits(RepeatSafety.SAFE, MakesJobDue.UNLESS_DELAYED, one_job=True),
    c.DiscardJob: CommandTraits(RepeatSafety.SAFE, one_job=True, constant_work=True),
    c.PutIdempotentBulkResponse: CommandTraits(RepeatSafety.SAFE, one_job=True, constant_work=True),
    c.Fire: CommandTraits(RepeatSafety.SAFE, needs_lease=True),
    c.PurgeFinishedJobs: CommandTraits(RepeatSafety.SAFE),
    # Attempts
    c.Claim: CommandTraits(RepeatSafety.SAFE, needs_lease=True),
    c.ClaimJobsOnCreate: CommandTraits(RepeatSafety.SAFE, needs_lease=True),
    c.Complete: CommandTraits(RepeatSafety.SAFE, one_job=True),
    c.ExtendLease: CommandTraits(RepeatSafety.SAFE, one_job=True, constant_work=True),
    c.ExpireAttempt: CommandTraits(RepeatSafety.SAFE, one_job=True, needs_lease=True),
    c.ReleaseLease: CommandTraits(RepeatSafety.SAFE, one_job=True),
    # Queues
    c.PutQueue: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.PauseQueue: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.DropQueue: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.PurgeQueueRemnants: CommandTraits(RepeatSafety.SAFE),
    # Schedules
    c.PutSchedule: CommandTraits(RepeatSafety.SAFE, new_work=True),
    c.DropSchedule: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.PauseSchedule: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.ProcessOccurrence: CommandTraits(RepeatSafety.SAFE, MakesJobDue.ALWAYS, needs_lease=True),
    c.CreateOccurrenceJobEarly: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.ApplyTimeZoneUpdate: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.StartManualRun: CommandTraits(RepeatSafety.SAFE, MakesJobDue.UNLESS_LATER),
    c.BackfillSchedule: CommandTraits(RepeatSafety.SAFE, MakesJobDue.ALWAYS),
    # Events
    c.TrimFeed: CommandTraits(RepeatSafety.SAFE),
    c.SetFeedId: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.ReportTrouble: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.PutSink: CommandTraits(RepeatSafety.SAFE),
    c.DropSink: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.NoteSinkProgress: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    # Tenants
    c.PutTenant: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.DropTenant: CommandTraits(RepeatSafety.SAFE),
    c.WipeTenant: CommandTraits(RepeatSafety.SAFE),
    c.CreateToken: CommandTraits(RepeatSafety.SAFE),
    c.RotateToken: CommandTraits(RepeatSafety.SAFE),
    c.RevokeToken: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.NoteTokensUsed: CommandTraits(RepeatSafety.SAFE),
    c.PutSigningKey: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.RecordAudit: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    # Cluster
    c.ChangeMembers: CommandTraits(RepeatSafety.SAFE),
    c.RecordForcedPromotion: CommandTraits(RepeatSafety.SAFE),
    c.RaiseFormat: CommandTraits(RepeatSafety.SAFE, constant_work=True),
    c.ResumeDispatchAfterRestore: CommandTraits(RepeatSafety.SAFE, constant_work=True),
}

ONE_JOB: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.one_job)
NEEDS_LEASE: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.needs_lease)
NEW_WORK: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.new_work)
CONSTANT_WORK: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.constant_work)
_SAFE_TO_REPEAT: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.repeat is RepeatSafety.SAFE)
_ALWAYS_DUE: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.due is MakesJobDue.ALWAYS)
_DUE_UNLESS_DELAYED: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.due is MakesJobDue.UNLESS_DELAYED)
_DUE_UNLESS_LATER: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.due is MakesJobDue.UNLESS_LATER)


def is_safe_to_repeat(command: Any) -> bool:
    """Return whether applying the command twice has the same result as applying it once."""
    return type(command) in _SAFE_TO_REPEAT or bool(command.fingerprint)


def may_be_due(command: Any, stamp_ms: int) -> bool:
    """Return whether the command may make a job due by `stamp_ms`, the log entry's timestamp. If so, a `Fire` should follow in that entry.

    A false positive costs a few bytes. A false negative only delays the job until its timer fires in the next sweep.
    """
    kind = type(command)
    if kind in _DUE_UNLESS_LATER:
        is_due: bool = command.run_at_ms <= stamp_ms and command.delay_ms <= 0
        return is_due
    return kind in _ALWAYS_DUE or (kind in _DUE_UNLESS_DELAYED and command.delay_ms <= 0)
