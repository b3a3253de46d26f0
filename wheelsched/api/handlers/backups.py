"""Handlers that take and list backups, and that let a restored cluster start running jobs after an operator has checked its data."""

from __future__ import annotations

from wheelsched.api.context.request import Request, Response, ok
from wheelsched.core import instants
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.cluster import BackupInfo, BackupList, BackupRequest, HoldReleased
from wheelsched.core.schemas.strict_json import encode
from wheelsched.node import Node
from wheelsched.services.backup.backup_requests import BackupRunStatus


async def take(node: Node, request: Request) -> Response:
    model = strict_json.decode(BackupRequest, request.body)
    record = await node.backups.take(model.path)
    await node.audit.note(request.author, "", record.id)
    return Response(201, encode(_info(record)))


async def list_backups(node: Node, request: Request) -> Response:
    return ok(BackupList(backups=[_info(record) for record in node.backups.recent()]))


async def release_hold(node: Node, request: Request) -> Response:
    return ok(HoldReleased(was_held=await node.release_hold(request.author)))


def _info(record: BackupRunStatus) -> BackupInfo:
    progress = record.progress
    return BackupInfo(
        id=record.id,
        path=record.path,
        state=record.state,
        groups=progress.groups,
        groups_done=progress.groups_done,
        rows=progress.rows,
        bytes=progress.bytes,
        began_at=instants.format_instant(record.began_at_ms),
        ended_at=instants.format_instant(record.ended_at_ms) if record.ended_at_ms else None,
        error=record.error or None,
    )
