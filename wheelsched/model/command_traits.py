"""The sets and checks that follow from each command's `@traits` in `commands.py`. Hot paths test membership in these sets."""

from __future__ import annotations

from typing import Any, Final

from wheelsched.core.errors import Unavailable
from wheelsched.model.commands import TRAITS, Command, MakesJobDue, RepeatSafety
from wheelsched.model.formats import OLDEST_SERVED, format_unavailable

ONE_JOB: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.one_job)
NEEDS_LEASE: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.needs_lease)
NEW_WORK: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.new_work)
CONSTANT_WORK: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.constant_work)
OWN_ENTRY: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.own_entry)
FORMAT_GATED: Final = frozenset(kind for kind, traits in TRAITS.items() if traits.since > OLDEST_SERVED)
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


def format_error(command: Command, group_format: int) -> Unavailable | None:
    """Return the error that rejects a command which is newer than its group's data format, or None if the command is allowed.

    Such a command must not reach a peer or the log, because a node of the previous release cannot decode it.
    """
    kind = type(command)
    since = TRAITS[kind].since
    return format_unavailable(f"the command {kind.__name__}", since, group_format) if group_format < since else None
