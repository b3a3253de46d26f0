"""Stores the log lines that workers send with heartbeats, completions and releases, and serves a job's log."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from wheelsched.api.codec import credential_detection, redaction, responses
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.api.handlers import jobs
from wheelsched.cluster.routing.router import AGAIN
from wheelsched.core import limits
from wheelsched.core.errors import Forbidden, OutcomeUnknown, QuotaExceeded, Unavailable, WheelschedError
from wheelsched.core.instants import INSTANT_MS_MAX, format_instant, parse_instant
from wheelsched.core.job_logs import BoundedLog, NumberedLine, fitted
from wheelsched.core.schemas.attempts import AttemptLog, JobLogs, LogLine, LogLineInfo
from wheelsched.core.schemas.base import given
from wheelsched.core.schemas.problem import invalid, refusal
from wheelsched.core.schemas.strict_json import shown
from wheelsched.core.tracebacks import without_frames
from wheelsched.model.commands import AppendLog
from wheelsched.model.job_logs import AttemptLogRow
from wheelsched.node import Node


def parse(node: Node, token: tuple[bytes, int, int], log: list[LogLine] | UnsetType) -> AppendLog | None:
    """Validate the `log` field of a request, and return the command that stores it, or None if there is nothing to store.

    A log that is too long is trimmed, because rejecting it would hold up the outcome that it comes with.
    """
    if isinstance(log, UnsetType) or not log:
        return None
    # Each line counts for at least its overhead, so no line from the middle of a longer log could be kept.
    half = limits.LOG_LINES_MAX // 2
    indexes = range(len(log)) if len(log) <= 2 * half else [*range(half), *range(len(log) - half, len(log))]
    # While it is trimmed, a line's number is its index in the request.
    kept = BoundedLog(_parse_line(node, index, log[index]) for index in indexes).lines()
    gap_at = next((position for position, line in enumerate(kept) if line.number != position), len(kept))
    omitted_count = sum(line.number is UNSET for line in log[gap_at : gap_at + len(log) - len(kept)])
    lines = [replace(line, number=given(log[line.number].number, 0)) for line in kept]
    return AppendLog(*token, lines, dedup_id=node.rng.getrandbits(62) + 1, omitted=(gap_at, omitted_count))


def _parse_line(node: Node, index: int, line: LogLine) -> NumberedLine:
    try:
        at_ms = node.clock.wall_ms() if isinstance(line.at, UnsetType) else parse_instant(line.at)
    except ValueError as error:
        raise invalid(f"/log/{index}/at", f"log.{index}.at {shown(line.at)} {error}") from None
    if not 0 <= at_ms <= INSTANT_MS_MAX:
        raise invalid(f"/log/{index}/at", f"log.{index}.at {shown(line.at)} is not between the years 1970 and 9999")
    return NumberedLine(index, at_ms, given(line.level, "info"), fitted(line.message))


async def store_many(node: Node, tenant: str, logs: Mapping[int, AppendLog]) -> dict[int, WheelschedError]:
    """Store the logs of a batch's items, and return an error for each item whose log may not have been stored, by its index.

    A stale lease is not reported here, because the item's own heartbeat or completion reports it. If the tenant's storage is full, the
    lines are only counted.
    """
    commands = [replace(log, tenant=tenant, lines=await credential_detection.masked(node, tenant, log.lines)) for log in logs.values()]
    try:
        try:
            await node.quotas.check_stored(tenant)
        except QuotaExceeded:
            commands = [replace(command, is_over_quota=True) for command in commands]
        replies = await node.propose_many(commands)
    except (Unavailable, OutcomeUnknown) as error:
        return dict.fromkeys(logs, without_frames(error))
    return {index: refusal(reply) for index, reply in zip(logs, replies, strict=True) if reply.refusal in AGAIN}


async def store(node: Node, tenant: str, log: AppendLog | None) -> None:
    """Store the log of a single request, if it has one. Raise the error if it may not have been stored."""
    if log is not None and (errors := await store_many(node, tenant, {0: log})):
        raise errors[0]


async def get(node: Node, request: Request) -> Response:
    record = await jobs.record_of(node, request, jobs.job_id_of(request))
    if redaction.hides(node, request, record.state.queue):
        raise Forbidden(f"{request.name} is in a private queue; use a token with the operate scope to read its log")
    return ok(JobLogs(status=responses.STATUS_NAMES[record.status], attempts=[*map(_render, node.jobs.logs_here(record))]))


def _render(row: AttemptLogRow) -> AttemptLog:
    lines = [LogLineInfo(number=line.number, at=format_instant(line.at_ms), level=line.level, message=line.message) for line in row.lines]
    return AttemptLog(attempt=row.attempt, started_at=format_instant(row.started_at_ms), lines=lines, dropped=row.line_count - len(lines))
