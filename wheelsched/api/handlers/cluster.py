"""Handlers that show the cluster, change its membership, transfer leadership, rewind the data and compact the nodes."""

from __future__ import annotations

from wheelsched.api.context.request import Request, Response, ok
from wheelsched.cluster.membership.admin import GroupStatusView, MemberView
from wheelsched.cluster.membership.member_table import group_name
from wheelsched.cluster.membership.rpcs import Risk
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.instants import format_instant
from wheelsched.core.problems import problem_kind
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_name, given
from wheelsched.core.schemas.cluster import (
    ClusterGroup,
    ClusterInfo,
    ClusterMember,
    ClusterRisk,
    GroupChange,
    GroupReplica,
    GroupTransfer,
    NodeAdd,
    PromotedGroup,
    PromotionInfo,
    PromotionRequest,
    RewindInfo,
    RewindRequest,
    Transferring,
)
from wheelsched.core.schemas.compaction import CompactionList
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.schemas.strict_json import encode
from wheelsched.node import Node


async def get(node: Node, request: Request) -> Response:
    view = await node.cluster.view()
    info = ClusterInfo(
        name=node.settings.cluster.name,
        id=view.cluster_id.hex(),
        version=view.version,
        replication_factor=view.replication_factor,
        format=node.upgrade.format,
        era=view.era,
        promoting=view.is_switching,
        settled=view.is_settled,
        nodes=[_member(member) for member in view.members],
        groups=[_group(group) for group in view.groups],
        risks=[_risk(risk) for risk in view.risks],
    )
    return ok(info)


async def add_node(node: Node, request: Request) -> Response:
    model = strict_json.decode(NodeAdd, request.body)
    check_name(model.id, "/id", "node")
    http, peer = given(model.http, ""), given(model.peer, "")
    standby = given(model.standby, None)
    if model.replace is True:
        if standby is not None:
            raise invalid("/standby", "standby cannot be combined with replace; a replacement stays on the side of the node it replaces")
        return _accepted(await node.cluster.replace(model.id, http, peer, author=request.author))
    for name, value in (("http", http), ("peer", peer)):
        if not value:
            raise invalid(f"/{name}", f"{name} is required; send the {name} address of {model.id} as host:port")
    return _accepted(await node.cluster.add(model.id, http, peer, standby=standby, author=request.author))


async def remove_node(node: Node, request: Request) -> Response:
    force = _flag(request, "force")
    return _accepted(await node.cluster.remove(_node(request), force=force, author=request.author))


async def drain_node(node: Node, request: Request) -> Response:
    return _accepted(await node.cluster.drain(_node(request), author=request.author))


async def transfer(node: Node, request: Request) -> Response:
    model = strict_json.decode(GroupTransfer, request.body)
    check_name(model.to, "/to", "node")
    await node.cluster.transfer(request.name, model.to)
    await node.audit.note(request.author, "", request.name)
    return Response(202, encode(Transferring(group=request.name, to=model.to)))


async def rewind(node: Node, request: Request) -> Response:
    model = strict_json.decode(RewindRequest, request.body or b"{}")
    times_ms = await node.rewinds.find_ahead()
    data_at = format_instant(max(times_ms.values())) if times_ms else None
    now, delay_s = format_instant(node.clock.wall_ms()), max(node.trusted_time.doubt_ms(), 0) / 1_000
    if (times_ms or delay_s) and model.dry_run is not True:
        await node.rewinds.confirm()
        await node.audit.note(request.author, "", data_at or now)
    return ok(RewindInfo(now=now, data_at=data_at, groups=len(times_ms), deletion_delay_s=delay_s))


