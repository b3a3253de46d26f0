"""Runs a forced promotion from the standby node that received the operator's request.

The coordinator keeps no state of its own. All that a second run needs is in the nodes' seals and logs, and two runs that see the same
frozen logs make the same choice.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from wheelsched.cluster.membership.member_table import MemberTable, MemberTableEditor
from wheelsched.cluster.membership.reconciler import Ask
from wheelsched.cluster.membership.standby import is_switching
from wheelsched.cluster.promotion.participant import (
    APPEND,
    INSPECT,
    LISTEN_MS,
    SEAL,
    PromoteReplicasRequest,
    PromotionParticipant,
    PromotionParticipantReport,
)
from wheelsched.cluster.promotion.plan import GroupPromotionPlan, group_rows, plan_group
from wheelsched.cluster.routing.rpc import Result, Rpc, RpcServer
from wheelsched.core.clock import Clock
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown, Unavailable, VersionMismatch
from wheelsched.model.audit import NOBODY, AuditAuthor
from wheelsched.model.cluster import MemberRow, MemberState
from wheelsched.model.commands import RecordForcedPromotion
from wheelsched.model.keys import META_GROUP
from wheelsched.model.promotion import ForcedPromotionSeal

log = structlog.get_logger(__name__)

INSPECT_TIMEOUT_MS, STEP_TIMEOUT_MS = 2_000, 10_000
# How long a leader that was just heard, or a node that does not respond, is waited for before the promotion is refused.
PATIENCE_MS: Final = LISTEN_MS + 500
# If the old side needs longer than this to stop, the caller is told to repeat the request instead of being kept waiting.
WAIT_MS_MAX: Final = 15_000
_RETRY_MS: Final = 100
_RUNS_MAX: Final = 5

Reports = Mapping[int, PromotionParticipantReport]


@dataclass(frozen=True, slots=True)
class PromotionOutcome:
    """The result of a forced promotion of the standby nodes.

    `era`: the number of this promotion.
    `complete_until_ms`: for each group, the time up to which all acknowledged writes survived. Later writes may have been lost.
    """

    era: int
    complete_until_ms: Mapping[int, int]


class ForcedPromotionCoordinator:
    """Makes the standby nodes take over the cluster after the active nodes have been lost.

    It first *seals* each standby node, which durably promises to accept nothing more from the nodes that do not take part. It then
    continues each group from its most complete standby replica.

    `ask`: sends an RPC, like `Transport.request`.
    """

    def __init__(
        self, own_id: int, local: PromotionParticipant, table: MemberTable, changes: MemberTableEditor, ask: Ask, clock: Clock
    ) -> None:
        self._own_id = own_id
        self.local = local
        self._own_rpcs = RpcServer()
        local.register(self._own_rpcs)
        self._table = table
        self._changes = changes
        self._ask = ask
        self._clock = clock

    async def promote(self, *, without: Collection[str] = (), hold: bool = False, author: AuditAuthor = NOBODY) -> PromotionOutcome:
        """Make this node and the other standby nodes take over the cluster, or finish a takeover that was interrupted.

        `without`: the names of standby nodes to leave out.
        `hold`: start no job afterwards until an operator releases the cluster.

        Raise `InvalidRequest` if the takeover would be unsafe. After `Unavailable` or `OutcomeUnknown`, the call must be repeated.
        """
        for _ in range(_RUNS_MAX):
            try:
                return await self._run(without, hold, author)
            except VersionMismatch as overtaken:
                log.info("promotion_restarts", reason=overtaken.detail)
                await self._sleep(_RETRY_MS)
        raise Unavailable("another promotion is in progress; repeat the command to see its result", retry_after_s=1)

    async def _run(self, without: Collection[str], hold: bool, author: AuditAuthor) -> PromotionOutcome:
        seal, reports = await self._prepare(without, hold)
        if not _is_complete(reports):
            _plan(seal, reports)  # this refuses the promotion while nothing has changed yet
            try:
                reports = await self._seal_all(seal)
                plans = _plan(seal, reports)
                await self._outwait_old_side(reports)
                await self._append(seal, plans, author)
            except OutcomeUnknown as error:
                raise OutcomeUnknown(f"the promotion was cut short: {error.detail}; repeat it to finish it") from error
            until_ms = {plan.group: plan.complete_until_ms for plan in plans}
            log.warning("cluster_promoted", era=seal.era, nodes=[self._table.name_of(node) for node in seal.nodes], hold=seal.hold)
        else:
            until_ms = {group: copy.complete_until_ms for one in reports.values() for group, copy in one.copies.items() if copy.is_promoted}
        await self._give_up_late_failures(seal.era)
        return PromotionOutcome(seal.era, dict(sorted(until_ms.items())))

    # ---- before the seal

    async def _prepare(self, without: Collection[str], hold: bool) -> tuple[ForcedPromotionSeal, Reports]:
        """Check that a forced promotion is safe. Return its `ForcedPromotionSeal`, which lists the nodes that take part, and a report from
        each of them.

        It is safe once all those nodes respond, and none of them still hears from a leader among the active nodes. Raise `InvalidRequest`
        if that is not the case within `PATIENCE_MS`.
        """
        until_ms = self._clock.mono_ms() + PATIENCE_MS
        while True:
            own = await self._call(self._own_id, INSPECT, 0)
            self._check_side(own)
            seal = _leave_out(own.seal or _new_seal(self._own_id, own), without, hold, self._table, self._own_id)
            responses = await asyncio.gather(*(self._inspect(node, seal.era) for node in seal.nodes))
            reports = {node: report for node, report in zip(seal.nodes, responses, strict=True) if report is not None}
            self._check_table_is_newest(own, reports)
            for earlier in [report.seal for report in reports.values() if report.seal is not None]:
                seal = _merged(seal, earlier, self._table)
            if self._own_id not in seal.nodes:
                raise InvalidRequest("this node was declared lost, or left out of the promotion; run the command at another standby node")
            reports = {node: report for node, report in reports.items() if node in seal.nodes}
            if _is_complete(reports) or not (obstacle := self._find_obstacle(seal, reports)):
                return seal, reports
            if self._clock.mono_ms() >= until_ms:
                raise InvalidRequest(obstacle)
            await self._sleep(_RETRY_MS)

    def _check_side(self, own: PromotionParticipantReport) -> None:
        """Raise `InvalidRequest` unless this node may run a forced promotion. `own` is its own report.

        It may if it is a standby node, if a planned promotion is under way, or if it is repeating the promotion that made it active.
        """
        members = self._table.members
        if (row := members.get(self._own_id)) is None:
            raise InvalidRequest("this node has not received the member table yet; run the command at another standby node")
        # After a planned promotion has begun, the nodes that were on standby may still depend on voters on the other side.
        if row.standby or is_switching(members, self._table.groups):
            return
        if own.seal is None or any(other.standby for other in self._table.live()):
            raise InvalidRequest(f"{row.name} is not a standby node; run the command at a node of the side that is to take over")

    def _check_table_is_newest(self, own: PromotionParticipantReport, reports: Reports) -> None:
        """Raise `InvalidRequest` if another node's report shows a promotion, or a change of standby nodes, that this node has missed."""
        for node, report in reports.items():
            if report.table_version <= own.table_version or (own.seal is not None and report.era <= own.seal.era):
                continue
            if report.era != own.era or _side_of(self._own_id, report.members) != _side_of(self._own_id, own.members):
                name = self._table.name_of(node)
                raise InvalidRequest(f"{name} has a newer list of the standby nodes than this node; run the command at {name}")

    def _find_obstacle(self, seal: ForcedPromotionSeal, reports: Reports) -> str:
        """Return why the promotion must not begin now, such as a sign that the active nodes are still alive, or an empty string."""
        name_of = self._table.name_of
        for node, report in reports.items():
            if report.hears:
                return (
                    f"{name_of(node)} still hears from {report.hears}, which leads a group, so the active side is alive; promote without "
                    "force, or stop the active side first"
                )
        if silent := [name_of(node) for node in seal.nodes if node not in reports]:
            flags = " ".join(f"--without {name}" for name in silent)
            return f"there is no response from {', '.join(silent)}; start every standby node, or give up for good on those with `{flags}`"
        if starting := [name_of(node) for node, report in reports.items() if report.is_starting]:
            return f"{', '.join(starting)} has just started, and cannot tell yet whether the active side is alive; try again"
        return ""

    async def _inspect(self, node: int, era: int) -> PromotionParticipantReport | None:
        try:
            return await self._call(node, INSPECT, era, timeout_ms=INSPECT_TIMEOUT_MS)
        except (Unavailable, OutcomeUnknown):
            return None

    # ---- from the seal on

    async def _seal_all(self, seal: ForcedPromotionSeal) -> Reports:
        """Make every participating node freeze its logs and promise to ignore all other nodes. Return a consistent set of their reports.

        Two runs of the promotion may overlap. Nodes are sealed in the order of their ids, so the first node that both runs reach decides
        which run wins.

        Reports are collected repeatedly until two rounds agree, because the other run may be promoting a group meanwhile. A single round
        could see replica A just before it is promoted, and replica B just after it has received some of the promotion's entries from A. B
        would then look more complete than A, and would wrongly be chosen.
        """
        reports = {node: await self._call(node, SEAL, seal) for node in seal.nodes}
        while True:
            before = reports
            reports = dict(zip(seal.nodes, await asyncio.gather(*(self._call(node, SEAL, seal) for node in seal.nodes)), strict=True))
            waiting = _unpromoted(reports)
            if all(report.copies[group] == before[node].copies[group] for node, report in reports.items() for group in waiting):
                return reports

    async def _outwait_old_side(self, reports: Reports) -> None:
        """Wait until the formerly active nodes are certain to have stopped working, if `cluster.standby_lag_max_s` is set.

        That setting makes them stop once the standby nodes have confirmed nothing for that many seconds. The wait is 10 % longer, to allow
        for clock drift. If more than `WAIT_MS_MAX` of it remains, raise `Unavailable` instead of waiting.
        """
        if META_GROUP not in _unpromoted(reports):
            return  # an earlier run has waited
        lag_max_ms = max(report.lag_max_ms for report in reports.values())
        wait_ms = lag_max_ms + lag_max_ms // 10 - min(report.sealed_for_ms for report in reports.values())
        if wait_ms > WAIT_MS_MAX:
            wait_s = math.ceil(wait_ms / 1_000)
            raise Unavailable(
                f"the standby nodes are sealed, but cluster.standby_lag_max_s lets the old side run for up to {wait_s} s more; repeat "
                "the promotion then",
                retry_after_s=wait_s,
            )
        await self._sleep(max(wait_ms, 0))

    async def _append(self, seal: ForcedPromotionSeal, plans: Sequence[GroupPromotionPlan], author: AuditAuthor) -> None:
        """Promote each group: ask the node named in its plan to append the log entries that make the standby replicas voters.

        Groups that are already promoted are skipped. The meta group is last, because promoting it lets all other groups resume.
        """
        orders: dict[int, PromoteReplicasRequest] = {}
        for plan in plans:
            if not plan.is_promoted and plan.group != META_GROUP:
                orders.setdefault(plan.node, PromoteReplicasRequest(seal, [])).groups.append(
                    (plan, RecordForcedPromotion(seal.era, plan.complete_until_ms))
                )
        await asyncio.gather(*(self._call(node, APPEND, order) for node, order in orders.items()))
        meta = next(plan for plan in plans if plan.group == META_GROUP)
        if not meta.is_promoted:
            command = RecordForcedPromotion(seal.era, meta.complete_until_ms, seal.nodes, group_rows(plans), seal.hold, author)
            await self._call(meta.node, APPEND, PromoteReplicasRequest(seal, [(meta, command)]))

    async def _give_up_late_failures(self, era: int) -> None:
        """Remove by force any node that the promotion left out but that the member table still lists.

        This happens if an interrupted run had already written the new table, and the operator left the node out only when repeating the
        promotion. First wait until this node has the table written by promotion number `era`.
        """
        until_ms = self._clock.mono_ms() + STEP_TIMEOUT_MS
        while (own := await self._call(self._own_id, INSPECT, era)).era < era:
            if self._clock.mono_ms() >= until_ms:
                raise OutcomeUnknown("the groups are promoted, but have not elected their leaders yet; repeat the promotion to check")
            await self._sleep(_RETRY_MS)
        for row in list(self._table.live()):
            if own.seal is not None and row.raft_id in own.seal.left_out:
                await self._changes.remove(row.name, force=True)

    # ---- requests

    async def _call(self, node: int, call: Rpc[Result], request: object, *, timeout_ms: int = STEP_TIMEOUT_MS) -> Result:
        if node == self._own_id:
            return await self._own_rpcs.call(node, call, (request,))
        try:
            return call.decode_result(await self._ask(node, call.name, call.encode((request,)), timeout_ms))
        except Unavailable as error:
            raise OutcomeUnknown(error.detail) from error  # other nodes may have carried out the same step

    async def _sleep(self, ms: int) -> None:
        await self._clock.sleep_until(self._clock.mono_ms() + ms)


