"""The rules of the handshake: what two nodes must agree on, and how each proves that it knows the shared secret.

This module does no I/O; `handshake_exchange.py` sends and receives the frames.

    caller                                  listener
    HELLO    identity, expected peer  ->
                                      <-    WELCOME  identity, proof of the secret   (or REFUSAL, then close)
    CONFIRM  proof of the secret      ->
                                      <-    CONFIRM  accepted                        (or REFUSAL, then close)

Anyone can connect to a node's port, or listen at the address of a node that is down. So a node never acts on what it receives before the
secret is proven: it only logs such a refusal and retries. The listener checks the caller's membership after the caller's proof. By then the
listener has given its own proof, so the caller can trust a reply that it was removed or has a different raft id.

A caller that has reached the wrong node still gives its proof if the listener has given one. The listener does so only if one of the two
must learn that it has been superseded, or that it is expected to join (`is_superseded_by`, `is_invitation`).

A node that was down while the members changed may be called by a member that it has never heard of, and may need it for a majority.
It treats such a caller as a peer until its own member table has caught up (`is_newer_member`).

Identities, protocol versions, and group and partition counts must be compatible. Any other difference in the cluster-wide settings is only
a warning on both sides, so that settings can be changed one node at a time.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from wheelsched.cluster.transport.frames import MAGIC, HandshakeHello, HandshakeRefusal
from wheelsched.core.node_process_layout import split_process_name
from wheelsched.core.settings import NodeAddress, raft_id_of, raft_id_of_generation, split_address
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_SERVED, RELEASE_OF_OLDEST_SERVED

NONCE_BYTES: Final = 16
_GENERATIONS_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class HandshakeIdentity:
    """What this node announces and proves about itself in a handshake.

    `cluster_id`: empty until the node joins a cluster. Until then it can exchange RPCs, but no Raft data.
    `settings`: the cluster-wide settings, from `core.settings.shared_settings`.
    `secret`: the shared secret that each side proves to the other. If it is empty, no proof is required.
    `versions`: the lowest and highest supported protocol version. Protocol versions are storage format numbers. The lowest is the data
        directory's format or `OLDEST_SERVED`, and the highest is the newest format that the node offers.
    `era`: the number of the latest forced promotion (a failover to the standby nodes) that this node took part in or joined after, or 0.
    """

    cluster_name: str
    name: str
    raft_id: int
    incarnation: bytes
    group_count: int
    partition_count: int
    cluster_id: bytes = b""
    release: str = ""
    settings: Mapping[str, str] = field(default_factory=dict)
    secret: bytes = field(default=b"", repr=False)
    versions: tuple[int, int] = (OLDEST_SERVED, NEWEST_FORMAT)
    era: int = 0
    # A second secret that peers may prove instead, during a rotation. This node never proves it. Empty if there is none.
    extra_secret: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class KnownMembers:
    """What a handshake needs from this node's member table.

    `ids`: every raft id in the table, including those of removed and lost nodes.
    `includes_self`: the table lists this node, and neither as removed nor as lost.
    """

    version: int = 0
    ids: Collection[int] = ()
    includes_self: bool = False

    def is_behind(self, node: int, table_version: int) -> bool:
        """Return whether this table is too old to know a node that is a member as of `table_version`."""
        return table_version > self.version and node not in self.ids


@dataclass(frozen=True, slots=True)
class PromotionPeerDenylist:
    """The nodes that may no longer connect, because the standby nodes took over the cluster without them (a forced promotion).

    `is_final`: the promotion is complete, so these nodes are told that they were removed. Until then their connections are merely rejected,
        because they may hold the only usable data if the promotion fails.
    """

    excluded: Collection[int] = ()
    is_final: bool = False

    def refusal(self, era: int, theirs: HandshakeHello, *, is_peer: bool) -> HandshakeRefusal | None:
        """Return a refusal if a forced promotion has excluded the node that sent the hello `theirs`, or else None.

        The nodes in `excluded` are refused. So is any node whose latest promotion number is lower than this node's (`era`): such a node
        joined the old cluster too late for the standby nodes to hear of it. A current peer (`is_peer`) and a node without a cluster are
        never refused here.
        """
        if not theirs.cluster_id or is_peer or (theirs.raft_id not in self.excluded and theirs.era >= era):
            return None
        if not self.is_final:
            return HandshakeRefusal("sealed", f"a forced promotion without {theirs.name} is under way")
        return HandshakeRefusal(
            "removed",
            f"the standby nodes were promoted without {theirs.name} (era {era}), so it is no longer a member; to use its machine again, "
            f"add it with `wheelsched cluster add {theirs.name}` and start it with an empty data directory",
            era=era,
        )


def make_hello(identity: HandshakeIdentity, *, expects: int, nonce: bytes, bulk: bool, table_version: int = 0) -> HandshakeHello:
    settings = tuple(identity.settings.items())
    text = "\0".join(f"{key}\0{value}" for key, value in settings)
    return HandshakeHello(
        magic=MAGIC,
        protocol_min=identity.versions[0],
        protocol_max=identity.versions[1],
        cluster_name=identity.cluster_name,
        cluster_id=identity.cluster_id,
        name=identity.name,
        raft_id=identity.raft_id,
        expects=expects,
        incarnation=identity.incarnation,
        release=identity.release,
        nonce=nonce,
        group_count=identity.group_count,
        partition_count=identity.partition_count,
        settings_hash=hashlib.blake2b(text.encode(), digest_size=16).digest(),
        settings=settings,
        bulk=bulk,
        era=identity.era,
        table_version=table_version,
    )


def find_refusal(mine: HandshakeHello, theirs: HandshakeHello) -> HandshakeRefusal | None:
    """Return why the two nodes are incompatible, in a message that names both, or None if they are compatible."""
    if theirs.magic != MAGIC:
        return HandshakeRefusal("magic", f"the peer is not a wheelsched node; it sent {theirs.magic[:32]!r}")
    if theirs.protocol_max < OLDEST_SERVED:
        return HandshakeRefusal(
            "version",
            f"{theirs.name} (release {theirs.release or 'unknown'}) offers data format {theirs.protocol_max}, but {mine.name} (release "
            f"{mine.release or 'unknown'}) needs peers with format {OLDEST_SERVED} or later; first upgrade all nodes to release "
            f"{RELEASE_OF_OLDEST_SERVED} without cluster.format_max, and let the cluster switch to that format; or stop all nodes, and "
            "start them all on the new release",
        )
    if agreed_version(mine, theirs) is None:
        return HandshakeRefusal(
            "version",
            f"{theirs.name} supports data formats {theirs.protocol_min} to {theirs.protocol_max} (release {theirs.release or 'unknown'}), "
            f"{mine.name} {mine.protocol_min} to {mine.protocol_max} (release {mine.release or 'unknown'}); "
            "upgrade the older node, or raise its cluster.format_max",
        )
    if theirs.cluster_name != mine.cluster_name:
        return HandshakeRefusal(
            "cluster-name",
            f"{theirs.name} belongs to cluster {theirs.cluster_name}, but {mine.name} belongs to cluster {mine.cluster_name}; correct "
            "cluster.name or the addresses in cluster.nodes",
        )
    if theirs.cluster_id and mine.cluster_id and theirs.cluster_id != mine.cluster_id:
        return HandshakeRefusal(
            "cluster-id",
            f"{theirs.name} belongs to cluster {theirs.cluster_id.hex()}, but {mine.name} belongs to {mine.cluster_id.hex()}: two "
            f"clusters named {mine.cluster_name} were created separately; remove the data of the node that should join the other",
        )
    if theirs.raft_id == mine.raft_id or theirs.name == mine.name:
        return HandshakeRefusal("same-node", f"{theirs.name} and {mine.name} have the same identity; give one of them a different node.id")
    if theirs.expects != mine.raft_id and not is_expected_by_name(theirs, mine):
        return HandshakeRefusal(
            "wrong-node",
            f"{theirs.name} expected the node with raft id {theirs.expects} but reached {mine.name}; correct its address in cluster.nodes",
        )
    if theirs.raft_id != mine.expects and not is_expected_by_name(mine, theirs):
        return HandshakeRefusal("wrong-node", f"{mine.name} expected the node with raft id {mine.expects} but reached {theirs.name}")
    for key, there, here in (
        ("cluster.group_count", theirs.group_count, mine.group_count),
        ("partition count", theirs.partition_count, mine.partition_count),
    ):
        if there != here:
            return HandshakeRefusal(
                "counts",
                f"{key} is {there} at {theirs.name} and {here} at {mine.name}; it must match, and is fixed when the cluster is created",
            )
    return None


def is_expected_by_name(newcomer: HandshakeHello, member: HandshakeHello) -> bool:
    """Return whether `newcomer` has no cluster yet, and expects to be talking to the raft id that is derived from `member`'s name.

    If so, the newcomer has reached the node that it meant to, even if that node's actual raft id is different. A newcomer can only derive
    ids from the names in its settings, whereas a member that was replaced or added again has a new id. After two promotions of standby
    nodes, every member may have a new id.
    """
    return not newcomer.cluster_id and bool(member.cluster_id) and newcomer.expects == raft_id_of(member.name)


def is_invitation(mine: HandshakeHello, caller: HandshakeHello) -> bool:
    """Return whether this node has no cluster yet, and `caller` belongs to one that has a member with this node's name."""
    return not mine.cluster_id and bool(caller.cluster_id) and bool(_generation(mine.name, caller.expects))


