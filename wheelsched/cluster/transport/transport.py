"""The connections of a node to all others: one listening socket, one connection of our own to each peer, one more for each snapshot.

Raft messages and requests go out on our own connection only and their answers come back on it; so a cut in one direction is seen, where
a shared connection would look healthy to one side. Snapshots have connections of their own: behind a megabyte of state no heartbeat
waits. Every wait has a bound, and all bounds are looked at in one place, `_sweep`, by the injected clock.
"""

from __future__ import annotations

import asyncio
import heapq
import ssl
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, cast

import msgspec
import structlog

from wheelsched.cluster.transport.clock_offsets import ClockOffsets
from wheelsched.cluster.transport.connection import ConnectionEnded, PeerConnection
from wheelsched.cluster.transport.errors import Busy, NotConnected
from wheelsched.cluster.transport.frames import (
    BODY_BYTES_MAX,
    CancelFrame,
    ChunkAck,
    Confirm,
    FrameError,
    FrameKind,
    Hello,
    Ping,
    Pong,
    Refusal,
    RequestFrame,
    ResponseFrame,
    ResponseStatus,
    decode_body,
    decode_raft_batch,
    encode_body,
)
from wheelsched.cluster.transport.handshake import (
    NONCE_BYTES,
    Identity,
    address_told,
    agreed_version,
    certificate_refusal,
    differing_settings,
    find_refusal,
    is_proof,
    make_hello,
    proof_of,
    secret_refusal,
)
from wheelsched.cluster.transport.inbound_rpc import InboundRpcs, check_request, problem_of
from wheelsched.cluster.transport.options import Handlers, Tls, TransportOptions, _ignore
from wheelsched.cluster.transport.peer import Peer, PeerAddress, PendingCall
from wheelsched.cluster.transport.snapshot_stream import IncomingSnapshots, OutgoingSnapshot, Throttle
from wheelsched.cluster.transport.stats import PeerStatistics, TransportStatistics
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import OutcomeUnknown
from wheelsched.raft import AnyMessage, Append, is_sound
from wheelsched.runtime.clock import machine_wall_ms
from wheelsched.runtime.tls import TlsAcceptor

log = structlog.get_logger(__name__)

_PINGS_KEPT: Final = 16
_REFUSED_KEPT: Final = 100


@dataclass(slots=True)
class _Link:
    """What the transport knows of a connection, beside the wire itself."""

    wire: PeerConnection
    is_caller: bool
    peer: Peer | None = None
    hello: Hello | None = None  # the other side's
    bulk: OutgoingSnapshot | None = None
    calls: InboundRpcs | None = None  # the peer's requests that are under way here
    pings: dict[int, int] = field(default_factory=dict)  # number -> when sent, monotonic
    ping_due_mono_ms: int = 0
    address: str = ""  # of the other end


