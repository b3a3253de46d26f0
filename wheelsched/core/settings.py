"""The settings of a node, as one frozen tree that is read at startup.

All nodes of a cluster must agree on sections such as `cluster`, `limits` and `scheduler` (see `shared_settings`). Sections such as `node`,
`http`, `store` and `logging` may differ. `runtime/config.py` reads the tree from YAML and the environment. Each field's annotation holds
its bounds and its description, from which `conf/reference.yaml` is generated.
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
PlaceName = Annotated[str, Meta(pattern=f"^$|^{limits.NAME_PATTERN}$")]
Positive = Annotated[float, Meta(gt=0)]
# host:port, with an IPv6 address in brackets.
_ADDRESS = r"^([A-Za-z0-9][A-Za-z0-9._-]*|\[[0-9A-Fa-f:.%]+\]):[0-9]{1,5}$"
Address = Annotated[str, Meta(pattern=_ADDRESS)]
DomainName = Annotated[str, Meta(pattern=r"^\.?[A-Za-z0-9][A-Za-z0-9._-]*$")]  # NO_PROXY lists often have a leading dot
HostName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$")]
Origin = Annotated[str, Meta(pattern=r"^https?://([A-Za-z0-9][A-Za-z0-9._-]*|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?$")]

Network = Annotated[str, Meta(pattern=r"^[0-9A-Fa-f.:]+/[0-9]{1,3}$")]


@dataclass(frozen=True, slots=True)
class SettingProblem:
    """One error in the settings. `where` says where the faulty value was set: `FILE:LINE`, `environment` or `command line`."""

    where: str
    message: str

    def __str__(self) -> str:
        return f"{self.where}: {self.message}"


class SettingsError(ValueError):
    """The settings cannot be used; `faults` lists everything that is wrong with them."""

    def __init__(self, faults: list[SettingProblem]) -> None:
        super().__init__("\n".join(map(str, faults)))
        self.faults = faults


ClockKind = Literal["real", "virtual"]
LogLevel = Literal["debug", "info", "warning", "error"]
LogFormat = Literal["text", "json"]


def _doc(text: str) -> Meta:
    return Meta(description=text)


class _Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    pass


class NodeAddress(_Section, frozen=True):
    """One node of `cluster.nodes`."""

    id: Annotated[Name, _doc("Its name.")]
    http: Annotated[Address, _doc("The address that clients use, as host:port.")]
    peer: Annotated[Address, _doc("The address that other nodes use, as host:port.")]


class PeerTlsSettings(_Section, frozen=True):
    """Mutual TLS between nodes. Set all three files or none."""

    cert_file: Annotated[str, _doc("This node's certificate and chain (PEM), which must list its id. Empty disables TLS.")] = ""
    key_file: Annotated[str, _doc("The certificate's private key (PEM), without a password.")] = ""
    ca_file: Annotated[str, _doc("The CA certificate (PEM) that signed every node's certificate.")] = ""
    mode: Annotated[
        Literal["accept", "prefer", "require"],
        _doc("For turning TLS on. accept: connect without TLS, and accept both. prefer: connect with TLS, and accept both."),
    ] = "require"


class ClusterSettings(_Section, frozen=True):
    """The cluster's name, its nodes, and how its data is divided and replicated."""

    name: Annotated[Name, _doc("The cluster's name. Nodes with a different name are rejected.")] = "wheelsched"
    group_count: Annotated[
        int,
        Meta(
            ge=1,
            le=128,
            description="Number of Raft groups that the 1,024 partitions are split into. A power of two. Only a restore can raise it.",
        ),
    ] = GROUP_COUNT_DEFAULT
    nodes: Annotated[tuple[NodeAddress, ...], _doc("All nodes of the cluster, listed identically on each. Empty for a single node.")] = ()
    replication_factor: Annotated[
        int,
        Meta(
            ge=1, le=7, description="Number of nodes that hold each group; odd. Applies once all nodes have it. Ignored on a single node."
        ),
    ] = 3
    processes: Annotated[
        int, Meta(ge=1, le=64, description="Node processes on each machine, to use that many cores. They share http.port. Linux only.")
    ] = 1
    snapshot_mib_per_s: Annotated[
        int, Meta(ge=1, le=10_000, description="Limit on this node's total outgoing snapshot traffic, in MiB per second.")
    ] = 50
    replace_after_s: Annotated[
        int, Meta(ge=0, le=2_592_000, description="Move a node's replicas to other nodes once it has been down for this long. 0: never.")
    ] = 1_800
    standby_lag_max_s: Annotated[
        int,
        Meta(
            ge=0,
            le=3_600,
            description="Stop a group while most of its standby copies are further behind than this. At least 5, or 0 for no limit.",
        ),
    ] = 0
    format_max: Annotated[
        int, Meta(ge=0, le=127, description="Newest data format that this node agrees to, for a rollback. At least 8, or 0 for no limit.")
    ] = 0
    secret_file: Annotated[
        str, _doc("File with a shared secret that nodes use to authenticate each other without TLS. Empty disables it.")
    ] = ""
    extra_secret_file: Annotated[
        str, _doc("File with a second secret that this node accepts from others, for a rotation. The file may be empty.")
    ] = ""
    tls: Annotated[PeerTlsSettings, _doc("Mutual TLS between nodes.")] = PeerTlsSettings()


