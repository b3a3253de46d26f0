"""Decides what each destination has yet to be told. It does no I/O and reads no clock.

Each destination has its own ledger, so one that fails keeps its backlog without making the others repeat theirs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from wheelsched.cli.check.findings import NOT_CHECKED, UNAVAILABLE, CheckFindings, FailureKey, FailureTally, ProblemKey, ReadPosition
from wheelsched.core.problem_kind import CheckReports
from wheelsched.core.problems import problem_kind

# A job gets its finishing time before that is committed, and from another node's clock. So periods overlap by this much.
OVERLAP_MS: Final = 60_000
GROUPS_MAX: Final = 5_000
# A group is reported again at once if it has this many times the failures of its last message.
SURGE_FACTOR: Final = 10
# A sink shows its last loss for ever. Events expire after a day by default, so this makes a loss news for one more day.
_LOSS_RECENT_MS: Final = 2 * 86_400_000
_FORGET_MS: Final = 30 * 86_400_000


class NoticeLedger(msgspec.Struct, frozen=True):
    """A destination's unsent failures, and when it last heard of each group and problem. None means that it has not yet."""

    used_at_ms: int
    unsent: list[tuple[FailureKey, FailureTally]] = []
    groups: list[tuple[FailureKey, int]] = []
    problems: list[tuple[ProblemKey, int | None]] = []
    sent: list[tuple[FailureKey, FailureTally]] = []  # what the last message said about each of `groups`
    losses: list[tuple[ProblemKey, tuple[int, int]]] = []  # up to when a sink is known to have lost events, and when that was noted


class CheckState(msgspec.Struct, frozen=True):
    """The state file's content. `from_ms` is where to start in a tenant or queue that has no position yet."""

    salt: bytes
    from_ms: int | None = None
    positions: dict[str, ReadPosition] = {}
    ledgers: dict[str, NoticeLedger] = {}
    destinations: list[str] = []  # those of the last check
    absent_since: list[tuple[ProblemKey, int]] = []  # since when each open problem has not been listed, while no node was missing
    backup_members_version: int | None = None  # the membership under which `backup-old` was listed, if only one node knew of it

    def position(self, scope: str, now_ms: int, since_ms: int) -> ReadPosition:
        known = self.positions.get(scope)
        if known is not None and known.from_ms <= now_ms + OVERLAP_MS:  # Otherwise the clock has been set back.
            return known
        return ReadPosition(self.default_from_ms(now_ms, since_ms))

    def default_from_ms(self, now_ms: int, since_ms: int) -> int:
        from_ms = max(now_ms - since_ms, 0)
        return from_ms if self.from_ms is None else min(from_ms, self.from_ms)


class CheckNews(msgspec.Struct, frozen=True):
    """The content of one report."""

    failures: dict[FailureKey, FailureTally]
    problems: dict[ProblemKey, str]
    cleared: list[ProblemKey]
    undelivered: frozenset[ProblemKey] = frozenset()  # the problems of which the destination has never heard
    is_all_clear: bool = False  # It only clears problems, and none remains. A pager may close its incident on such a message.

    def __bool__(self) -> bool:
        return bool(self.failures or self.problems or self.cleared)


def doubtful_problems(state: CheckState, found: CheckFindings) -> set[ProblemKey]:
    """Return the new problems that are worth a report only if they last."""
    known = {key for name, ledger in state.ledgers.items() if name in state.destinations for key, _ in ledger.problems}
    return {key for key in found.problems if problem_kind(key.code).check is CheckReports.IF_IT_LASTS and key not in known}


def forget_ignored(state: CheckState, ignored: Collection[str]) -> CheckState:
    """Return the state without the problems whose codes are now ignored, which would otherwise be reported as cleared."""
    ledgers = {
        name: replace(ledger, problems=[(key, at_ms) for key, at_ms in ledger.problems if key.code not in ignored])
        for name, ledger in state.ledgers.items()
    }
    return replace(state, ledgers=ledgers)


