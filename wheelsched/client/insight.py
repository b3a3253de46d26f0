"""What the calls answer by which an operator finds out what is wrong, and mends it; records as those of `types.py`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from datetime import datetime

from msgspec import Struct, field

from wheelsched.client.types import Lateness


class Trouble(Struct, frozen=True, kw_only=True):
    """`queue` None: of the cluster."""

    code: str
    severity: str
    queue: str | None
    count: int
    since: datetime
    detail: str


class History(Struct, frozen=True, kw_only=True):
    """The last hour, a value a step; None where nothing is known."""

    from_at: datetime = field(name="from")
    step_s: int
    ready: tuple[int | None, ...]
    running: tuple[int | None, ...]
    started: tuple[int | None, ...]
    failed: tuple[int | None, ...]
    dead: tuple[int | None, ...]


class Overview(Struct, frozen=True, kw_only=True):
    """`lateness`: of precise and flexible jobs; `jobs`: how many are scheduled, ready, running, retrying, dead."""

    now: datetime
    oldest_ready_age_s: float | None
    lateness: Mapping[str, Lateness]
    jobs: Mapping[str, int]
    trouble: tuple[Trouble, ...]
    history: History


class WaitReason(Struct, frozen=True, kw_only=True):
    code: str
    detail: str


class Waiting(Struct, frozen=True, kw_only=True):
    """`until`: the instant that it waits for, if it is one; `ahead`: jobs that come first, counted to 1,000."""

    status: str
    since: datetime
    until: datetime | None
    reasons: tuple[WaitReason, ...]
    ahead: int


class DeadLetterGroup(Struct, frozen=True, kw_only=True):
    """`error` None: of a private queue."""

    error_group: str
    queue: str
    error: str | None
    jobs: int
    first_at: datetime
    last_at: datetime
    job_id: str


class DeadLetterSummary(Struct, frozen=True, kw_only=True):
    """`is_exact` False: there are more."""

    groups: tuple[DeadLetterGroup, ...]
    jobs: int
    is_exact: bool


class BulkResult(Struct, frozen=True, kw_only=True):
    """`refused`: how many by the code of their error. `next_cursor` None: all is done."""

    matched: int = 0
    is_exact: bool = True
    changed: int = 0
    refused: Mapping[str, int] = {}
    next_cursor: str | None = None

    def __add__(self, later: BulkResult) -> BulkResult:
        return BulkResult(
            matched=self.matched + later.matched,
            is_exact=self.is_exact and later.is_exact,
            changed=self.changed + later.changed,
            refused=dict(Counter(self.refused) + Counter(later.refused)),
            next_cursor=later.next_cursor,
        )