class NodeSettings(_Section, frozen=True):
    """This node's name, data directory, peer listener and location."""

    id: Annotated[Name, _doc("This node's name.")] = "n1"
    data_dir: Annotated[str, _doc("The node's data directory. {id} is replaced by the node's name.")] = "./wheelsched-data"
    peer_listen: Annotated[
        str,
        Meta(
            pattern=rf"^$|{_ADDRESS}",
            description="Address to listen on for other nodes, if it differs from this node's peer address in cluster.nodes.",
        ),
    ] = ""
    zone: Annotated[PlaceName, _doc("This node's availability zone. Each group's replicas are spread over the zones.")] = ""
    machine: Annotated[PlaceName, _doc("The machine that this node shares with others. Replicas are spread over machines too.")] = ""
    join_only: Annotated[bool, _doc("With an empty data directory, wait to join an existing cluster and never found a new one.")] = False


class HttpTlsSettings(_Section, frozen=True):
    """TLS for the HTTP API. Set both the certificate and the key, or neither."""

    cert_file: Annotated[str, _doc("Certificate and chain (PEM) for the host names that clients use. Empty disables TLS.")] = ""
    key_file: Annotated[str, _doc("The certificate's private key (PEM), without a password.")] = ""
    client_ca_file: Annotated[
        str, _doc("CA certificate (PEM). If set, clients must present a certificate signed by it as well as a token.")
    ] = ""


class HttpSettings(_Section, frozen=True):
    """The settings of the HTTP API's listener."""

    host: Annotated[str, _doc("Address to listen on. A non-loopback address requires auth.mode token, and tls or behind_proxy.")] = (
        "127.0.0.1"
    )
    port: Annotated[int, Meta(ge=0, le=65535, description="Port to listen on; 0 picks a free one.")] = 8080
    host_names: Annotated[
        tuple[HostName, ...], _doc("Host names with a dot that clients may use. Without authentication, any other gets 403.")
    ] = ()
    allowed_origins: Annotated[tuple[Origin, ...], _doc("Origins whose web pages may send requests to this node (CORS).")] = ()
    connections_max: Annotated[int, Meta(ge=1, description="Maximum open client connections. Further connections get 503.")] = 20_000
    arrive_s: Annotated[Positive, _doc("Seconds allowed for a request's headers and body to arrive before its connection is closed.")] = (
        30.0
    )
    drain_s: Annotated[Positive, _doc("Seconds that a shutdown waits for requests in progress.")] = 3.0
    behind_proxy: Annotated[bool, _doc("Set to true if a proxy or service mesh terminates TLS in front of this node.")] = False
    open_metrics: Annotated[bool, _doc("Set to true to serve /metrics and /status without a token.")] = False
    console: Annotated[bool, _doc("Set to false to disable the web console at /ui/ and cookie login.")] = True
    tls: Annotated[HttpTlsSettings, _doc("TLS for clients.")] = HttpTlsSettings()
    idle_s: Annotated[
        float, Meta(ge=0, le=86_400, description="How long an idle connection stays open. 0 means 75 s, or 620 s with behind_proxy.")
    ] = 0.0