def record(state: CheckState, found: CheckFindings, destinations: Collection[str], since_ms: int) -> CheckState:
    """Return the state with the findings entered as unsent.

    A destination that this check does not use gets the failures too, because no later check reads them again. A new one takes over the
    backlog of those that have just gone, because it may be a corrected URL.
    """
    now_ms = found.now_ms
    gone = [ledger for name, ledger in state.ledgers.items() if name in state.destinations and name not in destinations]
    inherited = dict(sorted(item for ledger in gone for item in ledger.unsent))  # Each group's highest count wins.
    ledgers = {name: ledger for name, ledger in state.ledgers.items() if now_ms - ledger.used_at_ms < _FORGET_MS}
    for name in destinations:
        ledger = state.ledgers.get(name) or NoticeLedger(now_ms, list(inherited.items()))
        problems = dict.fromkeys(found.problems) | dict(ledger.problems)
        ledgers[name] = replace(ledger, used_at_ms=now_ms, problems=list(problems.items()))
    ledgers = {name: replace(ledger, unsent=_summed([*ledger.unsent, *found.failures.items()])) for name, ledger in ledgers.items()}
    if found.has_problem(UNAVAILABLE, NOT_CHECKED):
        from_ms, positions = state.default_from_ms(now_ms, since_ms), state.positions
    else:
        from_ms = now_ms - OVERLAP_MS
        positions = {scope: position for scope, position in state.positions.items() if now_ms - position.from_ms < _FORGET_MS}
    return replace(state, from_ms=from_ms, positions=positions | found.positions, ledgers=ledgers, destinations=list(destinations))


def take_news(ledger: NoticeLedger, found: CheckFindings, repeat_ms: int) -> tuple[CheckNews, NoticeLedger]:
    """Return what is due for a destination, and the ledger to keep if that is delivered."""

    def is_due(sent_at_ms: int | None) -> bool:
        return sent_at_ms is None or abs(found.now_ms - sent_at_ms) >= repeat_ms

    lost, ledger = _take_losses(ledger, found, repeat_ms)
    sent = dict(ledger.sent)
    surging = {key for key, tally in ledger.unsent if key in sent and tally.jobs >= SURGE_FACTOR * sent[key].jobs}
    recent = {key: at_ms for key, at_ms in ledger.groups if not is_due(at_ms) and key not in surging}
    due = [(key, tally) for key, tally in ledger.unsent if key not in recent]
    failures = dict(sorted(due, key=lambda item: (-item[1].last_at_ms, item[0])))
    problems = {key: found.problems[key] for key, at_ms in ledger.problems if key in found.problems and is_due(at_ms)}
    absent = [key for key, _ in ledger.problems if key not in found.problems and key.source in found.sources]
    # A problem that has only moved from the overview to the cluster's warnings has not cleared.
    warned = {key.code for key in found.problems if key.source == "risks"}
    cleared = {key for key in absent if key.source == "risks" or key.code not in warned} - found.undecided
    remaining = {key: at_ms for key, at_ms in ledger.problems if key not in cleared}
    undelivered = frozenset(key for key, at_ms in ledger.problems if at_ms is None)
    is_all_clear = not (failures or lost or found.problems or found.undecided & remaining.keys())
    return CheckNews(failures, problems | lost, sorted(cleared), undelivered, is_all_clear), replace(
        ledger,
        unsent=[(key, tally) for key, tally in ledger.unsent if key in recent],
        groups=list((recent | dict.fromkeys(failures, found.now_ms)).items()),
        sent=[*((key, tally) for key, tally in ledger.sent if key in recent), *failures.items()],
        problems=list((remaining | dict.fromkeys(problems, found.now_ms)).items()),
    )


def _take_losses(ledger: NoticeLedger, found: CheckFindings, repeat_ms: int) -> tuple[dict[ProblemKey, str], NoticeLedger]:
    """Return the new losses of events, and the ledger to keep. A loss closes its sink's problem, which is then never called cleared."""
    problems, lost = dict(ledger.problems), {}
    known = {key: loss for key, loss in ledger.losses if key in found.losses or key in problems or key.source not in found.sources}
    for key, loss in found.losses.items():
        until_ms, noted_at_ms = known.get(key, (0, 0))
        if loss.until_ms > until_ms and (key in problems or abs(found.now_ms - noted_at_ms) >= repeat_ms):
            if key in problems or key in known or found.now_ms - loss.until_ms < _LOSS_RECENT_MS:
                lost[key] = loss.detail
            known[key] = loss.until_ms, found.now_ms
            problems.pop(key, None)
    return lost, replace(ledger, problems=list(problems.items()), losses=list(known.items()))


def _summed(items: Iterable[tuple[FailureKey, FailureTally]]) -> list[tuple[FailureKey, FailureTally]]:
    """Add up each group's tallies. Groups beyond the limit are counted by queue."""
    sums: dict[FailureKey, FailureTally] = {}
    for key, tally in items:
        if key not in sums and len(sums) >= GROUPS_MAX:
            key = key._replace(work="")
        sums[key] = tally.plus(sums.get(key))
    return list(sums.items())