def is_superseded_by(mine: HandshakeHello, caller: HandshakeHello) -> bool:
    """Return whether `caller`, which this node does not know as a member, shows that the cluster has moved on without this node.

    It does if it has had a later forced promotion, or expects a successor of this node. This node is then either left over from the old
    side, or belongs to an empty duplicate that was founded again from the cluster's first list of nodes, and so got the same id.
    """
    if not mine.cluster_id or caller.cluster_id != mine.cluster_id or caller.expects == mine.raft_id or caller.era < mine.era:
        return False
    return caller.era > mine.era or _generation(mine.name, caller.expects) > _generation(mine.name, mine.raft_id)


def is_newer_member(identity: HandshakeIdentity, known: KnownMembers, caller: HandshakeHello) -> bool:
    """Return whether an authenticated caller joined this node's cluster after the last change that this node knows of."""
    is_same_cluster = bool(identity.cluster_id) and (caller.cluster_id, caller.era) == (identity.cluster_id, identity.era)
    return is_same_cluster and caller.raft_id > 0 and known.is_behind(caller.raft_id, caller.table_version)


def is_predecessor(name: str, raft_id: int, *, of: int) -> bool:
    """Return whether `raft_id` belongs to an earlier node with this name than `of` does. Only an outdated peer would offer that id."""
    return 0 < _generation(name, raft_id) < _generation(name, of)


