"""The settings of a node: one frozen tree, read once at start.

What all nodes of a cluster must share stands under `cluster`, `limits`, `scheduler`; what each may choose under `node`, `http`,
`store`, `logging`. `runtime/config.py` reads it from YAML and the environment; `conf/reference.yaml` is generated from it. A field's
comment is its documentation: `doc` and bounds travel in the annotation.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from wheelsched.core import limits
from wheelsched.core.ids import GROUP_COUNT_DEFAULT

Name = Annotated[str, Meta(pattern=f"^{limits.NAME_PATTERN}$")]
Positive = Annotated[float, Meta(gt=0)]
# A name or an address, IPv6 in brackets, and a port.
_ADDRESS = r"^([A-Za-z0-9][A-Za-z0-9._-]*|\[[0-9A-Fa-f:.%]+\]):[0-9]{1,5}$"
Address = Annotated[str, Meta(pattern=_ADDRESS)]
HostName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$")]
Origin = Annotated[str, Meta(pattern=r"^https?://([A-Za-z0-9][A-Za-z0-9._-]*|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?$")]

Network = Annotated[str, Meta(pattern=r"^[0-9A-Fa-f.:]+/[0-9]{1,3}$")]


@dataclass(frozen=True, slots=True)
class Fault:
    """One thing wrong. `where` is `FILE:LINE`, `environment` or `command line`."""

    where: str
    message: str

    def __str__(self) -> str:
        return f"{self.where}: {self.message}"


class SettingsError(ValueError):
    """The settings cannot be used; `faults` lists everything that is wrong with them."""

    def __init__(self, faults: list[Fault]) -> None:
        super().__init__("\n".join(map(str, faults)))
        self.faults = faults


def _doc(text: str) -> Meta:
    return Meta(description=text)


class _Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    pass


class NodeAddress(_Section, frozen=True):
    """One node of `cluster.nodes`."""

    id: Annotated[Name, _doc("Its name.")]
    http: Annotated[Address, _doc("Where clients reach it, host:port.")]
    peer: Annotated[Address, _doc("Where the other nodes reach it, host:port.")]


class TlsSettings(_Section, frozen=True):
    """All three or none."""

    cert_file: Annotated[str, _doc("This node's certificate and chain (PEM), naming the node's id; empty: no TLS.")] = ""
    key_file: Annotated[str, _doc("The certificate's private key (PEM), without a password.")] = ""
    ca_file: Annotated[str, _doc("The authority that signed every node's certificate (PEM).")] = ""


class ClusterSettings(_Section, frozen=True):
    name: Annotated[Name, _doc("Name of the cluster; nodes of another name are refused.")] = "wheelsched"
    group_count: Annotated[
        int, Meta(ge=1, le=128, description="Raft groups the 1,024 partitions are split into; a power of two, fixed at creation.")
    ] = GROUP_COUNT_DEFAULT
    nodes: Annotated[tuple[NodeAddress, ...], _doc("All nodes, the same list on each; empty: this node is alone.")] = ()
    replication_factor: Annotated[
        int, Meta(ge=1, le=7, description="Nodes that hold each group; an odd number. One node alone holds all, whatever this says.")
    ] = 3
    snapshot_mib_per_s: Annotated[
        int, Meta(ge=1, le=10_000, description="Most that a node sends of snapshots, to all others together, MiB a second.")
    ] = 50
    format_max: Annotated[
        int, Meta(ge=0, le=127, description="Newest data format that this node agrees to; it keeps a rollback possible. 0: no limit.")
    ] = 0
    secret_file: Annotated[
        str, _doc("File with a secret that all nodes share and prove to each other, where TLS is not used; empty: no proof.")
    ] = ""
    tls: Annotated[TlsSettings, _doc("Mutual TLS between nodes.")] = TlsSettings()


class NodeSettings(_Section, frozen=True):
    id: Annotated[Name, _doc("This node's name.")] = "n1"
    data_dir: Annotated[str, _doc("Where the node keeps its data; {id} stands for the node's name.")] = "./wheelsched-data"
    peer_listen: Annotated[
        str,
        Meta(
            pattern=rf"^$|{_ADDRESS}",
            description="Where to listen for the other nodes, if they reach this one by another address; empty: that one.",
        ),
    ] = ""


class HttpTlsSettings(_Section, frozen=True):
    """Certificate and key, or neither."""

    cert_file: Annotated[str, _doc("Certificate and chain (PEM) for the names by which clients call this node; empty: no TLS.")] = ""
    key_file: Annotated[str, _doc("The certificate's private key (PEM), without a password.")] = ""
    client_ca_file: Annotated[str, _doc("Authority (PEM) of which clients must show a certificate, besides their token; empty: none.")] = ""


class HttpSettings(_Section, frozen=True):
    host: Annotated[str, _doc("Address to listen on. Any but loopback needs auth.mode token, and tls or behind_proxy.")] = "127.0.0.1"
    port: Annotated[int, Meta(ge=0, le=65535, description="Port to listen on; 0 picks a free one.")] = 8080
    host_names: Annotated[
        tuple[HostName, ...], _doc("Names with a dot by which this node may be called. Without authentication any other is answered 403.")
    ] = ()
    allowed_origins: Annotated[tuple[Origin, ...], _doc("Other sites whose pages may call this node from a browser.")] = ()
    connections_max: Annotated[int, Meta(ge=1, description="Open client connections; further ones are answered 503.")] = 20_000
    arrive_s: Annotated[Positive, _doc("How long a request may take to arrive, headers and body; then its connection is closed.")] = 30.0
    drain_s: Annotated[Positive, _doc("How long a shutdown waits for calls under way.")] = 3.0
    behind_proxy: Annotated[bool, _doc("true: TLS ends before this node, in a proxy or a mesh.")] = False
    open_metrics: Annotated[bool, _doc("true: /metrics and /status need no token.")] = False
    console: Annotated[bool, _doc("false: no web console at /ui/, and no login by cookie.")] = True
    tls: Annotated[HttpTlsSettings, _doc("TLS for clients.")] = HttpTlsSettings()


class LimitSettings(_Section, frozen=True):
    payload_bytes: Annotated[
        int, Meta(ge=1, le=limits.PAYLOAD_BYTES_MAX, description="Largest payload or result, as received (64 KiB; at most 256 KiB).")
    ] = limits.PAYLOAD_BYTES_DEFAULT


class SchedulerSettings(_Section, frozen=True):
    horizon_s: Annotated[Positive, _doc("How far ahead of now timers are kept in memory.")] = 300.0
    ready_queue_max: Annotated[
        int, Meta(ge=1_000, description="Ready jobs kept in memory per queue and priority; later ones are read again from disk.")
    ] = 262_144
    audit_interval_s: Annotated[Positive, _doc("How often the audit starts to compare memory with disk.")] = 60.0
    purge_interval_s: Annotated[Positive, _doc("How often finished jobs over their retention are looked for.")] = 10.0
    time_zone_dir: Annotated[
        str, _doc("Folder of TZif files with tzdata.zi, the same on all nodes; empty: the installed tzdata package.")
    ] = ""
    zone_check_interval_s: Annotated[Positive, _doc("How often the time-zone data is looked at for a newer version.")] = 60.0
    canary_interval_s: Annotated[
        float, Meta(ge=0, le=86_400, description="How often each group runs a job of its own, to show that it works; 0: never.")
    ] = 60.0
    loop_lag_max_ms: Annotated[int, Meta(ge=10, description="Event-loop lag above which new jobs and long polls are answered 503.")] = 500


class CallbackSettings(_Section, frozen=True):
    """The processes of a node that make its HTTP callbacks."""

    max_concurrency: Annotated[
        int, Meta(ge=10, le=100_000, description="HTTP callbacks that this node calls at once; each takes an open file.")
    ] = 4_000
    processes: Annotated[
        int, Meta(ge=1, le=64, description="Processes that make them and share these places; one makes some 3,000 calls a second.")
    ] = 1
    allow_networks: Annotated[tuple[Network, ...], _doc("Addresses that may be called though they are not public.")] = ()
    proxy: Annotated[
        str,
        Meta(
            pattern=r"^$|^http://[^/?#@\s]+/?$",
            description="http:// proxy for all calls; it looks names up itself, and has to keep them from what is private. Empty: none.",
        ),
    ] = ""
    secrets_dir: Annotated[
        str, _doc("Folder with what is known of each host, TENANT/HOST/: values of headers, client.pem, ca.pem; empty: nothing.")
    ] = ""


class FeedSettings(_Section, frozen=True):
    keep_s: Annotated[int, Meta(ge=3_600, le=604_800, description="How long events are kept for readers of the feed and sinks.")] = 86_400


class StoreSettings(_Section, frozen=True):
    kind: Annotated[Literal["rocksdb", "memory"], _doc("rocksdb keeps data in node.data_dir; memory forgets it at exit (tests).")] = (
        "rocksdb"
    )
    block_cache_mib: Annotated[int, Meta(ge=8, description="RocksDB block cache.")] = 128
    write_buffer_mib: Annotated[int, Meta(ge=4, description="All memtables together.")] = 128
    free_bytes_min: Annotated[
        int, Meta(ge=0, description="Below this much free disk (or 10 % of a smaller disk) new jobs are refused.")
    ] = 2 * 1024**3
    free_bytes_stop: Annotated[
        int, Meta(ge=0, description="Below this much free disk (or 2.5 % of a smaller disk) the node stops cleanly.")
    ] = 512 * 1024**2
    log_bytes_max: Annotated[
        int,
        Meta(
            ge=64 * 1024**2,
            description="Most that a node of several keeps of all its logs for others that are behind, and never more than a tenth of the "
            "free disk; who is further behind gets a snapshot.",
        ),
    ] = 8 * 1024**3


class BlobSettings(_Section, frozen=True):
    url: Annotated[
        str,
        _doc("Where blobs are kept: file:///folder, s3://bucket/prefix, gs://… or az://…; empty: in node.data_dir, in a cluster nowhere."),
    ] = ""


class ArchiveSettings(_Section, frozen=True):
    url: Annotated[str, _doc("Where finished jobs are written before they are purged, in the forms of blobs.url; empty: nowhere.")] = ""


class ClockSettings(_Section, frozen=True):
    kind: Annotated[Literal["real", "virtual"], _doc("virtual stands still between calls of /v1/clock:advance (tests).")] = "real"
    start: Annotated[str, _doc("First instant of a virtual clock, RFC 3339; empty: now.")] = ""
    offset_file: Annotated[str, _doc("File with milliseconds to add to the wall clock, for tests of stepped clocks; empty: none.")] = ""


class LoggingSettings(_Section, frozen=True):
    level: Annotated[Literal["debug", "info", "warning", "error"], _doc("Least severe level written.")] = "info"
    format: Annotated[Literal["text", "json"], _doc("text for people, json for log collectors.")] = "text"


class AuthSettings(_Section, frozen=True):
    mode: Annotated[Literal["none", "token"], _doc("none: anybody who reaches the node may do all; on loopback only.")] = "none"
    admin_token_file: Annotated[str, _doc("File of tokens that may do all, one a line; mode token needs it.")] = ""


class Settings(_Section, frozen=True):
    cluster: ClusterSettings = ClusterSettings()
    node: NodeSettings = NodeSettings()
    http: HttpSettings = HttpSettings()
    limits: LimitSettings = LimitSettings()
    scheduler: SchedulerSettings = SchedulerSettings()
    executor: CallbackSettings = CallbackSettings()
    feed: FeedSettings = FeedSettings()
    store: StoreSettings = StoreSettings()
    blobs: BlobSettings = BlobSettings()
    archive: ArchiveSettings = ArchiveSettings()
    clock: ClockSettings = ClockSettings()
    logging: LoggingSettings = LoggingSettings()
    auth: AuthSettings = AuthSettings()


# What is compared when two nodes meet (peers/handshake.py). Files are each node's own.
_SHARED = ("cluster.", "blobs.", "archive.", "feed.", "limits.", "scheduler.")
_OWN = ("cluster.format_max", "cluster.secret_file", "cluster.tls.")


def shared_settings(settings: Settings) -> dict[str, str]:
    """What all nodes of a cluster must share, as text by dotted key, in the order of the tree."""
    return {name: text for name, text in _texts(settings) if name.startswith(_SHARED) and not name.startswith(_OWN)}


def changed_settings(before: Settings, after: Settings) -> list[str]:
    """Dotted keys of what is not the same, in the order of the tree."""
    return [name for (name, text), (_, other) in zip(_texts(before), _texts(after), strict=True) if text != other]


def _texts(value: object, name: str = "") -> Iterator[tuple[str, str]]:
    """(dotted key, JSON) of all settings."""
    if isinstance(value, msgspec.Struct):
        for field in msgspec.structs.fields(value):
            yield from _texts(getattr(value, field.name), f"{name}.{field.name}" if name else field.name)
    else:
        yield name, msgspec.json.encode(value).decode()


def own_address(settings: Settings) -> NodeAddress | None:
    """How `cluster.nodes` names this node; None where it does not."""
    return next((node for node in settings.cluster.nodes if node.id == settings.node.id), None)


def peer_listener(settings: Settings) -> str:
    """The address at which this node listens for the others; empty where it is alone."""
    own = own_address(settings)
    return "" if own is None else settings.node.peer_listen or own.peer


def split_address(address: str) -> tuple[str, int]:
    """(host, port) of an `Address`; the brackets of IPv6 fall."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def raft_id_of(node_id: str) -> int:
    """The number that stands for a node in messages, votes and configurations: 64 bits, never 0, the same for ever."""
    # 0 is "nobody" in votes. One name in 2^64 would hash to it.
    return int.from_bytes(hashlib.blake2b(node_id.encode(), digest_size=8, person=b"ws-raft-id").digest(), "big") or 1


def raft_ids(node_ids: Iterable[str], *, id_of: Callable[[str], int] = raft_id_of) -> dict[str, int]:
    """Raft id by node id. Raises ValueError where two names stand for one number: the second name has to change."""
    ids: dict[str, int] = {}
    names: dict[int, str] = {}
    for name in node_ids:
        number = id_of(name)
        if names.setdefault(number, name) != name:
            raise ValueError(f"{name} and {names[number]} have the same raft id {number}; give {name} another id")
        ids[name] = number
    return ids
