"""Request and response models for operating a cluster: nodes, Raft groups, backups, health checks and the virtual clock."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from wheelsched.core.schemas.base import Instant, Name, RequestModel, ResponseModel


class ClockAdvance(RequestModel, kw_only=True):
    """How far to advance the clock. Set either `by_s` or `to`."""

    by_s: Annotated[float, Meta(ge=0)] | UnsetType = UNSET
    to: Instant | UnsetType = UNSET


class RewindRequest(RequestModel, kw_only=True):
    """With `dry_run`, the response only says what would be rewound."""

    dry_run: bool | UnsetType = UNSET


class RewindInfo(ResponseModel, kw_only=True):
    """How many groups were ahead of the clock, and the latest date in them. `data_at` is null if there were none.

    `deletion_delay_s` is by how much deleting by age was late, after a downtime or a leap of the clock. A confirmation ends that too.
    """

    now: Instant
    data_at: Instant | None
    groups: int
    deletion_delay_s: float = 0


class ClockInfo(ResponseModel, kw_only=True):
    now: Instant


class Alive(ResponseModel, kw_only=True):
    status: Literal["ok"]


class Ready(ResponseModel, kw_only=True):
    ready: bool
    reasons: list[str]


_ADDRESS = r"^([A-Za-z0-9][A-Za-z0-9._-]*|\[[0-9A-Fa-f:.%]+\]):[0-9]{1,5}$"
Address = Annotated[str, Meta(pattern=_ADDRESS, description="host:port, with an IPv6 address in brackets.")]


class NodeAdd(RequestModel, kw_only=True):
    """A node to add. Set `replace` if the node with this id has permanently lost its data; `http` and `peer` are then optional."""

    id: Name
    http: Address | UnsetType = UNSET
    peer: Address | UnsetType = UNSET
    replace: Annotated[bool, Meta(extra_json_schema={"default": False})] | UnsetType = UNSET
    standby: (
        Annotated[bool, Meta(description="Add a standby node, which keeps copies in another region until it is promoted.")] | UnsetType
    ) = UNSET


class GroupTransfer(RequestModel, kw_only=True):
    to: Name


class PromotionRequest(RequestModel, kw_only=True):
    """A request to make the standby nodes the active ones. `without` and `hold` are allowed only together with `force`."""

    force: Annotated[bool, Meta(description="Take over without the active side, and lose what has not arrived from it.")] | UnsetType = (
        UNSET
    )
    without: (
        Annotated[list[Name], Meta(max_length=256, description="Standby nodes that are down, and are given up for good.")] | UnsetType
    ) = UNSET
    hold: Annotated[bool, Meta(description="Start no jobs until the hold is released.")] | UnsetType = UNSET


class PromotedGroup(msgspec.Struct, kw_only=True):
    """A group after a forced promotion. It has kept every write that was acknowledged before `complete_until`."""

    group: str
    complete_until: Instant


class PromotionInfo(msgspec.Struct, kw_only=True):
    """The result of promoting the standby nodes. After a forced promotion, `groups` says up to what time each group's data is complete.
    After a planned promotion it is empty, because nothing is lost.
    """

    era: int
    held: Annotated[bool, Meta(description="Whether the cluster is on hold. Repeating a finished promotion does not set the hold.")]
    groups: list[PromotedGroup]


class ClusterMember(msgspec.Struct, kw_only=True):
    """A node of the cluster.

    - `id` ends in a generation number if the node was replaced, as in `n3/1`.
    - `leads` and `holds` count the groups that the node leads and has replicas of, excluding the meta group.
    - `leaves` is true if the node will be removed once it has no replicas.
    - `lost` is true if the node is permanently gone.
    - `clock_offset_s` is how far the node's clock is ahead of the responding node's.
    - `ready` and `reasons` come from the node's `/readyz`.
    """

    id: str
    state: Literal["joining", "active", "draining", "removed"]
    http: str
    peer: str
    up: bool
    leads: int
    holds: int
    leaves: bool
    lost: bool
    release: str | None
    uptime_s: float | None
    clock_offset_s: float | None
    clock_off: bool
    ready: bool
    reasons: list[str]
    disk_free_bytes: int | None
    dispatch_lag_s: float | None
    time_zone_data: str | None
    format_max: Annotated[int | None, Meta(description="The newest data format that the node offers; null if it did not respond.")]
    zone: Annotated[str | None, Meta(description="The node's `node.zone`; null if it has none.")]
    machine: Annotated[str | None, Meta(description="The node's `node.machine`; null if it has none.")]
    standby: Annotated[bool, Meta(description="Whether it is a standby node.")]
    fault: Annotated[str | None, Meta(description="Why a majority must not depend on this node although it is up, or null.")] = None
    unreached: Annotated[list[str], Meta(description="The running nodes to which its link is broken or too slow.")] = []


class GroupReplica(msgspec.Struct, kw_only=True):
    """One replica of a group. `lag` is how many log entries it is behind, according to the leader."""

    node: str
    role: Literal["voter", "learner"]
    state: str
    up: bool
    lag: int | None
    copy_percent: Annotated[int | None, Meta(description="Roughly how much of a large group has been copied to it; otherwise null.")] = None
    copy_remaining_s: Annotated[int | None, Meta(description="Roughly how long that copy still needs; null if it is not moving.")] = None


class GroupChange(msgspec.Struct, kw_only=True):
    """A membership change in progress. `fault` says what is blocking it."""

    enter: str | None
    leave: str | None
    fault: str | None


class ClusterGroup(msgspec.Struct, kw_only=True):
    group: str
    leader: str | None
    preferred: str | None
    term: int
    commit: int
    log_bytes: int
    replicas: list[GroupReplica]
    change: GroupChange | None
    transfer_to: str | None
    format: Annotated[int | None, Meta(description="The group's data format; null while the group has no leader.")]
    standby_lag_s: Annotated[
        float | None,
        Meta(description="The age of the oldest entry that most standby copies lack; null without standby nodes or without a leader."),
    ]


class ClusterRisk(msgspec.Struct, kw_only=True):
    """A warning about the cluster's service or data. `code`, `node` and `subject` identify it for as long as it lasts."""

    code: Annotated[str, Meta(description="A stable name, such as `certificate-expires`. Later releases may add codes.")]
    node: Annotated[str | None, Meta(description="The node that it concerns; null for the whole cluster.")]
    subject: Annotated[str | None, Meta(description="A certificate's file, or the other end of a link; otherwise null.")]
    detail: Annotated[str, Meta(description="The cause, for people. Its wording and figures may change.")]
    runbook: Annotated[str, Meta(description="The section of the manual that says what to do.")]


