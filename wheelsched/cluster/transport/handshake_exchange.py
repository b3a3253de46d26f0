"""Runs the handshake on a new connection, from either end. `handshake.py` has the frame sequence and the checks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import msgspec
import structlog

from wheelsched.cluster.transport.connection import ConnectionEnded, PeerConnection
from wheelsched.cluster.transport.connection_state import PeerConnectionState
from wheelsched.cluster.transport.frames import (
    FrameError,
    FrameKind,
    HandshakeConfirm,
    HandshakeHello,
    HandshakeRefusal,
    decode_body,
    encode_body,
)
from wheelsched.cluster.transport.handshake import (
    NONCE_BYTES,
    HandshakeIdentity,
    KnownMembers,
    PromotionPeerDenylist,
    advertised_address,
    agreed_version,
    certificate_refusal,
    differing_settings,
    find_refusal,
    is_invitation,
    is_newer_member,
    is_predecessor,
    is_proof,
    is_superseded_by,
    make_hello,
    proof_of,
    secret_refusal,
)
from wheelsched.cluster.transport.options import PeerTlsContexts, TransportCallbacks
from wheelsched.cluster.transport.peer import ClusterInvitation, PeerAddress, PeerTransportState
from wheelsched.core.clock import Rng

log = structlog.get_logger(__name__)


class HandshakeTransportState(Protocol):
    """The state of the `Transport` that a handshake reads and updates. It may change while a handshake is in progress."""

    identity: HandshakeIdentity
    tls: PeerTlsContexts | None
    tombstones: Mapping[int, str]
    fence: PromotionPeerDenylist
    removed_because: str
    offered_raft_id: int
    invitation: ClusterInvitation | None
    known_members: KnownMembers

    def add_newer_member(self, node: int, address: PeerAddress, table_version: int) -> None: ...


class HandshakeExchange:
    """Exchanges the handshake frames with a peer and decides whether to accept it.

    Both `run_as_*` methods raise `ConnectionEnded` or `FrameError` if the handshake fails.
    """

    def __init__(
        self, local: HandshakeTransportState, peers: Mapping[int, PeerTransportState], handlers: TransportCallbacks, rng: Rng
    ) -> None:
        self._local = local
        self._peers = peers
        self._admit_peer = handlers.admit
        self._on_superseded = handlers.on_superseded
        self._rng = rng

    async def run_as_caller(self, link: PeerConnectionState) -> int:
        """Run the handshake on a connection that this node dialed, and return the agreed protocol version."""
        connection, peer = link.connection, link.peer
        assert peer is not None
        mine = self._hello(expects=peer.node, bulk=link.bulk is not None)
        connection.version = mine.protocol_max
        connection.write(FrameKind.HELLO, encode_body(mine))
        theirs = link.hello = decode_body(FrameKind.WELCOME, await self._expect_frame(connection, FrameKind.WELCOME), HandshakeHello)
        refusal = find_refusal(mine, theirs)
        unproven = self._authentication_refusal(connection, theirs, theirs.proof, caller=mine, listener=theirs)
        confirm = encode_body(HandshakeConfirm(self._proof(mine, theirs, by_caller=True)))
        if refusal is not None and refusal.code == "wrong-node" and unproven is None:
            connection.write(FrameKind.CONFIRM, confirm)
            await self._expect_frame(connection, FrameKind.CONFIRM, is_proven=True)
        await self._admit(link, theirs, refusal or unproven, node=peer.node)
        connection.write(FrameKind.CONFIRM, confirm)
        await self._expect_frame(connection, FrameKind.CONFIRM, is_proven=True)
        _check_open(connection)
        self._note_settings(peer, mine, theirs)
        version = agreed_version(mine, theirs)
        assert version is not None
        if link.bulk is None:
            peer.connection, peer.has_cluster = connection, bool(mine.cluster_id and theirs.cluster_id)
            peer.connects += 1
            peer.last_refusal = ""
            peer.refusals.clear()
            peer.connected.set()
            log.info("peer_connected", peer=theirs.name, release=theirs.release, protocol=version)
        return version

    async def run_as_listener(self, link: PeerConnectionState) -> int:
        """Run the handshake on a connection that this node accepted, set `link.peer`, and return the agreed protocol version."""
        connection = link.connection
        theirs = link.hello = decode_body(FrameKind.HELLO, await self._expect_frame(connection, FrameKind.HELLO), HandshakeHello)
        mine = self._hello(expects=theirs.raft_id, bulk=theirs.bulk)
        connection.version = mine.protocol_max
        refusal = find_refusal(mine, theirs)
        if refusal is not None and not (refusal.code == "wrong-node" and self._must_hear_out(mine, theirs)):
            self._reject(connection, refusal)
        mine = msgspec.structs.replace(mine, proof=self._proof(theirs, mine, by_caller=False))
        connection.write(FrameKind.WELCOME, encode_body(mine))
        confirm = decode_body(FrameKind.CONFIRM, await self._expect_frame(connection, FrameKind.CONFIRM), HandshakeConfirm)
        self._reject(connection, self._authentication_refusal(connection, theirs, confirm.proof, caller=theirs, listener=mine))
        await self._learn_from_stranger(theirs)
        if refusal is None:
            self._add_if_newer_member(theirs)
        await self._admit(link, theirs, refusal and (self._fence_refusal(theirs) or refusal), node=theirs.raft_id)
        peer = self._peers[theirs.raft_id]
        _check_open(connection)
        connection.write(FrameKind.CONFIRM, encode_body(HandshakeConfirm()))
        self._note_settings(peer, mine, theirs)
        link.peer = peer
        if not theirs.bulk:
            # An existing connection is a stale one whose closure never reached this node.
            if peer.accepted is not None:
                peer.accepted.abort("the node reconnected")
            peer.accepted = connection
            if theirs.cluster_id:
                peer.advertised = advertised_address(theirs)
        version = agreed_version(mine, theirs)
        assert version is not None
        return version

    def _hello(self, *, expects: int, bulk: bool) -> HandshakeHello:
        nonce = self._rng.getrandbits(8 * NONCE_BYTES).to_bytes(NONCE_BYTES, "big")
        known = self._local.known_members
        table_version = known.version if known.includes_self else 0
        return make_hello(self._local.identity, expects=expects, nonce=nonce, bulk=bulk, table_version=table_version)

    def _proof(self, caller: HandshakeHello, listener: HandshakeHello, *, by_caller: bool) -> bytes:
        return proof_of(self._local.identity.secret, caller=caller, listener=listener, by_caller=by_caller)

    def _authentication_refusal(
        self, connection: PeerConnection, theirs: HandshakeHello, proof: bytes, *, caller: HandshakeHello, listener: HandshakeHello
    ) -> HandshakeRefusal | None:
        """Return a refusal unless the peer has proven one of the accepted secrets and, if it uses TLS, has a certificate for its name."""
        identity = self._local.identity
        secrets = [identity.secret, *filter(None, [identity.extra_secret])]
        if not any(is_proof(proof, proof_of(secret, caller=caller, listener=listener, by_caller=theirs is caller)) for secret in secrets):
            return secret_refusal(theirs)
        tls = self._local.tls
        if tls is not None and (tls.mode == "require" or connection.extra("ssl_object") is not None):
            return certificate_refusal(theirs, connection.extra("peercert"))
        return None

    def _is_stranger(self, theirs: HandshakeHello) -> bool:
        return theirs.raft_id not in self._peers and all(peer.address.name != theirs.name for peer in self._peers.values())

    def _fence_refusal(self, theirs: HandshakeHello) -> HandshakeRefusal | None:
        return self._local.fence.refusal(self._local.identity.era, theirs, is_peer=theirs.raft_id in self._peers)

    def _must_hear_out(self, mine: HandshakeHello, theirs: HandshakeHello) -> bool:
        """Return whether to exchange proofs with a caller that expects another node, because one of the two has something to learn."""
        is_news = self._is_stranger(theirs) and (is_invitation(mine, theirs) or is_superseded_by(mine, theirs))
        return is_news or self._fence_refusal(theirs) is not None

    async def _learn_from_stranger(self, theirs: HandshakeHello) -> None:
        """Act on the call of an authenticated node that is not a peer. This node never dials it, so it could not find out otherwise."""
        if not self._is_stranger(theirs):
            return
        mine = make_hello(self._local.identity, expects=theirs.raft_id, nonce=b"", bulk=False)
        if is_superseded_by(mine, theirs):
            await self._on_superseded(
                f"the cluster has continued without this copy of {mine.name}, as its member {theirs.name} shows (era {theirs.era}); "
                f"start {mine.name} with an empty data directory and node.join_only, and list {theirs.name} in its cluster.nodes"
            )
        elif is_invitation(mine, theirs) and (address := advertised_address(theirs)) is not None:
            self._local.invitation = ClusterInvitation(theirs.raft_id, PeerAddress(theirs.name, *address), theirs.expects)

    def _add_if_newer_member(self, theirs: HandshakeHello) -> None:
        """Make an authenticated caller a peer if this node's member table is too old to list it."""
        local = self._local
        if theirs.raft_id in self._peers or self._fence_refusal(theirs) or not is_newer_member(local.identity, local.known_members, theirs):
            return
        if (address := advertised_address(theirs)) is not None:
            local.add_newer_member(theirs.raft_id, PeerAddress(theirs.name, *address), theirs.table_version)

    def _membership_refusal(self, theirs: HandshakeHello, known_as: int) -> HandshakeRefusal | None:
        """Return a refusal unless the name and raft id in the peer's `HandshakeHello` are those of a current member of the cluster."""
        peer = self._peers.get(known_as)
        if refusal := self._local.fence.refusal(self._local.identity.era, theirs, is_peer=peer is not None):
            return refusal
        if peer is None or peer.address.name != theirs.name:
            namesakes = [node for node, other in self._peers.items() if other.address.name == theirs.name]
            # A node with an empty data directory derives its raft id from its settings, which may give the id of its removed predecessor.
            # It is offered the current id below instead.
            if theirs.raft_id in self._local.tombstones and (theirs.cluster_id or not namesakes):
                return HandshakeRefusal(
                    "removed",
                    f"{theirs.name} was removed from the cluster; stop it and delete its data directory, or add it again with "
                    f"`wheelsched cluster add {theirs.name}` and an empty data directory",
                )
            if namesakes and not self._local.identity.cluster_id:
                # This node's ids come from its settings and may be outdated, so it must not tell the peer to change its id.
                return HandshakeRefusal(
                    "not-admitted", f"{self._local.identity.name} has not joined the cluster yet, so it cannot identify {theirs.name}"
                )
            for node in namesakes:
                return HandshakeRefusal(
                    "other-raft-id",
                    f"{theirs.name} has raft id {node} in this cluster, not {theirs.raft_id}, because it was replaced",
                    node,
                )
            return HandshakeRefusal(
                "not-a-member",
                f"{theirs.name} (raft id {theirs.raft_id}) is not known to {self._local.identity.name}; "
                "add it to cluster.nodes on every node, or with `wheelsched cluster add`",
            )
        return None

    async def _admit(self, link: PeerConnectionState, theirs: HandshakeHello, refusal: HandshakeRefusal | None, *, node: int) -> None:
        """Check the peer's membership, and call the `admit` handler, which may wait for the disk.

        If a check fails or `refusal` is already set, send the refusal and raise `ConnectionEnded`. `node` is the raft id under which this
        node knows the peer. It differs from the peer's actual id only if this node has no cluster yet, and so had to derive the id from the
        peer's name.
        """
        link.hello = theirs
        refusal = refusal or self._membership_refusal(theirs, node)
        if refusal is None and (reason := await self._admit_peer(theirs)) is not None:
            refusal = HandshakeRefusal("not-admitted", reason)
        # Check again, because the list of peers may have changed during the await.
        refusal = refusal or self._membership_refusal(theirs, node)
        self._reject(link.connection, refusal)

    def _reject(self, connection: PeerConnection, refusal: HandshakeRefusal | None) -> None:
        if refusal is not None:
            connection.write(FrameKind.REFUSAL, encode_body(refusal))
            connection.close(refusal.reason)
            raise ConnectionEnded(refusal.reason)

    async def _expect_frame(self, connection: PeerConnection, kind: FrameKind, *, is_proven: bool = False) -> bytes:
        """Return the body of the next handshake frame, which must be of `kind`. Raise `ConnectionEnded` if it is a refusal.

        `is_proven` means that the peer has authenticated itself. Only then does this node act on a refusal; otherwise it is only logged.
        """
        found, body = await connection.next_frame()
        if found == FrameKind.REFUSAL:
            refusal = decode_body(FrameKind.REFUSAL, body, HandshakeRefusal)
            if is_proven:
                await self._apply_refusal(refusal)
            raise ConnectionEnded(f"the peer rejected the connection: {refusal.reason}")
        if found != kind:
            raise FrameError(f"expected a {kind.name.lower()} frame, but received one of kind {found}")
        return body

    async def _apply_refusal(self, refusal: HandshakeRefusal) -> None:
        """Record a refusal that this node must act on: it was removed from the cluster, or it must use a different raft id."""
        if refusal.code == "removed" and self._local.identity.cluster_id:
            if refusal.era:
                await self._on_superseded(refusal.reason)
            self._local.removed_because = refusal.reason
        elif refusal.code == "other-raft-id" and not self._local.identity.cluster_id and refusal.raft_id not in self._peers:
            if is_predecessor(self._local.identity.name, refusal.raft_id, of=self._local.identity.raft_id):
                return
            self._local.offered_raft_id = refusal.raft_id

    def _note_settings(self, peer: PeerTransportState, mine: HandshakeHello, theirs: HandshakeHello) -> None:
        differing = differing_settings(mine, theirs)
        if differing and differing != peer.settings_differ:
            log.warning("peer_settings_differ", peer=theirs.name, differing=differing)
        peer.settings_differ = differing


def _check_open(connection: PeerConnection) -> None:
    """Raise `ConnectionEnded` if the connection closed during an await.

    A closed connection must not be recorded as established. Its `on_end` callback has already run, so nothing would clear that record.
    """
    if not connection.is_open:
        raise ConnectionEnded(connection.ended_because)
