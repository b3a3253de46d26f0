"""What must be decided about a problem's code. `core/problems.py` has one such row for each."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from enum import Enum, Flag, auto
from typing import Final, Literal

# How long a node may need to find a problem again after a restart. The slowest is `disk-slow`, unless a row says otherwise.
REDISCOVERY_MS: Final = 300_000


class ProblemList(Flag):
    """Where a code can appear."""

    QUEUE = auto()  # in a queue's `trouble`, and so in the overview and in events
    TENANT = auto()  # in the overview of all tenants
    OVERVIEW = auto()  # in the overview, as a problem of the cluster
    WARNINGS = auto()  # in the cluster's `risks`
    CHECK = auto()  # `wheelsched check` finds it by itself


# The lists whose codes make up `TroubleCode`. Nodes send a queue's codes to each other, and an earlier release cannot decode a new one.
TROUBLE_LISTS: Final = ProblemList.QUEUE | ProblemList.TENANT | ProblemList.OVERVIEW


class CheckReports(Enum):
    """When `wheelsched check` reports a new problem."""

    AT_ONCE = auto()
    IF_IT_LASTS = auto()  # A restart, an election or the end of a pause causes it for a moment.
    NEVER = auto()


class ProblemWitness(Enum):
    """Who must respond before a problem that is no longer listed counts as cleared."""

    LEADERS = auto()  # It follows from replicated data.
    LOADED_LEADERS = auto()  # So does this, once the leaders have loaded the queue.
    NAMED_NODES = auto()  # Only the nodes that it names know of it.
    ALL_NODES = auto()  # Any node may keep it in memory.
    NOTICING_NODE = auto()  # It concerns the cluster, but names the node that noticed, whose work another may take over.


@dataclass(frozen=True, slots=True)
class ProblemKind:
    """One code. Its `condition` is Markdown for `docs/reference/problems.md`, with links that start at `docs/`."""

    code: str
    lists: ProblemList
    check: CheckReports
    witness: ProblemWitness
    condition: str
    runbook: str
    _: KW_ONLY
    severity: Literal["error", "warning"] | None = None  # A warning is intentional, or jobs still start on time.
    alerts: tuple[str, ...] = ()
    warns_after_s: int = 0  # how long it must last to become one of the cluster's warnings
    rediscovery_ms: int = REDISCOVERY_MS
    # With `--overdue`, the check leaves out a code that may only mean that the queue is busy.
    means_busy: Literal["always", "if jobs are running", "never"] = "never"
    # Where a response omits the problem just because a node is slow or down.
    hidden_by_missing_node: Literal["everywhere", "in the overview", "nowhere"] = "in the overview"

    def __post_init__(self) -> None:
        assert (self.severity is not None) == bool(self.lists & TROUBLE_LISTS), f"{self.code}: only the overview's codes have a severity"