class Transport:
    """Implements `cluster/replication/peers.py`. Nodes are named by raft id.

    `run` owns everything; before it runs and after it ended nothing is connected, messages are dropped and requests refused."""

    def __init__(
        self,
        identity: Identity,
        listen: tuple[str, int],
        peers: Mapping[int, PeerAddress],
        handlers: Handlers,
        *,
        clock: Clock,
        rng: Rng,
        tls: Tls | None = None,
        options: TransportOptions = TransportOptions(),
    ) -> None:
        self.identity = identity
        self._listen = listen
        self._handlers = handlers
        self._clock = clock
        self._rng = rng
        self.tls = tls  # may be replaced; what connects from then on goes by it
        self._options = options
        self._peers: dict[int, Peer] = {}
        self._dialers: dict[int, asyncio.Task[None]] = {}
        self._links: dict[PeerConnection, _Link] = {}
        self._deadlines: list[tuple[int, int, int]] = []  # (monotonic ms, node, number of the request)
        self._number = 0
        self._server: asyncio.Server | None = None
        self._tasks: asyncio.TaskGroup | None = None
        self._failure: asyncio.Future[None] | None = None
        self._outgoing: set[OutgoingSnapshot] = set()
        self._outgoing_slots = asyncio.Semaphore(options.snapshots_out_max)
        self._throttle = Throttle(options.snapshot_bytes_per_s, clock)
        self._incoming = IncomingSnapshots(
            handlers.on_snapshot_chunk,
            handlers.on_snapshot_lost,
            slots=options.snapshots_in_max,
            mono_ms=clock.mono_ms,
            start=self._start_task,
        )
        self.offsets = ClockOffsets(len(peers) + 1)
        self._counts = {"frames_refused": 0, "frames_unknown": 0, "greetings_refused": 0, "messages_unsound": 0}
        self._refused: dict[str, str] = {}  # who was refused last, and why
        # Nodes that were removed, by raft id: told so, that they stop calling.
        self.tombstones: Mapping[int, str] = {}
        self.removed_because = ""  # what a peer told this node, once it was removed
        self.offered_raft_id = 0  # what a blank node was told to call itself, by a cluster that has another id for its name
        self._set_peers(peers)

    # ---- life

    async def listen(self) -> int:
        """Bind the socket; its port. `run` does it if nobody did. Raises OSError, naming the address."""
        if self._server is None:
            host, port = self._listen
            loop = asyncio.get_running_loop()
            try:
                server = await loop.create_server(self._accept if self.tls is None else self._tls_door(), host, port, start_serving=False)
            except OSError as error:
                raise OSError(error.errno, f"cannot listen for peers on {host}:{port}: {error.strerror}") from error
            if self.port:  # somebody else bound one meanwhile
                server.close()
            else:
                self._server = server
        return self.port

    def _tls_door(self) -> TlsAcceptor:
        options = self._options
        return TlsAcceptor(
            self._accept, lambda: cast(Tls, self.tls).listener, room=lambda: options.greetings_max, greeting_s=options.greeting_ms / 1_000
        )

    @property
    def port(self) -> int:
        """Of the listening socket; 0 before `listen`."""
        return int(self._server.sockets[0].getsockname()[1]) if self._server is not None and self._server.sockets else 0

    async def run(self) -> None:
        """Connect and serve until cancelled; raises what a handler raised."""
        await self.listen()
        assert self._server is not None
        self._failure = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.TaskGroup() as self._tasks:
                try:
                    self._dial_new_peers()
                    self._start_task(self._sweep(), "peer sweep")
                    await self._server.start_serving()
                    if self.tls is None and not self.identity.secret:
                        log.info("peers_not_authenticated", port=self.port, advice="set cluster.tls or cluster.secret_file")
                    await self._failure
                finally:
                    # In one go, and before the tasks are cancelled: nothing may start a task in a group that ends.
                    self._stop()
        except BaseExceptionGroup as group:
            raise group.exceptions[0] from group
        finally:
            # An aborted connection ends in the next turn of the loop; its socket is not left to the garbage collector.
            for wire in list(self._links):
                await wire.wait_ended()

    def _stop(self) -> None:
        self._tasks = None
        self._dialers.clear()
        if self._server is not None:
            self._server.close()
            self._server = None
        for wire in list(self._links):
            wire.abort("this node stops")
        for peer in self._peers.values():
            self._end_calls(peer, "this node stops")

    def adopt(self, cluster_id: bytes) -> None:
        """This node belongs to a cluster from now on: every connection is made anew, and says so."""
        self.identity = replace(self.identity, cluster_id=cluster_id)
        for wire in list(self._links):
            wire.close("this node joined its cluster")

    def tell_settings(self, settings: Mapping[str, str]) -> None:
        """These are the shared ones now; the next greeting says so."""
        self.identity = replace(self.identity, settings=settings)

    def require_format(self, format_version: int) -> None:
        """Reject new connections with peers that do not offer this format."""
        lowest, highest = self.identity.versions
        self.identity = replace(self.identity, versions=(max(lowest, format_version), highest))

    def take_raft_id(self, raft_id: int) -> None:
        """A blank node calls itself so from now on."""
        assert not self.identity.cluster_id and raft_id not in self._peers
        self.identity = replace(self.identity, raft_id=raft_id)
        self.offered_raft_id = 0
        for wire in list(self._links):
            wire.close("this node's raft id changed")

    def set_peers(self, peers: Mapping[int, PeerAddress]) -> None:
        """All other nodes, from now on; connections to those that left or moved end."""
        self._set_peers(peers)
        self._dial_new_peers()

    def _set_peers(self, peers: Mapping[int, PeerAddress]) -> None:
        assert self.identity.raft_id not in peers and 0 not in peers
        self.offsets.node_count = len(peers) + 1
        for node, peer in list(self._peers.items()):
            if peers.get(node) != peer.address:
                del self._peers[node]
                self._forget(peer)
        for node, address in sorted(peers.items()):
            if node not in self._peers:
                self._peers[node] = Peer(node, address)

    def _forget(self, peer: Peer) -> None:
        self.offsets.forget(peer.node)
        if dialer := self._dialers.pop(peer.node, None):
            dialer.cancel()
        for link in list(self._links.values()):
            if link.peer is peer:
                link.wire.abort("the node is no longer a peer")
        for snapshot in list(self._outgoing):
            if snapshot.node == peer.node:
                snapshot.result.cancel()
        self._end_calls(peer, f"{peer.address.name} is no longer a peer")

    def _dial_new_peers(self) -> None:
        if self._tasks is not None:
            for node, peer in self._peers.items():
                if node not in self._dialers:
                    self._dialers[node] = self._start_task(self._keep_connected(peer), f"peer {peer.address.name}")

    def _start_task(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        assert self._tasks is not None
        task = self._tasks.create_task(work, name=name)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        # The group has taken note and ends; a task that is started from now on would be one that nobody cancels.
        if not task.cancelled() and task.exception() is not None:
            self._stop()

    def _fail(self, error: BaseException) -> None:
        if self._failure is not None and not self._failure.done():
            self._failure.set_exception(error)

    # ---- what the node asks for

    def send(self, node: int, messages: Sequence[tuple[int, AnyMessage]]) -> None:
        """Queue (group, message) pairs; all of a turn leave in one write. Dropped, and counted, while there is no connection."""
        peer = self._peers.get(node)
        if peer is None:
            return
        if peer.wire is None or not peer.has_cluster:
            peer.dropped_messages += len(messages)
            return
        self._count_dropped(peer, peer.add_messages(messages))
        peer.wire.wake()

    def send_snapshot(self, node: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> asyncio.Future[bool]:
        """Send a snapshot in pieces of at most 1 MiB; True: the other side installed all of it. Cancel the result to give up.

        What `chunks` raises is raised by the result. `chunks` is closed in every case."""
        result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        peer = self._peers.get(node)
        if peer is None or self._tasks is None:
            result.set_result(False)
            return result
        snapshot = OutgoingSnapshot(
            node,
            group,
            snapshot_id,
            chunks,
            stream=self._rng.getrandbits(63),
            dial=lambda attempt: self._dial_bulk(snapshot, attempt),
            throttle=self._throttle,
            slots=self._outgoing_slots,
            mono_ms=self._clock.mono_ms,
            result=result,
        )
        self._outgoing.add(snapshot)
        self._start_task(self._run_snapshot(snapshot), f"snapshot {snapshot_id} of group {group} to {peer.address.name}")
        return result

    async def _run_snapshot(self, snapshot: OutgoingSnapshot) -> None:
        try:
            await snapshot.run()
        finally:
            self._outgoing.discard(snapshot)

    async def request(self, node: int, method: str, body: bytes, timeout_ms: int) -> bytes:
        """Ask another node; its answer. Raises `NotConnected` or `Busy` where nothing was done, `OutcomeUnknown` where the question
        was sent and no answer came, and what the other side's handler raised. Cancelling it cancels the handler, too."""
        peer = self._peers.get(node)
        if peer is None:
            raise NotConnected(f"there is no node with raft id {node} in this cluster", retry_after_s=1)
        if peer.wire is None:
            why = f" ({peer.last_refusal})" if peer.last_refusal else ""
            raise NotConnected(f"{peer.address.name} is not connected{why}", retry_after_s=1)
        check_request(method, body, peer.address.name)
        self._number += 1
        number, deadline = self._number, self._clock.mono_ms() + timeout_ms
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        call = PendingCall(number, method, deadline, answer, encode_body(RequestFrame(number, method, timeout_ms, body)))
        if not peer.add_request(call):
            raise Busy(f"too much data is queued for {peer.address.name}; retry in a second", retry_after_s=1)
        heapq.heappush(self._deadlines, (deadline, node, number))
        peer.wire.wake()
        try:
            return await answer
        except asyncio.CancelledError:
            self._cancel(peer, call)
            raise
        finally:
            peer.calls.pop(number, None)

    async def wait_connected(self, node: int) -> None:
        """Return when our connection to the node stands. Raises `NotConnected` for a node that is no peer."""
        peer = self._peers.get(node)
        if peer is None:
            raise NotConnected(f"there is no node with raft id {node} in this cluster")
        await peer.connected.wait()

    def is_connected(self, node: int) -> bool:
        peer = self._peers.get(node)
        return peer is not None and peer.wire is not None

    def statistics(self) -> TransportStatistics:
        wall_ms, mono_ms = self._clock.wall_ms(), self._clock.mono_ms()
        return TransportStatistics(
            port=self.port,
            peers=tuple(self._statistics_of(peer, wall_ms, mono_ms) for _, peer in sorted(self._peers.items())),
            majority_offset_ms=self.offsets.majority_offset_ms(wall_ms=wall_ms, mono_ms=mono_ms),
            is_clock_off=self.offsets.is_off(wall_ms=wall_ms, mono_ms=mono_ms),
            snapshots_sending=len(self._outgoing),
            snapshots_receiving=self._incoming.active_count,
            **self._counts,
        )

    def _statistics_of(self, peer: Peer, wall_ms: int, mono_ms: int) -> PeerStatistics:
        wires = [link.wire for link in self._links.values() if link.peer is peer]
        return PeerStatistics(
            node=peer.node,
            name=peer.address.name,
            connected=peer.wire is not None,
            accepted=peer.accepted is not None,
            connects=peer.connects,
            queued_messages=peer.queued_messages,
            queued_bytes=peer.queued_bytes,
            requests_waiting=len(peer.calls),
            sent_bytes=peer.ended_sent_bytes + sum(wire.sent_bytes for wire in wires),
            received_bytes=peer.ended_received_bytes + sum(wire.received_bytes for wire in wires),
            sent_messages=peer.sent_messages,
            received_messages=peer.received_messages,
            dropped_messages=peer.dropped_messages,
            round_trip_ms=self.offsets.round_trip_ms(peer.node),
            clock_offset_ms=self.offsets.offset_ms(peer.node, wall_ms=wall_ms, mono_ms=mono_ms),
            last_refusal=peer.last_refusal,
            settings_differ=peer.settings_differ,
        )

    # ---- calling

    async def _keep_connected(self, peer: Peer) -> None:
        attempt = 0
        while True:
            wire = await self._dial(peer)
            if wire is not None:
                attempt = 0
                await wire.wait_ended()
            attempt += 1
            await self._back_off(attempt)

    async def _back_off(self, attempt: int) -> None:
        """Wait before the next attempt, twice as long each time, up to two seconds and half of that by chance: nodes that lost each
        other at the same moment do not come back at the same moment."""
        longest_ms = min(self._options.backoff_ms_max, self._options.backoff_ms_min << min(attempt - 1, 16))
        wait_ms = longest_ms // 2 + int(self._rng.random() * (longest_ms / 2))
        await self._clock.sleep_until(self._clock.mono_ms() + wait_ms)

    async def _dial_bulk(self, snapshot: OutgoingSnapshot, attempt: int) -> PeerConnection | None:
        if attempt:
            await self._back_off(attempt)
        peer = self._peers.get(snapshot.node)
        return None if peer is None else await self._dial(peer, snapshot)

    async def _dial(self, peer: Peer, bulk: OutgoingSnapshot | None = None) -> PeerConnection | None:
        """Connect and greet; None where that fails, said once for each reason."""
        host, port = peer.where()
        wire = self._make_wire()
        link = self._links[wire] = _Link(wire, is_caller=True, peer=peer, bulk=bulk)
        try:
            await self._connect(wire, host, port)
            await self._greet_as_caller(link)
        except (OSError, ssl.SSLError, ConnectionEnded, FrameError, TimeoutError) as error:
            why = str(error) or f"the connection attempt timed out after {self._options.connect_ms:,} ms"
            wire.abort(why)
            peer.not_there()
            peer.last_refusal = why
            if why != peer.refusals.get((host, port)):
                peer.refusals[host, port] = why
                log.warning("peer_not_connected", peer=peer.address.name, host=host, port=port, reason=why)
            self._handlers.on_not_connected(peer.node, why)
            return None
        except asyncio.CancelledError:
            wire.abort("this node stops")
            raise
        return wire

    async def _connect(self, wire: PeerConnection, host: str, port: int) -> None:
        try:
            async with asyncio.timeout(self._options.connect_ms / 1_000):
                await asyncio.get_running_loop().create_connection(
                    lambda: wire, host, port, ssl=self.tls.caller if self.tls else None, server_hostname="" if self.tls else None
                )
        except BaseException:
            # `_on_end` may never hear of it: cancelled just after `connection_made`, uvloop closes without `connection_lost`.
            self._links.pop(wire, None)
            raise

    async def _greet_as_caller(self, link: _Link) -> None:
        wire, peer = link.wire, link.peer
        assert peer is not None
        mine = self._hello(expects=peer.node, bulk=link.bulk is not None)
        wire.version = mine.protocol_max
        wire.write(FrameKind.HELLO, encode_body(mine))
        theirs = decode_body(FrameKind.WELCOME, await self._next(wire, FrameKind.WELCOME), Hello)
        refusal = find_refusal(mine, theirs)
        if refusal is None and not is_proof(theirs.proof, self._proof(mine, theirs, by_caller=False)):
            refusal = secret_refusal(theirs)
        await self._admit(link, theirs, refusal)
        wire.write(FrameKind.CONFIRM, encode_body(Confirm(self._proof(mine, theirs, by_caller=True))))
        await self._next(wire, FrameKind.CONFIRM, is_proven=True)
        _check_open(wire)
        self._note_settings(peer, mine, theirs)
        version = agreed_version(mine, theirs)
        assert version is not None
        if link.bulk is None:
            peer.wire, peer.has_cluster = wire, bool(mine.cluster_id and theirs.cluster_id)
            peer.connects += 1
            peer.last_refusal = ""
            peer.refusals.clear()
            peer.connected.set()
            log.info("peer_connected", peer=theirs.name, release=theirs.release, protocol=version)
        wire.talk(version, BODY_BYTES_MAX, self._on_answer, self._fill)

    # ---- listening

    def _accept(self) -> PeerConnection:
        return PeerConnection(mono_ms=self._clock.mono_ms, on_fault=self._fail, on_end=self._on_end, on_made=self._on_made)

    def _on_made(self, wire: PeerConnection) -> None:
        if self._tasks is None:
            wire.abort("this node stops")
            return
        greeting = [link.wire for link in self._links.values() if not link.is_caller and not link.wire.is_talking and link.wire.is_open]
        if len(greeting) >= self._options.greetings_max:
            # The oldest goes: a peer greets in milliseconds, and those who say nothing must not keep it out.
            greeting[0].abort("too many connections have not completed the handshake")
        link = self._links[wire] = _Link(wire, is_caller=False, address=str((wire.extra("peername") or ("unknown",))[0]))
        self._start_task(self._greet_as_listener(link), "peer greeting")

    async def _greet_as_listener(self, link: _Link) -> None:
        wire = link.wire
        try:
            await self._exchange_as_listener(link)
        except (ConnectionEnded, FrameError) as error:
            wire.abort(str(error))
            self._counts["greetings_refused"] += 1
            who = link.hello.name if link.hello is not None else ""
            # A peer comes back every other second; each reason is said once. Who says nothing at all is a probe of the port.
            if wire.received_bytes and self._refused.get(who) != str(error):
                self._refused = {**(self._refused if len(self._refused) < _REFUSED_KEPT else {}), who: str(error)}
                log.warning("peer_refused", peer=who or "unknown", address=link.address, reason=str(error))

    async def _exchange_as_listener(self, link: _Link) -> None:
        wire = link.wire
        theirs = link.hello = decode_body(FrameKind.HELLO, await self._next(wire, FrameKind.HELLO), Hello)
        mine = self._hello(expects=theirs.raft_id, bulk=theirs.bulk)
        wire.version = mine.protocol_max
        self._reject(wire, find_refusal(mine, theirs))
        mine = msgspec.structs.replace(mine, proof=self._proof(theirs, mine, by_caller=False))
        wire.write(FrameKind.WELCOME, encode_body(mine))
        confirm = decode_body(FrameKind.CONFIRM, await self._next(wire, FrameKind.CONFIRM), Confirm)
        proven = is_proof(confirm.proof, self._proof(theirs, mine, by_caller=True))
        await self._admit(link, theirs, None if proven else secret_refusal(theirs))
        peer = self._peers[theirs.raft_id]
        _check_open(wire)
        self._refused.pop(theirs.name, None)
        wire.write(FrameKind.CONFIRM, encode_body(Confirm()))
        self._note_settings(peer, mine, theirs)
        link.peer = peer
        link.calls = InboundRpcs(
            peer.node, wire, self._handlers.on_request, self._start_task, self._clock.mono_ms, count_max=self._options.calls_max
        )
        if not theirs.bulk:
            # One that is there already is its predecessor, whose end the network kept from us.
            if peer.accepted is not None:
                peer.accepted.abort("the node reconnected")
            peer.accepted = wire
            if theirs.cluster_id:
                peer.told = address_told(theirs)
        version = agreed_version(mine, theirs)
        assert version is not None
        wire.talk(version, BODY_BYTES_MAX, self._on_call, _ignore)

    # ---- greeting, both sides

    def _hello(self, *, expects: int, bulk: bool) -> Hello:
        nonce = self._rng.getrandbits(8 * NONCE_BYTES).to_bytes(NONCE_BYTES, "big")
        return make_hello(self.identity, expects=expects, nonce=nonce, bulk=bulk)

    def _proof(self, caller: Hello, listener: Hello, *, by_caller: bool) -> bytes:
        theirs = listener if caller.raft_id == self.identity.raft_id else caller
        return proof_of(self.identity.secret_for(theirs.release), caller=caller, listener=listener, by_caller=by_caller)

    def _stranger(self, theirs: Hello) -> Refusal | None:
        peer = self._peers.get(theirs.raft_id)
        if peer is None or peer.address.name != theirs.name:
            namesakes = [node for node, other in self._peers.items() if other.address.name == theirs.name]
            # A blank node knows no other id than that of its settings, be it the one that went with its data the time before.
            if theirs.raft_id in self.tombstones and (theirs.cluster_id or not namesakes):
                return Refusal(
                    "removed",
                    f"{theirs.name} was removed from the cluster; stop it and delete its data directory, or add it again with "
                    f"`wheelsched cluster add {theirs.name}` and an empty data directory",
                )
            for node in namesakes:
                return Refusal(
                    "other-raft-id",
                    f"{theirs.name} has raft id {node} in this cluster, not {theirs.raft_id}, because it was replaced",
                    node,
                )
            return Refusal(
                "not-a-member",
                f"{theirs.name} (raft id {theirs.raft_id}) is not known to {self.identity.name}; "
                "add it to cluster.nodes on every node, or with `wheelsched cluster add`",
            )
        return None

    async def _admit(self, link: _Link, theirs: Hello, refusal: Refusal | None) -> None:
        """The last checks, the slow ones among them. Raises `ConnectionEnded` where one fails."""
        link.hello = theirs
        if refusal is None and self.tls is not None:
            refusal = certificate_refusal(theirs, link.wire.extra("peercert"))
        refusal = refusal or self._stranger(theirs)
        if refusal is None and (reason := await self._handlers.admit(theirs)) is not None:
            refusal = Refusal("not-admitted", reason)
        # Looked at again: the list of peers may have changed meanwhile.
        refusal = refusal or self._stranger(theirs)
        self._reject(link.wire, refusal)

    def _reject(self, wire: PeerConnection, refusal: Refusal | None) -> None:
        if refusal is not None:
            wire.write(FrameKind.REFUSAL, encode_body(refusal))
            wire.close(refusal.reason)
            raise ConnectionEnded(refusal.reason)

    async def _next(self, wire: PeerConnection, kind: FrameKind, *, is_proven: bool = False) -> bytes:
        """The next frame of the greeting. `is_proven`: the other side has shown that it belongs to the cluster; of anybody else a refusal
        is a reason to log and no more."""
        found, body = await wire.next_frame()
        if found == FrameKind.REFUSAL:
            refusal = decode_body(FrameKind.REFUSAL, body, Refusal)
            if is_proven:
                self._heed(refusal)
            raise ConnectionEnded(f"the peer rejected the connection: {refusal.reason}")
        if found != kind:
            raise FrameError(f"expected a {kind.name.lower()} frame, but received one of kind {found}")
        return body

    def _heed(self, refusal: Refusal) -> None:
        """Some refusals change what this node does: one stops it, one gives it another name among the others."""
        if refusal.code == "removed" and self.identity.cluster_id:
            self.removed_because = refusal.reason
        elif refusal.code == "other-raft-id" and not self.identity.cluster_id and refusal.raft_id not in self._peers:
            self.offered_raft_id = refusal.raft_id

    def _note_settings(self, peer: Peer, mine: Hello, theirs: Hello) -> None:
        differing = differing_settings(mine, theirs)
        if differing and differing != peer.settings_differ:
            log.warning("peer_settings_differ", peer=theirs.name, differing=differing)
        peer.settings_differ = differing

    # ---- connections

    def _make_wire(self) -> PeerConnection:
        return PeerConnection(mono_ms=self._clock.mono_ms, on_fault=self._fail, on_end=self._on_end)

    def _on_end(self, wire: PeerConnection) -> None:
        link = self._links.pop(wire, None)
        if wire.is_refused:
            self._counts["frames_refused"] += 1
            log.warning("peer_frame_refused", peer=_name_of(link), reason=wire.ended_because)
        if link is None or link.peer is None:
            return
        peer = link.peer
        peer.ended_sent_bytes += wire.sent_bytes
        peer.ended_received_bytes += wire.received_bytes
        if link.calls is not None:
            link.calls.end()
        if link.bulk is not None:
            link.bulk.on_end()
        if peer.accepted is wire:
            peer.accepted = None
        if peer.wire is wire:
            peer.wire, peer.has_cluster = None, False
            peer.connected.clear()
            log.info("peer_lost", peer=peer.address.name, reason=wire.ended_because)
            peer.dropped_messages += peer.drop_messages()
            self._end_calls(peer, wire.ended_because)
            self._tell_unreachable(peer)

    def _count_dropped(self, peer: Peer, count: int) -> None:
        if count:
            peer.dropped_messages += count
            self._tell_unreachable(peer)

    def _tell_unreachable(self, peer: Peer) -> None:
        if self._tasks is None:
            return
        try:
            self._handlers.on_unreachable(peer.node)
        except Exception as error:
            self._fail(error)

    def _end_calls(self, peer: Peer, because: str) -> None:
        for call in list(peer.calls.values()):
            if call.answer.done():
                continue
            if call.frame:
                call.answer.set_exception(NotConnected(f"{peer.address.name} is not connected: {because}", retry_after_s=1))
            else:
                call.answer.set_exception(
                    OutcomeUnknown(f"{peer.address.name} did not respond to {call.method}: {because}; retry with the same idempotency key")
                )
        peer.drop_requests()

    def _fill(self, wire: PeerConnection) -> None:
        link = self._links.get(wire)
        if link is not None and link.peer is not None and link.peer.wire is wire:
            self._count_dropped(link.peer, link.peer.fill(wire))

    # ---- frames

    def _on_answer(self, wire: PeerConnection, kind: int, body: memoryview) -> None:
        """On a connection of ours."""
        link = self._links[wire]
        match kind:
            case FrameKind.RESPONSE:
                self._on_response(link, decode_body(FrameKind.RESPONSE, body, ResponseFrame))
            case FrameKind.PONG:
                self._on_pong(link, decode_body(FrameKind.PONG, body, Pong))
            case FrameKind.CHUNK_ACK if link.bulk is not None:
                link.bulk.on_ack(decode_body(FrameKind.CHUNK_ACK, body, ChunkAck))
            case _:
                self._counts["frames_unknown"] += 1

    def _on_call(self, wire: PeerConnection, kind: int, body: memoryview) -> None:
        """On a connection of a peer."""
        link = self._links[wire]
        assert link.peer is not None and link.hello is not None and link.calls is not None
        match kind:
            case FrameKind.RAFT:
                self._on_raft(link.peer, link.hello, body)
            case FrameKind.PING:
                ping = decode_body(FrameKind.PING, body, Ping)
                # Answered within the turn: receipt and answer are one instant.
                now_ms = machine_wall_ms(self._clock)
                wire.write(FrameKind.PONG, encode_body(Pong(ping.number, ping.sent_at_ms, now_ms, now_ms)))
            case FrameKind.REQUEST:
                link.calls.on_request(decode_body(FrameKind.REQUEST, body, RequestFrame))
            case FrameKind.CANCEL:
                link.calls.cancel(decode_body(FrameKind.CANCEL, body, CancelFrame).number)
            case FrameKind.CHUNK | FrameKind.ABANDON:
                self._check_member(link.hello)
                self._incoming.on_frame(wire, link.peer.node, kind, body)
            case _:
                self._counts["frames_unknown"] += 1

    def _check_member(self, hello: Hello) -> None:
        if not (hello.cluster_id and self.identity.cluster_id):
            raise FrameError(f"{hello.name} sent Raft data before both nodes had joined the cluster")

    def _on_raft(self, peer: Peer, hello: Hello, body: memoryview) -> None:
        self._check_member(hello)
        batch = decode_raft_batch(body)
        unsound = 0
        for group, message in batch:
            if message.group != group or message.sender != peer.node or message.to != self.identity.raft_id:
                raise FrameError(
                    f"a message for group {message.group} from {message.sender} to {message.to} arrived as group {group} from {peer.node}"
                )
            if isinstance(message, Append):
                for entry in message.entries:
                    if not is_sound(group, entry):
                        # The frame is whole, so it is the other side's memory or disk: not one entry of this goes into a log.
                        log.error("entry_unsound", peer=peer.address.name, group=group, index=entry.index, term=entry.term)
                        unsound += 1
                        break
        peer.received_messages += len(batch)
        if unsound:
            self._counts["messages_unsound"] += unsound
            batch = [pair for pair in batch if not _is_unsound(*pair)]
        if batch:
            self._handlers.on_raft(peer.node, batch)

    def _on_response(self, link: _Link, response: ResponseFrame) -> None:
        assert link.peer is not None
        call = link.peer.calls.get(response.number)
        if call is None or call.answer.done():
            return  # it comes too late
        if response.status is ResponseStatus.OK:
            call.answer.set_result(response.body)
        else:
            call.answer.set_exception(problem_of(response, link.peer.address.name))

    def _on_pong(self, link: _Link, pong: Pong) -> None:
        sent_mono_ms = link.pings.pop(pong.number, None)
        if sent_mono_ms is not None and link.bulk is None and link.peer is not None:
            self.offsets.add(
                link.peer.node,
                sent_mono_ms=sent_mono_ms,
                received_at_ms=pong.received_at_ms,
                answered_at_ms=pong.answered_at_ms,
                back_mono_ms=self._clock.mono_ms(),
            )

    def _cancel(self, peer: Peer, call: PendingCall) -> None:
        """Nobody waits any more: a claim must not be made for a caller that has gone."""
        if not call.frame and peer.wire is not None:
            peer.wire.write(FrameKind.CANCEL, encode_body(CancelFrame(call.number)))

    # ---- time

    async def _sweep(self) -> None:
        """Pings, and everything whose time is over."""
        due_mono_ms = self._clock.mono_ms()
        while True:
            due_mono_ms += self._options.sweep_ms
            await self._clock.sleep_until(due_mono_ms)
            now_mono_ms = self._clock.mono_ms()
            if now_mono_ms - due_mono_ms > self._options.silence_ms // 5:
                # It was us who slept, a stopped process or a long turn; what the peers sent meanwhile is still to be read.
                for wire in self._links:
                    wire.heard_mono_ms = wire.made_mono_ms = now_mono_ms
            due_mono_ms = now_mono_ms
            for link in list(self._links.values()):
                self._sweep_link(link, now_mono_ms)
            self._sweep_calls(now_mono_ms)
            self._incoming.sweep(now_mono_ms)
            for snapshot in list(self._outgoing):
                snapshot.sweep(now_mono_ms)

    def _sweep_link(self, link: _Link, now_mono_ms: int) -> None:
        wire = link.wire
        if not wire.is_talking:
            if now_mono_ms - wire.made_mono_ms > self._options.greeting_ms:
                wire.abort(f"the handshake did not finish within {self._options.greeting_ms:,} ms")
            return
        if (silent_ms := now_mono_ms - wire.heard_mono_ms) > self._options.silence_ms:
            wire.abort(f"the peer sent nothing for {silent_ms:,} ms")
            return
        if link.calls is not None:
            link.calls.sweep(now_mono_ms)
        if link.is_caller and now_mono_ms >= link.ping_due_mono_ms:
            link.ping_due_mono_ms = now_mono_ms + self._options.ping_ms
            self._number += 1
            link.pings[self._number] = now_mono_ms
            if len(link.pings) > _PINGS_KEPT:
                del link.pings[next(iter(link.pings))]
            wire.write(FrameKind.PING, encode_body(Ping(self._number, machine_wall_ms(self._clock))))

    def _sweep_calls(self, now_mono_ms: int) -> None:
        while self._deadlines and self._deadlines[0][0] <= now_mono_ms:
            _, node, number = heapq.heappop(self._deadlines)
            peer = self._peers.get(node)
            call = peer.calls.get(number) if peer is not None else None
            if peer is None or call is None or call.answer.done():
                continue
            if call.frame:
                call.answer.set_exception(NotConnected(f"{call.method} could not be sent to {peer.address.name} in time", retry_after_s=1))
            else:
                self._cancel(peer, call)
                call.answer.set_exception(
                    OutcomeUnknown(f"{peer.address.name} did not respond to {call.method} in time; retry with the same idempotency key")
                )


def _check_open(wire: PeerConnection) -> None:
    """What ended while something was awaited must not be taken for connected: nobody would be told of its end again."""
    if not wire.is_open:
        raise ConnectionEnded(wire.ended_because)


def _is_unsound(group: int, message: AnyMessage) -> bool:
    return isinstance(message, Append) and not all(is_sound(group, entry) for entry in message.entries)


def _name_of(link: _Link | None) -> str:
    if link is None:
        return "unknown"
    if link.peer is not None:
        return link.peer.address.name
    return link.hello.name if link.hello is not None else "unknown"
