"""Response models for compactions, which remove deleted data from the nodes' disks."""

from __future__ import annotations

from typing import Literal

import msgspec

from wheelsched.core.schemas.base import Instant


class KeptData(msgspec.Struct, kw_only=True):
    """A reason why deleted data may still be on a disk. `detail` is a sentence that includes the remedy."""

    code: str
    detail: str


class NodeCompaction(msgspec.Struct, kw_only=True):
    """One node's part of a compaction.

    Once it is done, `freed_bytes` is how much its database has shrunk, and `disk_bytes` is the new size. `kept` says why the node may
    still have deleted data.
    """

    node: str
    state: Literal["waiting", "running", "done", "failed"] = "waiting"
    freed_bytes: int | None = None
    disk_bytes: int | None = None
    kept: list[KeptData] = []


class CompactionInfo(msgspec.Struct, kw_only=True):
    """A compaction and its progress.

    `complete` becomes true when it is done and no node has kept anything that was deleted before it began. `waiting_for` names the deleted
    tenants whose removal it is waiting for. `nodes` is empty until then. `kept` has the reasons that concern no single node.
    """

    id: str
    state: Literal["preparing", "running", "done"] = "preparing"
    complete: bool = False
    waiting_for: list[str] = []
    nodes: list[NodeCompaction] = []
    kept: list[KeptData] = []
    began_at: Instant
    ended_at: Instant | None = None


class CompactionList(msgspec.Struct, kw_only=True):
    compactions: list[CompactionInfo]
