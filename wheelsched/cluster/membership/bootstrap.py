"""Forms a new cluster from the node list in the settings, or joins an existing one.

A *blank* node is one that belongs to no cluster yet. It asks *every* listed node which cluster that node belongs to, and which data
directory it first saw for the blank node. A majority would not be safe, because a node whose disk was wiped could then vote twice in one
term.

If no node knows a different data directory for it, the node becomes a *founder*. All founders write the same initial state without further
coordination, because the cluster id, the first members and the start of each log are derived from the list. They must all offer
the same data format, which the cluster then has from its first entry.

A node that is added later (`wheelsched cluster add`) has a row in the member table instead. Before it takes part, that row is bound to its
data directory through the meta group's log. The members dial such a node, so it joins them even if its own list names none of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

import msgspec
import structlog

from wheelsched.cluster.membership.identity import LocalIdentityStore, lost_data
from wheelsched.cluster.membership.initial_placement import InitialCluster
from wheelsched.cluster.routing.rpc import BareRpc, Result, Rpc, RpcServer
from wheelsched.cluster.transport.handshake import is_predecessor
from wheelsched.cluster.transport.peer import ClusterInvitation, PeerAddress
from wheelsched.cluster.transport.stats import TransportStatistics
from wheelsched.core.clock import Clock
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.core.settings import Settings, split_address
from wheelsched.model.cluster import MemberRow
from wheelsched.model.formats import OLDEST_SERVED, offered_format
from wheelsched.runtime.system_calls import notify_systemd
from wheelsched.store import DataDirectoryUnusable

log = structlog.get_logger(__name__)

REQUEST_TIMEOUT_MS, RETRY_MS, REPORT_MS = 2_000, 100, 5_000
# How long a rejection is retried. A row that an operator has just added reaches every node within one pass of its reconciler.
RETRY_FOR_MS: Final = 3_000
# How long a node listens before it founds a cluster. The members of a cluster that has added it dial it within this time.
LISTEN_FIRST_MS: Final = 750


class BootstrapRefused(DataDirectoryUnusable):
    """This node must not start with its current data directory. The message gives the remedy."""


class BootstrapTransport(Protocol):
    """The part of `Transport` that bootstrapping uses."""

    async def request(self, node: int, method: str, body: bytes, timeout_ms: int) -> bytes: ...

    async def wait_connected(self, node: int) -> None: ...

    def adopt(self, cluster_id: bytes, *, era: int) -> None: ...

    def set_peers(self, peers: Mapping[int, PeerAddress]) -> None: ...

    def add_peer(self, node: int, address: PeerAddress) -> None: ...

    @property
    def invitation(self) -> ClusterInvitation | None: ...

    @property
    def offered_raft_id(self) -> int: ...

    def take_raft_id(self, raft_id: int) -> None: ...

    def statistics(self) -> TransportStatistics: ...


class BootstrapRequest(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A request to create or join a cluster. A node that belongs to no cluster yet sends it to each other node.

    `incarnation`: the random id of the sender's data directory.
    """

    name: str
    raft_id: int
    incarnation: bytes