class ClusterInfo(msgspec.Struct, kw_only=True):
    """The state of the cluster, with its nodes and groups. `version` counts the changes to its members and groups."""

    name: str
    id: str
    version: int
    replication_factor: int
    format: Annotated[int, Meta(description="The cluster's data format. It rises once every node offers a newer one.")]
    era: Annotated[int, Meta(description="Grows with each promotion of the standby nodes; 0 until the first.")]
    promoting: Annotated[bool, Meta(description="Whether a planned promotion is still moving voters to the new active side.")]
    settled: Annotated[bool, Meta(description="Whether no replica is being moved, or is about to be.")]
    nodes: list[ClusterMember]
    groups: list[ClusterGroup]
    risks: Annotated[list[ClusterRisk], Meta(description="The cluster's warnings, with their codes.")] = []


class Transferring(msgspec.Struct, kw_only=True):
    group: str
    to: str


_PATH_LENGTH_MAX = 4_096


class BackupRequest(RequestModel, kw_only=True):
    path: Annotated[
        str,
        Meta(
            min_length=1,
            max_length=_PATH_LENGTH_MAX,
            description="An absolute directory path on the receiving node, or an s3://, gs:// or az:// URL. It must be new or empty.",
        ),
    ]


class BackupInfo(msgspec.Struct, kw_only=True):
    """A backup and its progress. `groups` counts the groups to back up, including the meta group. `error` says why the backup failed, if it
    did. `id` is stored in the backup's manifest, and identifies the clusters that are restored from this backup.
    """

    id: str
    path: str
    state: Literal["running", "done", "failed"]
    groups: int
    groups_done: int
    rows: int
    bytes: int
    began_at: Instant
    ended_at: Instant | None
    error: str | None


class BackupList(msgspec.Struct, kw_only=True):
    backups: list[BackupInfo]


class GroupBackupInfo(msgspec.Struct, kw_only=True):
    """One group's continuous backup. `group` is null for the meta group, and `node` is null if no node is backing the group up.

    `base_copy_progress` runs from 0 to 1 while a base copy is being written.
    """

    group: int | None
    node: str | None
    lag_s: float
    restorable_from: Instant | None
    restorable_until: Instant | None
    base_copy_at: Instant | None
    base_copy_progress: float | None
    base_copy_remaining_s: float | None
    error: str | None


class ContinuousBackupInfo(msgspec.Struct, kw_only=True):
    """The cluster's continuous backup. `lag_s` is how many seconds of changes a restore would lose in the group that is furthest behind.

    `state` is `starting` until the first base copies are complete, and `held` while a restored cluster is on hold. `warning` names a
    missing file, or says that old files cannot be deleted.
    """

    state: Literal["off", "held", "starting", "current", "behind"]
    url: str | None
    timeline: str | None
    lag_s: float | None
    lag_max_s: int
    keep_s: int
    restorable_from: Instant | None
    restorable_until: Instant | None
    error: str | None
    groups: list[GroupBackupInfo]
    warning: str | None = None


class HoldReleased(msgspec.Struct, kw_only=True):
    """The result of releasing the cluster's hold, which keeps jobs from starting. `was_held` is false if the cluster was not on hold."""

    was_held: bool