def _new_seal(own_id: int, own: PromotionParticipantReport) -> ForcedPromotionSeal:
    """Return the `ForcedPromotionSeal` for a new promotion: its number, the nodes that take part and those that it shuts out.

    The nodes come from the member table in `own`, this node's report.
    """
    side = _side_of(own_id, own.members)
    old_side = {row.raft_id: row.name for row in own.members if row.state != MemberState.REMOVED and row.raft_id not in side}
    return ForcedPromotionSeal(own.era + 1, side, {}, old_side)


def _side_of(own_id: int, members: Iterable[MemberRow]) -> tuple[int, ...]:
    """Return the raft ids of all standby nodes if `own_id` is one, and otherwise those of all active nodes.

    Nodes that never joined, were removed or were declared lost are left out.
    """
    rows = {row.raft_id: row for row in members if row.state != MemberState.REMOVED and not row.is_gone and row.incarnation}
    return tuple(sorted(node for node, row in rows.items() if own_id in rows and row.standby == rows[own_id].standby))


def _leave_out(seal: ForcedPromotionSeal, without: Collection[str], hold: bool, table: MemberTable, own_id: int) -> ForcedPromotionSeal:
    """Return `seal` with the operator's options applied: the nodes named in `without` take no part, and `hold` keeps jobs from starting.

    Raise `InvalidRequest` if `without` names this node, or a node that is not a standby node.
    """
    names = {table.members[node].name: node for node in seal.nodes}
    for name in without:
        if names.get(name) == own_id:
            raise InvalidRequest(f"{name} cannot be left out, because it is this node; run the command at another standby node")
        if name not in names and name not in seal.left_out.values():
            raise InvalidRequest(f"{name} cannot be left out, because it is not one of the standby nodes: {', '.join(sorted(names))}")
    left_out = {node: name for name, node in names.items() if name in without}
    nodes = tuple(node for node in seal.nodes if node not in left_out)
    return ForcedPromotionSeal(seal.era, nodes, seal.left_out | left_out, seal.old_side, seal.hold or hold)


