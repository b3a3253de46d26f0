"""The records that help an operator find and fix problems."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from msgspec import Struct, field

from wheelsched.client.types import Job, Lateness


class Trouble(Struct, frozen=True, kw_only=True):
    """A problem that the cluster has detected. `queue` is None if it affects the whole cluster or a whole tenant.

    `tenant` is set only with `all_tenants`. `job_id` is set only for `key-blocked`, and names the job that holds the key.
    """

    code: str
    severity: str
    queue: str | None
    count: int
    since: datetime
    detail: str
    tenant: str | None = None
    job_id: str | None = None


class History(Struct, frozen=True, kw_only=True):
    """Job counts for the last hour, with one value every `step_s` seconds from `from_at`. A value is None if it is unknown."""

    from_at: datetime = field(name="from")
    step_s: int
    ready: tuple[int | None, ...]
    running: tuple[int | None, ...]
    started: tuple[int | None, ...]
    failed: tuple[int | None, ...]
    dead: tuple[int | None, ...]


class DeadQueue(Struct, frozen=True, kw_only=True):
    """A queue and the number of its dead letters. `tenant` is None unless the overview covers all tenants."""

    queue: str
    jobs: int
    tenant: str | None = None


class Overview(Struct, frozen=True, kw_only=True):
    """A summary of all queues.

    Attributes:
        lateness: Start delays for `precise` and `flexible` jobs.
        jobs: How many jobs are `scheduled`, `ready` (QUEUED), `running`, `retrying` and `dead`.
        finished: How many `succeeded`, `cancelled` and `skipped` jobs are still kept. It is empty if the server is too old to say.
        trouble: The current problems.
        counted_since: The latest start of a node. `history` and `lateness` may miss what happened before it.
        tenant_count: With `all_tenants`, the number of tenants.
        trouble_count: With `all_tenants`, the number of problems, of which `trouble` has up to 50.
        is_loading: Whether a node is still loading due jobs. Until then, `jobs` counts some of them as `scheduled`.
        dead_queues: Up to five queues with the most dead letters.
    """

    now: datetime
    oldest_ready_age_s: float | None
    lateness: Mapping[str, Lateness]
    jobs: Mapping[str, int]
    trouble: tuple[Trouble, ...]
    history: History
    finished: Mapping[str, int] = {}
    counted_since: datetime | None = None
    tenant_count: int | None = None
    trouble_count: int | None = None
    is_loading: bool = False
    dead_queues: tuple[DeadQueue, ...] = ()


class JobMatches(Struct, frozen=True, kw_only=True):
    """The jobs that `jobs.search` found.

    Attributes:
        is_exact: False if other jobs may have the job key too.
        next_cursor: None unless there are more job ids to search, which takes millions of jobs.
        tenants: With `all_tenants`, the tenant of each job, by job id.
    """

    jobs: tuple[Job, ...]
    is_exact: bool
    next_cursor: str | None
    tenants: Mapping[str, str] = {}


class WaitReason(Struct, frozen=True, kw_only=True):
    """One reason why a job is not running, as a stable `code` and a readable `detail`."""

    code: str
    detail: str


class Waiting(Struct, frozen=True, kw_only=True):
    """Why a job is not running.

    Attributes:
        until: The time that the job is waiting for, if any.
        ahead: How many jobs are ahead of it, counted up to 1,000.
    """

    status: str
    since: datetime
    until: datetime | None
    reasons: tuple[WaitReason, ...]
    ahead: int


class DeadLetterGroup(Struct, frozen=True, kw_only=True):
    """A group of DEAD jobs of one queue and task that failed with similar errors.

    `job_id` is one of those jobs. `error` is None if the queue is private and your token lacks the `operate` scope.
    `source` is a callback's endpoint, or the schedule or flow task of jobs that have no task.
    """

    error_group: str
    queue: str
    error: str | None
    jobs: int
    first_at: datetime
    last_at: datetime
    job_id: str
    task: str | None = None
    source: str | None = None


class DeadLetterSummary(Struct, frozen=True, kw_only=True):
    """DEAD jobs grouped by error. If `is_exact` is False, there are more jobs than were counted."""

    groups: tuple[DeadLetterGroup, ...]
    jobs: int
    is_exact: bool


class BulkResult(Struct, frozen=True, kw_only=True):
    """The totals of `jobs.change_many`.

    Attributes:
        matched: How many jobs were selected.
        is_exact: False if the counts are lower bounds.
        changed: How many of the selected jobs were changed.
        stopping: How many of the changed jobs were running, and have only been asked to stop.
        linked: How many children and tasks went with the changed jobs, without being selected.
        refused: How many jobs could not be changed, by error code.
        next_cursor: None once the operation has finished.
        start_cursor: After a dry run of a filter, pass this to `change_many` to change only the jobs that the dry run covered.
        preview: With `preview=True`, the `counts`, `statuses`, `linked`, `jobs` and other fields that the HTTP API returns. It is None
            without the `read` scope.
        sort_keys: In a dry run by ids, a string for each job whose order matters, which sorts in that order.
    """

    matched: int = 0
    is_exact: bool = True
    changed: int = 0
    stopping: int = 0
    linked: int = 0
    refused: Mapping[str, int] = {}
    next_cursor: str | None = None
    start_cursor: str | None = None
    preview: Mapping[str, Any] | None = None
    sort_keys: Mapping[str, str] = {}

    def __add__(self, later: BulkResult) -> BulkResult:
        return BulkResult(
            matched=self.matched + later.matched,
            is_exact=self.is_exact and later.is_exact,
            changed=self.changed + later.changed,
            stopping=self.stopping + later.stopping,
            linked=self.linked + later.linked,
            start_cursor=later.start_cursor,
            refused=dict(Counter(self.refused) + Counter(later.refused)),
            next_cursor=later.next_cursor,
            preview=later.preview,
            sort_keys={**self.sort_keys, **later.sort_keys},
        )