class BootstrapResponse(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What a node knows about its cluster and about the sender of a `BootstrapRequest`.

    `cluster_id`: empty if the responder has no cluster yet either.
    `recorded`: the id of the first data directory that the responder saw for the requester's raft id; empty if it saw none.
    `founding`: the initial nodes and parameters of the cluster that the responder created, or would create. None if it joined later.
    `is_member`: the requester is in the member table, and has not already joined with a different data directory.
    `format`: the data format that the responder's cluster uses, or that it offers for a new one.
    """

    name: str
    cluster_id: bytes
    recorded: bytes
    founding: InitialCluster | None
    is_member: bool = False
    format: int = OLDEST_SERVED


class JoinResponse(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The result of a join request.

    `refusal`: why the request was rejected. If it is empty, the member table now records the requester's data directory.
    `members`: all members of the cluster.
    `era`: the number of the latest forced promotion (a failover to the standby nodes), or 0 if there was none.
    """

    cluster_id: bytes
    refusal: str = ""
    members: tuple[MemberRow, ...] = ()
    era: int = 0


ASK: Final[Rpc[BootstrapResponse]] = BareRpc("bootstrap", BootstrapRequest, BootstrapResponse)
JOIN: Final[Rpc[JoinResponse]] = BareRpc("join", BootstrapRequest, JoinResponse)
# Asks to replace the member that has the sender's name and raft id, whose data is damaged. The response is the obstacle, or empty.
REBUILD: Final[Rpc[str]] = Rpc("rebuild", tuple[BootstrapRequest], str)


class MemberJoinOperations(Protocol):
    """The operations on the member table that are needed to let a node join."""

    def awaits(self, name: str, raft_id: int, incarnation: bytes) -> bool:
        """Return whether an operator has added this node, and it may still join with the data directory whose id is `incarnation`."""
        ...

    async def bind(self, name: str, raft_id: int, incarnation: bytes) -> str:
        """Record the id of a joining node's data directory (`incarnation`) in its member row, so that no other directory can join as it.

        Return the reason for a rejection, or an empty string on success. May raise `Unavailable` or `OutcomeUnknown`.
        """
        ...

    async def replace_damaged(self, name: str, raft_id: int, incarnation: bytes) -> str:
        """Replace a member that has come back with another data directory. Return why that is not safe now, or an empty string."""
        ...

    def rows(self) -> Sequence[MemberRow]:
        """Return all live members."""
        ...


class BootstrapHandler:
    """Serves the bootstrap and join requests of nodes that do not belong to a cluster yet."""

    def __init__(self, identity: LocalIdentityStore, settings: Settings, *, table: MemberJoinOperations | None = None) -> None:
        self._identity = identity
        self._wanted = identity.wanted_founding(settings)
        self._offered_format = offered_format(settings)
        self.table = table  # set once the member table exists

    def register(self, server: RpcServer, catch_up: Callable[[], Awaitable[None]] | None = None) -> None:
        """Serve the bootstrap and join requests that reach `server`.

        `catch_up()` must wait until this node's member table is current, or raise `Unavailable`. It is called before a requester is told
        that it is not a member, because an operator may have only just added that node.
        """
        server.serve(ASK, partial(self._describe, catch_up))
        server.serve(JOIN, self._join)
        server.serve(REBUILD, self._rebuild)

    async def _describe(self, catch_up: Callable[[], Awaitable[None]] | None, request: BootstrapRequest) -> BootstrapResponse:
        identity, table = self._identity, self.table
        if identity.is_blank and not identity.may_found:
            raise Unavailable(f"{identity.name} is waiting to join an existing cluster", retry_after_s=1)
        founders = {node.raft_id for node in identity.founding.nodes} if identity.founding is not None else set()
        has_lost_data = identity.known(request.raft_id) not in (b"", request.incarnation)  # this holds even if there is no majority
        if not identity.is_blank and request.raft_id not in founders and not has_lost_data:
            # The requester may have just been added, and a rejection would make it exit. So only a node with a current table may reject it.
            if table is None:
                raise Unavailable(f"{identity.name} is starting; retry shortly", retry_after_s=1)
            if catch_up is not None and not table.awaits(request.name, request.raft_id, request.incarnation):
                await catch_up()
        return BootstrapResponse(
            identity.name,
            identity.cluster_id,
            identity.known(request.raft_id),
            self._wanted if identity.is_blank else identity.founding,
            table is not None and table.awaits(request.name, request.raft_id, request.incarnation),
            self._offered_format if identity.is_blank else max(identity.format, OLDEST_SERVED),
        )

    async def _join(self, request: BootstrapRequest) -> JoinResponse:
        if self.table is None or self._identity.is_blank:
            raise Unavailable(f"{self._identity.name} has no member list yet", retry_after_s=1)
        refusal = await self.table.bind(request.name, request.raft_id, request.incarnation)
        return JoinResponse(self._identity.cluster_id, refusal, tuple(self.table.rows()), self._identity.era)

    async def _rebuild(self, request: BootstrapRequest) -> str:
        if self.table is None:
            raise Unavailable(f"{self._identity.name} has no member list yet", retry_after_s=1)
        return await self.table.replace_damaged(request.name, request.raft_id, request.incarnation)


async def bootstrap(
    identity: LocalIdentityStore,
    settings: Settings,
    transport: BootstrapTransport,
    clock: Clock,
    *,
    without: Collection[str] = (),
    report_ms: int = REPORT_MS,
    patience_ms: int = RETRY_FOR_MS,
    listen_first_ms: int = 0,
    obstacle: str = "",
    founding_refusal: str = "",
) -> None:
    """Create a new cluster or join an existing one, and return once this node belongs to it. Raise `BootstrapRefused` if it must not start.

    The transport must already be running, with bootstrap requests routed to a `BootstrapHandler`.

    `without`: the names of nodes not to wait for. The operator guarantees that they have never taken part in the cluster.
    `report_ms`: how often to log which nodes are still missing.
    `patience_ms`: how long to keep retrying after a rejection before treating it as final.
    `listen_first_ms`: how long to wait for a call from an existing cluster before founding a new one.
    `obstacle`: why no peer can connect to this node, if that is known. It replaces the advice to start the missing nodes.
    `founding_refusal`: why no new cluster may be founded, if there is a reason. It does not keep this node out of one that exists.
    """
    if not identity.is_blank:
        return
    unknown = sorted(set(without) - {node.id for node in settings.cluster.nodes})
    if unknown:
        raise BootstrapRefused(f"--without lists {', '.join(unknown)}, which is not in cluster.nodes")
    if identity.name in without:
        raise BootstrapRefused(f"--without cannot list {identity.name}, because it is this node")
    founding, offered = identity.wanted_founding(settings), offered_format(settings)
    await _Bootstrap(identity, founding, offered, transport, clock, frozenset(without), report_ms, patience_ms).run(
        listen_first_ms, obstacle, founding_refusal
    )


class _Bootstrap:
    """One run of the bootstrap procedure on a node that has no cluster yet."""

    def __init__(
        self,
        identity: LocalIdentityStore,
        founding: InitialCluster,
        offered_format: int,
        transport: BootstrapTransport,
        clock: Clock,
        without: frozenset[str],
        report_ms: int,
        patience_ms: int,
    ) -> None:
        self._identity = identity
        self._founding = founding
        self._offered_format = self._first_format = offered_format
        self._transport = transport
        self._clock = clock
        self._without = without
        self._report_ms = report_ms
        self._patience_ms = patience_ms
        self._missing = {node.raft_id: node.name for node in founding.nodes if node.name != identity.name and node.name not in without}
        self._done = asyncio.Event()  # this node has joined, or all listed nodes have agreed to found the cluster
        self._joined = asyncio.Event()
        self._is_founded = False  # another founder has already founded the cluster
        self._errors: dict[int, str] = {}  # the last error that each connected node responded with

    async def run(self, listen_first_ms: int, obstacle: str, founding_refusal: str) -> None:
        identity, found_from_ms = self._identity, self._clock.mono_ms() + listen_first_ms
        if not self._missing:
            self._done.set()
        try:
            async with asyncio.TaskGroup() as tasks:

                def query(node: int, name: str) -> None:
                    helpers.append(tasks.create_task(self._query_until_accepted(node, name), name=f"bootstrap {name}"))

                helpers = [tasks.create_task(self._report(obstacle), name="bootstrap report")]
                helpers.append(tasks.create_task(self._take_offers(query), name="bootstrap offers"))
                for node, name in self._missing.items():
                    query(node, name)
                await self._done.wait()
                while identity.is_blank and (not identity.may_found or self._clock.mono_ms() < found_from_ms):
                    await self._clock.sleep_until(self._clock.mono_ms() + RETRY_MS)
                if not identity.is_blank:
                    await self._joined.wait()
                for task in helpers:
                    task.cancel()
        except* BootstrapRefused as group:
            raise group.exceptions[0] from None
        if self._identity.is_blank:
            if founding_refusal and not self._is_founded:
                raise BootstrapRefused(founding_refusal)
            # Restored data keeps its format until all members offer a newer one, as in an upgrade.
            await identity.found(self._founding, first_format=0 if identity.restored is not None else self._first_format)
            log.info("cluster_founded", cluster_id=self._founding.cluster_id.hex(), nodes=[node.name for node in self._founding.nodes])
        self._transport.adopt(self._identity.cluster_id, era=self._identity.era)

    async def _query_until_accepted(self, node: int, name: str) -> None:
        refused_mono_ms: int | None = None
        while True:
            try:
                await self._transport.wait_connected(node)
                response = await self._call(node, ASK)
                if self._identity.replaces_itself and not response.is_member:
                    raise Unavailable(await self._call(node, REBUILD) or "this node is being replaced")
                if not self._is_founder_with(response) and not await self._join(node, response):
                    return  # joined an existing cluster, possibly through another peer
            except BootstrapRefused:
                now_ms = self._clock.mono_ms()
                refused_mono_ms = now_ms if refused_mono_ms is None else refused_mono_ms
                if now_ms - refused_mono_ms >= self._patience_ms:
                    raise
                await self._clock.sleep_until(now_ms + RETRY_MS)
                continue
            except (Unavailable, OutcomeUnknown) as error:
                self._errors[node] = error.detail
                # The peer disconnected or is not ready. The request is idempotent, so retry it.
                await self._clock.sleep_until(self._clock.mono_ms() + RETRY_MS)
                continue
            self._missing.pop(node, None)
            if not self._missing:
                self._done.set()
            return

    async def _call(self, node: int, call: Rpc[Result]) -> Result:
        identity = self._identity
        body = call.encode((BootstrapRequest(identity.name, identity.raft_id, identity.incarnation),))
        return call.decode_result(await self._transport.request(node, call.name, body, REQUEST_TIMEOUT_MS))

    def _is_founder_with(self, response: BootstrapResponse) -> bool:
        """Return whether this node and the responder are initial members of the same cluster. If not, this node may have to join instead.

        Raise `BootstrapRefused` if the responder knows a different data directory for this node, or has conflicting settings.
        """
        identity = self._identity
        if response.recorded not in (b"", identity.incarnation):
            raise BootstrapRefused(lost_data(identity.name, recorder=response.name, recorder_is_blank=not response.cluster_id))
        if not identity.may_found or identity.raft_id not in {node.raft_id for node in self._founding.nodes}:
            return False  # this node may replace an earlier one, which may have voted
        if response.cluster_id:
            # The responder has already founded the cluster, either after hearing from this node or with `--without` this node.
            # One that joined later cannot vouch that this node has never voted.
            if response.cluster_id != self._founding.cluster_id or response.founding is None:
                return False
            if response.format > self._offered_format:
                raise BootstrapRefused(
                    f"the cluster of {response.name} uses data format {response.format}, but {identity.name} offers "
                    f"{self._offered_format}; give it the same release and the same cluster.format_max"
                )
            self._first_format, self._is_founded = min(self._first_format, response.format), True
            return True
        differences = self._founding.differences(response.founding) if response.founding is not None else ["its list of nodes is unknown"]
        if response.format != self._offered_format and identity.restored is None:
            differences.append(f"data format {self._offered_format} and {response.format}, by their releases or cluster.format_max")
        if differences:
            raise BootstrapRefused(
                f"{identity.name} and {response.name} cannot form a cluster because they differ in: {'; '.join(differences)}. Give both "
                "the same settings"
            )
        return True

    async def _join(self, node: int, response: BootstrapResponse) -> bool:
        """Join the cluster of `node`, which sent `response`. An operator must have added this node to that cluster.

        Always return False, which tells the caller that this node is not one of the cluster's initial members. Raise `BootstrapRefused` if
        this node may not join, or `Unavailable` if `node` has no cluster yet.
        """
        identity = self._identity
        if identity.restored is not None and response.cluster_id:
            raise BootstrapRefused(
                f"{identity.name} was restored from a backup, but {response.name} already belongs to a cluster, which {identity.name} "
                f"can only join with an empty data directory. Check that {response.name} was restored from the same backup and still has "
                "its data"
            )
        if not response.cluster_id:
            raise Unavailable(f"{response.name} does not belong to a cluster yet")
        if not response.is_member:
            raise BootstrapRefused(
                f"{response.name} belongs to a cluster that does not include this copy of {identity.name}; add it with `wheelsched "
                f"cluster add {identity.name}`, or run `wheelsched cluster replace` if it lost its data"
            )
        joined = await self._call(node, JOIN)
        if joined.refusal:
            raise BootstrapRefused(joined.refusal)
        if identity.is_blank:
            await identity.join(joined.cluster_id, era=joined.era)
            # The list in the settings may be out of date and name nodes that have been replaced.
            others = (row for row in joined.members if row.raft_id != identity.raft_id)
            self._transport.set_peers({row.raft_id: PeerAddress(row.name, *split_address(row.peer)) for row in others})
            log.info("cluster_joined", cluster_id=joined.cluster_id.hex(), by=response.name)
            self._joined.set()
            self._done.set()
        return False

    async def _take_offers(self, query: Callable[[int, str], None]) -> None:
        """Act on what the peers' handshakes tell this node: to use a different raft id, or to join through an unlisted member.

        A peer offers an id if this node replaces an earlier node with the same name. Switching to a wrong id is harmless, because this node
        has not joined under that id yet and keeps asking its peers. `query(node, name)` starts to ask another node. Run until cancelled.
        """
        identity, transport = self._identity, self._transport
        while True:
            await self._clock.sleep_until(self._clock.mono_ms() + RETRY_MS // 2)
            if not identity.is_blank:
                return
            offered = transport.offered_raft_id
            # A restored node founds a new cluster, whatever is left of the old one.
            if (invitation := transport.invitation) is not None and identity.restored is None:
                identity.may_found = False
                if not is_predecessor(identity.name, invitation.own_raft_id, of=offered or identity.raft_id):
                    offered = invitation.own_raft_id
                if invitation.node not in self._missing:
                    log.info("cluster_invites", node=identity.name, by=invitation.address.name)
                    self._missing[invitation.node] = invitation.address.name
                    transport.add_peer(invitation.node, invitation.address)
                    query(invitation.node, invitation.address.name)
            if offered and offered != identity.raft_id:
                log.info("raft_id_offered", node=identity.name, raft_id=offered)
                identity.take_raft_id(offered)
                transport.take_raft_id(offered)

    async def _report(self, obstacle: str) -> None:
        """Periodically log which nodes have not responded. Usually they have not been started, or their address is wrong."""
        while True:
            status = obstacle or f"waiting for {', '.join(self._missing.values())}"
            notify_systemd(f"STATUS={status}")
            await self._clock.sleep_until(self._clock.mono_ms() + self._report_ms)
            reasons = {peer.node: peer.last_refusal for peer in self._transport.statistics().peers}
            missing = {name: reasons.get(node) or self._errors.get(node, "no response yet") for node, name in self._missing.items()}
            advice = "see the reasons in `missing`; start any node that is down, or use --without to skip one that has never run"
            if not self._identity.may_found:
                advice = "this node only joins an existing cluster; add it there, and list that cluster's nodes in cluster.nodes"
            log.info("bootstrap_waits", node=self._identity.name, missing=missing, advice=obstacle or advice)