class LimitSettings(_Section, frozen=True):
    """Configurable limits on requests."""

    payload_bytes: Annotated[
        int,
        Meta(
            ge=1,
            le=limits.PAYLOAD_BYTES_MAX,
            description="Maximum size of a payload, result or checkpoint, in bytes. "
            "The last two may be twice as large if a codec has encoded them, up to 256 KiB.",
        ),
    ] = limits.PAYLOAD_BYTES_DEFAULT


class SchedulerSettings(_Section, frozen=True):
    """How much the scheduler keeps in memory, and how it runs."""

    horizon_s: Annotated[Positive, _doc("How many seconds ahead timers are kept in memory.")] = 300.0
    ready_queue_max: Annotated[
        int, Meta(ge=1_000, description="Maximum due jobs kept in memory per queue and priority. The rest are read from disk when needed.")
    ] = 262_144
    audit_interval_s: Annotated[Positive, _doc("Seconds between consistency checks of memory against disk.")] = 60.0
    purge_interval_s: Annotated[Positive, _doc("Seconds between checks for finished jobs whose retention has ended.")] = 10.0
    occurrence_lead_s: Annotated[
        int, Meta(ge=0, le=3_600, description="Seconds ahead that schedule runs are prepared if many are due at once. 0 disables it.")
    ] = 60
    time_zone_dir: Annotated[
        str, _doc("Directory of TZif files with tzdata.zi, the same on all nodes. Empty uses the installed tzdata package.")
    ] = ""
    zone_check_interval_s: Annotated[Positive, _doc("Seconds between checks for newer time zone data.")] = 60.0
    canary_interval_s: Annotated[
        float, Meta(ge=0, le=86_400, description="Seconds between canary jobs, which show that each group is working. 0 disables them.")
    ] = 60.0
    beat_ms: Annotated[
        int, Meta(ge=0, le=100, description="A busy node starts due jobs together at this interval, which saves CPU time. 0 disables it.")
    ] = 40
    loop_lag_max_ms: Annotated[int, Meta(ge=10, description="Repeated event loop lag above which new jobs get 503.")] = 500


class CallbackSettings(_Section, frozen=True):
    """The settings of the executor processes, which send a node's HTTP callbacks."""

    max_concurrency: Annotated[
        int, Meta(ge=10, le=100_000, description="Maximum concurrent HTTP callbacks on this node. Each uses an open file.")
    ] = 4_000
    processes: Annotated[
        int, Meta(ge=1, le=64, description="Number of processes that send HTTP callbacks. They share max_concurrency.")
    ] = 1
    grace_s: Annotated[Positive, _doc("Seconds that a shutdown waits for callbacks in flight, or http.drain_s if that is longer.")] = 30.0
    allow_networks: Annotated[tuple[Network, ...], _doc("Private networks that callbacks are allowed to reach.")] = ()
    proxy: Annotated[
        str,
        Meta(
            pattern=r"^$|^http://[^/?#@\s]+/?$",
            description=("HTTP proxy for callbacks; empty for none. The proxy resolves names, so it must block private addresses itself."),
        ),
    ] = ""
    no_proxy: Annotated[tuple[DomainName, ...], _doc("Hosts that are called without the proxy. Each name includes its subdomains.")] = ()
    proxy_auth_file: Annotated[str, _doc("File with USER:PASSWORD for the proxy; empty for none. It is reread every 10 s.")] = ""
    secrets_dir: Annotated[
        str, _doc("Directory with each callback host's header secrets, client.pem and ca.pem, under TENANT/HOST/. Empty for none.")
    ] = ""


