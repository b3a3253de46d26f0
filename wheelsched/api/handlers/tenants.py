"""Handlers that create, read, list and delete tenants."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from wheelsched.api.codec import cursors
from wheelsched.api.codec.settings import TENANT_SETTINGS
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.api.context.retry_safety import after_change
from wheelsched.core.errors import InvalidRequest, WheelschedError
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_name
from wheelsched.core.schemas.strict_json import encode
from wheelsched.core.schemas.tenants import TenantInfo, TenantPage, TenantPut, TenantUsage
from wheelsched.model.tenants import DEFAULT, SYSTEM, TenantRow
from wheelsched.node import Node
from wheelsched.services.tenants.auth import no_tenant

_USAGE_S: Final = 2.0


def _name(request: Request) -> str:
    check_name(request.name, "", "tenant")
    return request.name


async def put(node: Node, request: Request) -> Response:
    name = _name(request)
    if name == SYSTEM:
        raise InvalidRequest(f"the tenant name {SYSTEM} is reserved; choose another name")
    row = TENANT_SETTINGS.to_row(strict_json.decode(TenantPut, request.body))
    is_new = await node.tenants.put(name, row, author=request.author)
    return await _changed(node, 201 if is_new else 200, _render(node, name, row))


async def get(node: Node, request: Request) -> Response:
    name = _name(request)
    row = await node.tenants.get(name) if request.caller.tenant in ("", name) else None
    if row is None:
        raise no_tenant(name)
    info = _render(node, name, row)
    await _add_usage(node, [info])
    return ok(info)


async def list_tenants(node: Node, request: Request) -> Response:
    limit = cursors.limit_of(request.query)
    codec = cursors.CursorCodec(node.settings.cluster.name, "tenants", "")
    position = cursors.position_of(request.query, codec)
    tenants, after = await node.tenants.page(after=position.decode() if position else "", limit=limit)
    info = [_render(node, name, row) for name, row in tenants]
    await _add_usage_if_known(node, info)
    return ok(TenantPage(tenants=info, next_cursor=codec.cursor(None if after is None else after.encode())))


async def delete(node: Node, request: Request) -> Response:
    """Delete a tenant. It becomes unusable at once, and its data is removed in the background."""
    name = _name(request)
    if name in (SYSTEM, DEFAULT):
        raise InvalidRequest(f"tenant {name} is built in and cannot be deleted")
    await node.tenants.delete(name, author=request.author)
    with after_change(f"tenant {name} is being deleted"):
        row = await node.tenants.get(name) or TenantRow()
    return await _changed(node, 202, _render(node, name, replace(row, deleted_at_ms=1)))


def _render(node: Node, name: str, row: TenantRow) -> TenantInfo:
    return TenantInfo(name=name, settings=TENANT_SETTINGS.to_info(row, node.upgrade.format), deleting=row.deleted_at_ms > 0)


async def _changed(node: Node, status: int, info: TenantInfo) -> Response:
    await _add_usage_if_known(node, [info])
    return Response(status, encode(info))


async def _add_usage(node: Node, tenants: list[TenantInfo]) -> None:
    usage, names = node.quotas.usage, [tenant.name for tenant in tenants]
    for tenant, rate, stock in zip(tenants, await usage.create_rates(names), await usage.stocks(names), strict=True):
        tenant.usage = TenantUsage(creates_per_s=rate, **stock._asdict())


async def _add_usage_if_known(node: Node, tenants: list[TenantInfo]) -> None:
    """Fill in each tenant's usage figures, or leave them out if they cannot be collected in time.

    Collecting them needs the leaders of the job groups, and tenants must remain manageable while a group has no leader.
    """
    with suppress(WheelschedError, TimeoutError):
        async with asyncio.timeout(_USAGE_S):
            await _add_usage(node, tenants)
