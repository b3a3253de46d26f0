"""Handlers that take and list backups, and that let a restored cluster start running jobs after an operator has checked its data."""

from __future__ import annotations

from functools import partial

from wheelsched.api.context.request import Request, Response, ok
from wheelsched.core import instants
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.cluster import BackupList, BackupRequest, ContinuousBackupInfo, GroupBackupInfo, HoldReleased
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.keys import META_GROUP
from wheelsched.node import Node


async def take(node: Node, request: Request) -> Response:
    model = strict_json.decode(BackupRequest, request.body)
    info = await node.detached_backups.take(model.path, partial(node.audit.note, request.author, ""))
    return Response(201, encode(info))


async def list_backups(node: Node, request: Request) -> Response:
    if paths := request.query.get("path"):
        return ok(BackupList(backups=await node.detached_backups.find(paths[0])))
    return ok(BackupList(backups=[record.info() for record in node.backups.recent()]))


async def get_continuous(node: Node, request: Request) -> Response:
    service, settings = node.continuous_backups, node.settings.backups
    reports = await service.reports() if service.is_on and not service.is_held() else []
    groups = [
        GroupBackupInfo(
            group=None if report.group == META_GROUP else report.group,
            node=report.node or None,
            lag_s=service.lag_s(report),
            restorable_from=_instant(report.from_ms),
            restorable_until=_instant(report.until_ms),
            base_copy_at=_instant(report.base_ms),
            base_copy_progress=report.base_progress,
            base_copy_remaining_s=report.base_remaining_s,
            error=report.error or None,
        )
        for report in reports
    ]
    from_ms, until_ms = max((report.from_ms for report in reports), default=0), min((report.until_ms for report in reports), default=0)
    return ok(
        ContinuousBackupInfo(
            state=service.state_of(reports),
            url=settings.url or None,
            timeline=next((report.timeline for report in reports if report.timeline), None),
            lag_s=max((group.lag_s for group in groups), default=None),
            lag_max_s=settings.lag_max_s,
            keep_s=settings.keep_s,
            restorable_from=_instant(from_ms) if 0 < from_ms <= until_ms else None,
            restorable_until=_instant(until_ms) if 0 < from_ms <= until_ms else None,
            error=service.error_of(reports) or None,
            groups=groups,
            warning=service.warning_of(reports) or None,
        )
    )


def _instant(at_ms: int) -> str | None:
    return instants.format_instant(at_ms) if at_ms else None


async def release_hold(node: Node, request: Request) -> Response:
    return ok(HoldReleased(was_held=await node.release_hold(request.author)))