class FeedSettings(_Section, frozen=True):
    """The retention of the event feed."""

    keep_s: Annotated[int, Meta(ge=3_600, le=604_800, description="Seconds that events are kept for readers of the feed.")] = 86_400


class StoreSettings(_Section, frozen=True):
    """The choice of storage engine and its tuning."""

    kind: Annotated[
        Literal["rocksdb", "memory"], _doc("rocksdb stores data in node.data_dir. memory loses it at exit, and is meant for tests.")
    ] = "rocksdb"
    block_cache_mib: Annotated[int, Meta(ge=8, description="Size of the RocksDB block cache, in MiB.")] = 128
    write_buffer_mib: Annotated[int, Meta(ge=4, description="Total size of the RocksDB memtables, in MiB.")] = 128
    free_bytes_min: Annotated[
        int, Meta(ge=0, description="New jobs are rejected when free disk space falls below this, or below 10% of a small disk.")
    ] = 2 * 1024**3
    free_bytes_stop: Annotated[
        int, Meta(ge=0, description="The node shuts down cleanly when free disk space falls below this, or below 2.5% of a small disk.")
    ] = 512 * 1024**2
    log_bytes_max: Annotated[
        int,
        Meta(
            ge=64 * 1024**2,
            description=(
                "Maximum size of the Raft logs kept for lagging nodes, capped at a tenth of free space. Nodes further behind get snapshots."
            ),
        ),
    ] = 8 * 1024**3
    check_interval_s: Annotated[
        int, Meta(ge=0, le=31_536_000, description="Pause between background checks of all stored data for damage. 0 disables them.")
    ] = 86_400
    rebuild_damaged: Annotated[
        bool, _doc("Set to true to let a cluster node with damaged data replace itself, and copy its groups from the other nodes.")
    ] = False


class BlobSettings(_Section, frozen=True):
    """Where blobs (large payloads) are stored."""

    url: Annotated[
        str,
        _doc(
            "Blob storage: file:///folder, s3://bucket/prefix, gs://… or az://…. If empty, a single node uses node.data_dir and a "
            "cluster keeps blobs of up to 4 MiB in its replicated store."
        ),
    ] = ""


class ArchiveSettings(_Section, frozen=True):
    """Where finished jobs are archived."""

    url: Annotated[
        str, _doc("Where to archive finished jobs before deleting them, in the same forms as blobs.url. Empty disables the archive.")
    ] = ""


class BackupSettings(_Section, frozen=True):
    """Continuous backups, from which the cluster can be restored to any recent time."""

    url: Annotated[str, _doc("Where to write continuous backups, in the same forms as blobs.url. Empty disables them.")] = ""
    lag_max_s: Annotated[
        int, Meta(ge=1, le=3_600, description="Most seconds of changes that a restore may lose while the bucket is reachable.")
    ] = 60
    keep_s: Annotated[int, Meta(ge=60, le=31_536_000, description="How many seconds back a restore can go. Older files are deleted.")] = (
        604_800
    )


class ClockSettings(_Section, frozen=True):
    """The choice between the real clock and a virtual one for tests."""

    kind: Annotated[ClockKind, _doc("A virtual clock moves only through /v1/clock:advance, and is meant for tests.")] = "real"
    start: Annotated[str, _doc("Initial time of a virtual clock, in RFC 3339. Empty means now.")] = ""
    offset_file: Annotated[
        str, _doc("File with a number of milliseconds to add to the wall clock, for testing clock steps. Empty for none.")
    ] = ""


class LoggingSettings(_Section, frozen=True):
    """The level and format of logs."""

    level: Annotated[LogLevel, _doc("The lowest severity to log.")] = "info"
    format: Annotated[LogFormat, _doc("text for people, json for log collectors.")] = "text"