def _merged(seal: ForcedPromotionSeal, earlier: ForcedPromotionSeal, table: MemberTable) -> ForcedPromotionSeal:
    """Merge the seals (lists of participating and excluded nodes) of two runs of one promotion into a seal that may replace both.

    `seal` is this run's, and `earlier` is one that a node accepted from another run. A node takes part only if it does so in both.
    """
    nodes = tuple(node for node in earlier.nodes if node in seal.nodes)
    dropped = {node: table.name_of(node) for node in earlier.nodes if node not in nodes}
    left_out = seal.left_out | dropped | earlier.left_out
    return ForcedPromotionSeal(earlier.era, nodes, left_out, seal.old_side | earlier.old_side, seal.hold or earlier.hold)


def _plan(seal: ForcedPromotionSeal, reports: Reports) -> list[GroupPromotionPlan]:
    groups = sorted(reports[seal.nodes[0]].copies)
    return [plan_group(group, {node: report.copies[group] for node, report in reports.items()}, seal) for group in groups]


def _unpromoted(reports: Reports) -> set[int]:
    """Return the groups that have no promoted replica yet, according to the nodes' reports."""
    copies = [(group, copy) for report in reports.values() for group, copy in report.copies.items()]
    return {group for group, _ in copies} - {group for group, copy in copies if copy.is_promoted}


def _is_complete(reports: Reports) -> bool:
    return not _unpromoted(reports)
