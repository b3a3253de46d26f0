"""What a check can find. Keys, tallies and positions go into the state file, so they never hold an error, a log or a payload."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec

# The codes of the check's own problems.
UNAVAILABLE: Final = "unavailable"
AT_QUOTA: Final = "at-quota"
CALLBACK_FAILING: Final = "callback-failing"
NOT_CHECKED: Final = "not-checked"
OVERDUE: Final = "overdue"
RETRYING: Final = "retrying"
SINK_BEHIND: Final = "sink-behind"
TOKEN_EXPIRES: Final = "token-expires"

FailureKind = Literal["dead", "skipped", "overlap"]


class FailureKey(NamedTuple):
    """Names a group of failures. `work` is a phrase such as `task mail.send`, or empty for a queue's other jobs.

    Unlike a group of dead letters, it ignores the error. Otherwise a job whose error varies would be news every time.
    """

    tenant: str
    queue: str
    work: str
    kind: FailureKind


class FailureTally(NamedTuple):
    """The number of a group's failures, the times of the first and the last, and the job to look at."""

    jobs: int
    first_at_ms: int
    last_at_ms: int
    job_id: str

    def plus(self, other: FailureTally | None) -> FailureTally:
        if other is None:
            return self
        latest = self if self.last_at_ms > other.last_at_ms else other
        return latest._replace(jobs=self.jobs + other.jobs, first_at_ms=min(self.first_at_ms, other.first_at_ms))


class FailureDetails(NamedTuple):
    link: str
    error: str = ""
    command: str = ""
    log: tuple[str, ...] = ()


class ProblemKey(NamedTuple):
    """Names a current problem. It counts as cleared only if `source`, the response that listed it, has been read again."""

    source: str
    code: str
    tenant: str = ""
    queue: str = ""
    subject: str = ""


class ReadPosition(msgspec.Struct, frozen=True):
    """Where the next check continues. Periods overlap, so `seen` identifies the failures since `from_ms` that were already counted."""

    from_ms: int
    seen: frozenset[str] = frozenset()


class EventLoss(NamedTuple):
    """Says that a sink's events up to `until_ms` expired before they were delivered."""

    until_ms: int
    detail: str


class MemberSummary(NamedTuple):
    """The cluster's nodes. An uptime is None if the node did not respond, and `version` changes with the membership."""

    uptimes_ms: dict[str, int | None]
    version: int
    share_backup_times: bool  # whether every node remembers the others' backups


class CheckFindings(msgspec.Struct):
    """The result of asking the nodes. `positions` and `sources` list only what was read successfully."""

    now_ms: int
    failures: dict[FailureKey, FailureTally] = {}
    problems: dict[ProblemKey, str] = {}
    positions: dict[str, ReadPosition] = {}
    sources: set[str] = set()
    undecided: set[ProblemKey] = set()  # neither to be reported nor to be cleared
    losses: dict[ProblemKey, EventLoss] = {}  # of the sinks that are not behind
    members: MemberSummary | None = None
    listed_codes: set[str] = set()  # including those that are ignored or not yet confirmed
    unmeasured_queues: set[tuple[str, str]] = set()  # They have queued jobs of unknown age, as while a new leader loads them.

    def has_problem(self, *codes: str) -> bool:
        return any(key.code in codes for key in self.problems)