class AuthSettings(_Section, frozen=True):
    """How API requests are authenticated."""

    mode: Annotated[Literal["none", "token"], _doc("With none, every request has full access and the node listens only on loopback.")] = (
        "none"
    )
    admin_token_file: Annotated[str, _doc("File of tokens with full access, one per line. Required if mode is token.")] = ""
    strict_queues: Annotated[bool, _doc("A token always stays within its queues, so this must be true.")] = True


class Settings(_Section, frozen=True):
    """All settings of a node, with one field per section of the settings file."""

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
    backups: BackupSettings = BackupSettings()
    clock: ClockSettings = ClockSettings()
    logging: LoggingSettings = LoggingSettings()
    auth: AuthSettings = AuthSettings()


# Nodes compare the `_SHARED` settings in their handshake (`cluster/transport/handshake.py`), except those in `_OWN`, such as file paths.
_SHARED = ("cluster.", "blobs.", "archive.", "backups.", "feed.", "limits.", "scheduler.")
_OWN = ("cluster.format_max", "cluster.secret_file", "cluster.extra_secret_file", "cluster.tls.")


def shared_settings(settings: Settings) -> dict[str, str]:
    """Return the settings that all nodes must agree on, as JSON strings by dotted key, in declaration order."""
    return {name: text for name, text in _texts(settings) if name.startswith(_SHARED) and not name.startswith(_OWN)}


def changed_settings(before: Settings, after: Settings) -> list[str]:
    """Return the dotted keys of the settings that differ, in declaration order."""
    return [name for (name, text), (_, other) in zip(_texts(before), _texts(after), strict=True) if text != other]


def _texts(value: object, name: str = "") -> Iterator[tuple[str, str]]:
    """Yield (dotted key, JSON value) for every setting."""
    if isinstance(value, msgspec.Struct):
        for field in msgspec.structs.fields(value):
            yield from _texts(getattr(value, field.name), f"{name}.{field.name}" if name else field.name)
    else:
        yield name, msgspec.json.encode(value).decode()


def own_address(settings: Settings) -> NodeAddress | None:
    """Return this node's entry in `cluster.nodes`, or None if it is not listed."""
    return next((node for node in settings.cluster.nodes if node.id == settings.node.id), None)


def peer_listener(settings: Settings) -> str:
    """Return the address on which this node listens for peers, or an empty string for a single node."""
    own = own_address(settings)
    return "" if own is None else settings.node.peer_listen or own.peer


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port` into host and port, removing the brackets of an IPv6 address."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def raft_id_of(node_id: str) -> int:
    """Return a node's Raft id, a nonzero 64-bit hash of its name. It is stored and sent to peers, so the hash must never change."""
    # In votes, 0 means nobody. One name in 2^64 would hash to it.
    return int.from_bytes(hashlib.blake2b(node_id.encode(), digest_size=8, person=b"ws-raft-id").digest(), "big") or 1


def raft_id_of_generation(name: str, generation: int) -> int:
    """Return the raft id of the `generation`-th node to have this name. Each replacement of a node starts a new generation.

    The first generation's id is a hash of the name alone. Later ids are hashes of `name/generation`. That string cannot be another node's
    name, because names have no slash.
    """
    return raft_id_of(name) if generation == 1 else raft_id_of(f"{name}/{generation}")


def raft_ids(node_ids: Iterable[str], *, id_of: Callable[[str], int] = raft_id_of) -> dict[str, int]:
    """Return the Raft id of each node id. Raise `ValueError` if two names collide, in which case the second must be renamed."""
    ids: dict[str, int] = {}
    names: dict[int, str] = {}
    for name in node_ids:
        number = id_of(name)
        if names.setdefault(number, name) != name:
            raise ValueError(f"{name} and {names[number]} have the same raft id {number}; give {name} another id")
        ids[name] = number
    return ids
