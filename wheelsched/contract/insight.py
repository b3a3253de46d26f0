"""Bodies of the calls by which an operator finds out what is wrong, and mends it."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from wheelsched.contract.names import TroubleCode
from wheelsched.contract.shapes import Answer, Instant, LatenessInfo


class TroubleInfo(Answer, kw_only=True):
    """`queue` null: of the cluster."""

    code: TroubleCode
    severity: Literal["error", "warning"]
    queue: str | None
    count: Annotated[int, Meta(description="Jobs; of the cluster, nodes or groups.")]
    since: Instant
    detail: str


class JobSums(Answer):
    scheduled: int
    ready: int
    running: int
    retrying: int
    dead: int


class LatenessByTiming(Answer):
    precise: LatenessInfo
    flexible: LatenessInfo


class HistoryInfo(Answer):
    """The last hour, a value a step; null where nothing is known. `ready`, `running`: how many there were; the others: how many attempts
    started and failed, and how many jobs died, in that step."""

    from_: Instant = msgspec.field(name="from")
    step_s: int
    ready: list[int | None]
    running: list[int | None]
    started: list[int | None]
    failed: list[int | None]
    dead: list[int | None]


class Overview(Answer, kw_only=True):
    now: Instant
    oldest_ready_age_s: float | None
    lateness: LatenessByTiming
    jobs: JobSums
    trouble: Annotated[list[TroubleInfo], Meta(description="Errors first, then the oldest; at most 50.")]
    history: HistoryInfo