def _generation(name: str, raft_id: int) -> int:
    """Return which of the successive nodes with this name has the raft id, counting from 1, or 0 if none has."""
    return next((number for number in range(1, _GENERATIONS_MAX) if raft_id_of_generation(name, number) == raft_id), 0)


def agreed_version(mine: HandshakeHello, theirs: HandshakeHello) -> int | None:
    """Return the highest protocol version that both nodes support, or None if there is none."""
    highest = min(mine.protocol_max, theirs.protocol_max)
    return highest if highest >= max(mine.protocol_min, theirs.protocol_min) else None


def differing_settings(mine: HandshakeHello, theirs: HandshakeHello) -> tuple[str, ...]:
    """Describe each cluster-wide setting that differs between the nodes, with both values.

    A setting that only one node has is ignored, because it only means that the nodes run different releases.
    """
    if mine.settings_hash == theirs.settings_hash:
        return ()
    there = dict(theirs.settings)
    if mine.cluster_id or theirs.cluster_id:
        # Members are added and removed without a restart, so a running node may list more or fewer of them.
        listed, listed_there = set(_listed_nodes(mine)), set(_listed_nodes(theirs))
        if listed < listed_there or listed > listed_there:
            there.pop("cluster.nodes", None)
    return tuple(
        f"{key} is {there[key]} at {theirs.name} and {here} at {mine.name}" for key, here in mine.settings if there.get(key, here) != here
    )


def advertised_address(theirs: HandshakeHello) -> tuple[str, int] | None:
    """Return the peer's (host, port) according to its own settings, or None if they do not list it."""
    return next((split_address(node.peer) for node in _listed_nodes(theirs) if node.id == theirs.name), None)


def _listed_nodes(hello: HandshakeHello) -> tuple[NodeAddress, ...]:
    try:
        return msgspec.json.decode(dict(hello.settings).get("cluster.nodes", "[]"), type=tuple[NodeAddress, ...])
    except msgspec.DecodeError:
        return ()


def proof_of(secret: bytes, *, caller: HandshakeHello, listener: HandshakeHello, by_caller: bool) -> bytes:
    """Return the HMAC with which one side of a handshake proves that it knows the shared secret, or empty bytes if there is no secret.

    The HMAC covers both sides' nonces. It also covers whether the dialing side sends it (`by_caller`), so that one side's proof cannot be
    replayed as the other's.
    """
    if not secret:
        return b""
    parts = [b"caller" if by_caller else b"listener", caller.nonce, listener.nonce]
    parts += [f"{hello.raft_id} {hello.name}".encode() for hello in (caller, listener)]
    return hmac.digest(secret, b"\0".join(parts), "sha256")


def is_proof(given: bytes, expected: bytes) -> bool:
    return hmac.compare_digest(given, expected)


def secret_refusal(theirs: HandshakeHello) -> HandshakeRefusal:
    return HandshakeRefusal(
        "secret", f"{theirs.name} failed to authenticate with the cluster secret; give all nodes the same cluster.secret_file"
    )


def certificate_names(certificate: Mapping[str, Any] | None) -> set[str]:
    """Return a certificate's DNS names and common name."""
    names = {value for kind, value in (certificate or {}).get("subjectAltName", ()) if kind == "DNS"}
    return names | {value for part in (certificate or {}).get("subject", ()) for kind, value in part if kind == "commonName"}


def certificate_refusal(theirs: HandshakeHello, certificate: Mapping[str, Any] | None) -> HandshakeRefusal | None:
    """Return a refusal unless the peer's certificate has its node name as a DNS name or as the common name.

    TLS has already verified that the cluster's authority signed the certificate.
    """
    names = certificate_names(certificate)
    # A machine's processes all present the machine's certificate.
    wanted = theirs.name if dict(theirs.settings).get("cluster.processes", "1") == "1" else split_process_name(theirs.name)[0]
    if theirs.name in names or wanted in names:
        return None
    subjects = ", ".join(sorted(names)) or "nobody"
    return HandshakeRefusal("certificate", f"{theirs.name} presented a certificate for {subjects}; issue one with DNS:{wanted}")