async def promote(node: Node, request: Request) -> Response:
    model = strict_json.decode(PromotionRequest, request.body or b"{}")
    without: list[str] = given(model.without, [])
    for index, name in enumerate(without):
        check_name(name, f"/without/{index}", "node")
    if model.force is not True:
        if without or model.hold is True:
            field = "without" if without else "hold"
            raise invalid(f"/{field}", f"{field} needs force; a planned promotion uses every node and interrupts no job")
        era = await node.cluster.promote_planned(author=request.author)
        return Response(202, encode(PromotionInfo(era=era, held=node.dispatcher.on_hold, groups=[])))
    if node.promotion is None:
        raise InvalidRequest("this is a single node, and only the standby nodes of a cluster can be promoted")
    await node.access.confirm_current(request.caller)
    outcome = await node.promotion.promote(without=without, hold=model.hold is True, author=request.author)
    groups = [PromotedGroup(group=group_name(group), complete_until=format_instant(ms)) for group, ms in outcome.complete_until_ms.items()]
    return Response(202, encode(PromotionInfo(era=outcome.era, held=node.dispatcher.on_hold, groups=groups)))


async def compact(node: Node, request: Request) -> Response:
    return Response(202, encode(await node.compactions.start(request.author)))


async def list_compactions(node: Node, request: Request) -> Response:
    return ok(CompactionList(compactions=await node.compactions.recent()))


def _node(request: Request) -> str:
    check_name(request.name, "", "node")
    return request.name


def _flag(request: Request, name: str) -> bool:
    values = request.query.get(name, [])
    if len(values) > 1 or (values and values[0] not in ("true", "false")):
        raise invalid("", f"{name} must be given once, as true or false")
    return values == ["true"]


def _accepted(member: MemberView) -> Response:
    return Response(202, encode(_member(member)))


def _member(view: MemberView) -> ClusterMember:
    health = view.health
    member = ClusterMember(
        id=view.name,
        state=view.state,  # type: ignore[arg-type]
        http=view.http,
        peer=view.peer,
        up=view.is_up,
        leads=view.leads,
        holds=view.holds,
        leaves=view.leaves,
        lost=view.is_gone,
        release=view.release or None,
        uptime_s=_seconds(view.uptime_ms),
        clock_offset_s=_seconds(view.clock_offset_ms),
        clock_off=view.is_clock_off,
        ready=False,
        reasons=["the node did not respond"],
        disk_free_bytes=None,
        dispatch_lag_s=None,
        time_zone_data=None,
        format_max=view.format_max,
        zone=view.zone or None,
        machine=view.machine or None,
        standby=view.is_standby,
        fault=view.fault or None,
        unreached=list(view.unreached),
    )
    if health is not None:
        member.ready, member.reasons = not health.reasons, list(health.reasons)
        member.disk_free_bytes, member.time_zone_data = health.disk_free_bytes, health.time_zone_data
        member.dispatch_lag_s = _seconds(health.dispatch_lag_ms)
    return member


def _risk(risk: Risk) -> ClusterRisk:
    return ClusterRisk(
        code=risk.code, node=risk.node or None, subject=risk.subject or None, detail=risk.detail, runbook=problem_kind(risk.code).runbook
    )


def _seconds(ms: int | None) -> float | None:
    return None if ms is None else ms / 1_000


def _group(view: GroupStatusView) -> ClusterGroup:
    change = view.change
    return ClusterGroup(
        group=view.name,
        leader=view.leader,
        preferred=view.preferred,
        term=view.term,
        commit=view.commit,
        log_bytes=view.log_bytes,
        replicas=[
            GroupReplica(
                node=replica.name,
                role=replica.role,  # type: ignore[arg-type]
                state=replica.state,
                up=replica.is_up,
                lag=replica.lag,
                copy_percent=None if replica.copy is None else replica.copy.percent,
                copy_remaining_s=None if replica.copy is None else replica.copy.remaining_s,
            )
            for replica in view.replicas
        ],
        change=None if change is None else GroupChange(enter=change.enter, leave=change.leave, fault=change.fault or None),
        transfer_to=view.transfer_to,
        format=view.format,
        standby_lag_s=_seconds(view.standby_lag_ms),
    )
