"""Handlers that create, read, list and delete tenants."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from wheelsched.api.codec import cursors, responses
from wheelsched.api.codec.query_params import choice_in
from wheelsched.api.codec.settings import TENANT_SETTINGS, merge_settings
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.api.context.retry_safety import after_change
from wheelsched.core.errors import InvalidRequest, WheelschedError
from wheelsched.core.limits import NAME_LENGTH_MAX
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_name
from wheelsched.core.schemas.diagnostics import JobSums, LatenessByTiming, TenantActivity
from wheelsched.core.schemas.enums import TroubleCode
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.schemas.strict_json import encode
from wheelsched.core.schemas.tenants import TenantInfo, TenantPage, TenantPatch, TenantPut, TenantUsage
from wheelsched.model.tenants import DEFAULT, SYSTEM, TenantRow
from wheelsched.node import Node
from wheelsched.runtime.pacer import paced
from wheelsched.services.diagnostics.cluster_overview import TenantDiagnosis
from wheelsched.services.queue_problems import age_s
from wheelsched.services.tenants.auth import no_tenant

_USAGE_S: Final = 2.0


def _name(request: Request) -> str:
    check_name(request.name, "", "tenant")
    return request.name


def _changeable_name(request: Request) -> str:
    if (name := _name(request)) == SYSTEM:
        raise InvalidRequest(f"the tenant name {SYSTEM} is reserved; choose another name")
    return name


async def put(node: Node, request: Request) -> Response:
    name = _changeable_name(request)
    row = TENANT_SETTINGS.to_row(strict_json.decode(TenantPut, request.body))
    is_new = await node.tenants.put(name, row, author=request.author)
    return await _changed(node, 201 if is_new else 200, _render(node, name, row))


async def patch(node: Node, request: Request) -> Response:
    name = _changeable_name(request)
    strict_json.decode(TenantPatch, request.body)

    def change(current: TenantRow) -> TenantRow:
        return TENANT_SETTINGS.to_row(merge_settings(TenantPut, TENANT_SETTINGS.to_info(current, node.upgrade.format), request.body))

    return await _changed(node, 200, _render(node, name, await node.tenants.update(name, change, author=request.author)))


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
    search = request.query.get("search", [""])[0].lower()
    if len(search) > NAME_LENGTH_MAX:
        raise invalid("?search", f"search has more than {NAME_LENGTH_MAX} characters; send part of a tenant's name")
    if (order := choice_in(request, "order", "name", "trouble", "load")) != "name":
        return ok(await _ranked_page(node, request, order, search, limit))
    codec = cursors.CursorCodec(node.settings.cluster.name, "tenants", search)
    position = cursors.position_of(request.query, codec)
    tenants, after = await node.tenants.page(after=position.decode() if position else "", limit=limit, search=search)
    info = [_render(node, name, row) for name, row in tenants]
    await _add_usage_if_known(node, info)
    return ok(TenantPage(tenants=info, next_cursor=codec.cursor(None if after is None else after.encode())))


async def _ranked_page(node: Node, request: Request, order: str, search: str, limit: int) -> TenantPage:
    """Return a page of the cached diagnosis. Ranks change all the time, so the cursor is only an offset."""
    codec = cursors.CursorCodec(node.settings.cluster.name, "ranked tenants", f"{order} {search}")
    first = int.from_bytes((cursors.position_of(request.query, codec) or b"")[:4])
    view, end = await node.cluster_overview.read(), first + limit
    found = [tenant async for tenant in paced(view.tenants[order]) if search in tenant.name.lower()] if search else view.tenants[order]
    gaps = view.gaps
    info = [_with_activity(node, tenant, view.load, gaps) async for tenant in paced(found[first:end])]
    return TenantPage(tenants=info, next_cursor=codec.cursor(end.to_bytes(4) if end < len(found) else None))


def _with_activity(node: Node, tenant: TenantDiagnosis, cluster_load: int, gaps: list[TroubleCode]) -> TenantInfo:
    info, report = _render(node, tenant.name, tenant.settings), tenant.report
    if not gaps:
        info.usage = TenantUsage(creates_per_s=math.ceil(report.created / 60), **report.usage._asdict())
    info.activity = TenantActivity(
        jobs=JobSums(*report.jobs),
        oldest_ready_age_s=age_s(tenant.oldest_due_at_ms, report.at_ms),
        lateness=LatenessByTiming(*map(responses.lateness, report.lateness)),
        creates_per_s=round(report.created / 60, 2),
        starts_per_s=round(report.started / 60, 2),
        load_share=round(tenant.load / max(cluster_load, 1), 4),
        trouble=[*gaps, *dict.fromkeys(found.code for found in tenant.trouble)],
    )
    return info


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
