"""One node's part of `wheelsched cluster compact`: it drops the Raft log that nobody needs, and rewrites its database.

`cluster_compaction.py` decides when each node starts, and how much of each log the other replicas have.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec
import structlog

from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.errors import NotFound, Unavailable
from wheelsched.core.schemas.compaction import KeptData, NodeCompaction
from wheelsched.node.components import NodeComponents
from wheelsched.runtime.config import data_dir
from wheelsched.runtime.error_boundary import LogAndSuppressErrors
from wheelsched.runtime.pacer import pace
from wheelsched.store.damage import has_set_aside
from wheelsched.store.data_directory import DAMAGED_DB_NAME
from wheelsched.store.errors import NotEnoughSpace

# How long a replica gets to catch up with the entries that were committed when the compaction began.
CATCH_UP_S: Final = 10.0
POLL_S: Final = 0.2

log = structlog.get_logger()


class LogTrimTarget(msgspec.Struct, array_like=True, frozen=True):
    """How much of one group's log to drop.

    `commit`: the commit index when the compaction began, or 0 if the group had no leader. Deleted data may be in any entry up to it.
    `replicated`: the index up to which every replica is known to have the log.
    `lagging`: the nodes that may lack an entry up to `commit`.
    """

    commit: int
    replicated: int
    lagging: tuple[str, ...]


START: Final[Rpc[NodeCompaction]] = Rpc("compaction_start", tuple[str, dict[int, LogTrimTarget]], NodeCompaction)
PROGRESS: Final[Rpc[NodeCompaction]] = Rpc("compaction_progress", tuple[str], NodeCompaction, is_safe=True)

# Why a node keeps deleted data in some groups, by code.
_LOG_REASONS: Final = {
    "no-leader": "{groups} had no leader; see `wheelsched cluster status`",
    "replica-behind": "its copy of {groups} is out of date; wait until it has caught up, or has dropped the groups that it left",
    "peer-behind": "it keeps the log of {groups} for {nodes}; bring back, replace or remove any node that is down",
    "backup-behind": "it keeps the log of {groups} for the continuous backup; see `wheelsched backups status`",
    "copy-in-progress": "it keeps the log of {groups} for a copy to another node; wait until that has finished",
}


class LocalCompactor:
    """Compacts this node when another node, or this one, asks for it. It runs one compaction at a time, and remembers the last."""

    def __init__(self, node: NodeComponents) -> None:
        self._node = node
        self._requests: asyncio.Queue[Mapping[int, LogTrimTarget]] = asyncio.Queue(1)
        self._id = ""
        self._report = NodeCompaction(node=node.settings.node.id)
        node.leaders.serve(START, self._start)
        node.leaders.serve(PROGRESS, self._progress)

    def _start(self, compaction_id: str, targets: Mapping[int, LogTrimTarget]) -> NodeCompaction:
        if self._report.state == "running":
            raise Unavailable("it is still busy with another compaction")
        self._id, self._report = compaction_id, NodeCompaction(node=self._report.node, state="running")
        self._requests.put_nowait(targets)
        return self._report

    def _progress(self, compaction_id: str) -> NodeCompaction:
        if compaction_id != self._id:
            raise NotFound("it has restarted")
        return self._report

    async def run(self) -> None:
        while True:
            targets = await self._requests.get()
            report = self._failed(KeptData(code="error", detail="an unexpected error occurred; see work_failed in its log"))
            with LogAndSuppressErrors("compaction"):
                try:
                    report = await self._compact(targets)
                except NotEnoughSpace as error:
                    report = self._failed(KeptData(code="disk-low", detail=str(error)))
            log.info("node_compacted", state=report.state, freed_bytes=report.freed_bytes, kept=[each.code for each in report.kept])
            self._report = report

    def _failed(self, reason: KeptData) -> NodeCompaction:
        return NodeCompaction(node=self._report.node, state="failed", kept=[reason])

    async def _compact(self, targets: Mapping[int, LogTrimTarget]) -> NodeCompaction:
        node = self._node
        node.store.check_space_to_compact()
        await self._catch_up(targets)
        kept = await self._trim_logs(targets)
        result = await node.store.compact_all()
        if result.old_paths:
            detail = (
                f"{len(result.old_paths):,} old files or folders are still in use, such as {result.old_paths[0]}; "
                "wait until any backup or copy of a group has finished"
            )
            kept.append(KeptData(code="files-in-use", detail=detail))
        if node.store.files.kind == "rocksdb" and await asyncio.to_thread(has_set_aside, data_dir(node.settings)):
            detail = f"it keeps its damaged database in {DAMAGED_DB_NAME}; wait until it has been rebuilt"
            kept.append(KeptData(code="damaged-database", detail=detail))
        freed_bytes = max(result.bytes_before - result.bytes_after, 0)
        return NodeCompaction(node=self._report.node, state="done", freed_bytes=freed_bytes, disk_bytes=result.bytes_after, kept=kept)

    def _held(self, targets: Mapping[int, LogTrimTarget]) -> Iterator[tuple[int, LogTrimTarget]]:
        """Yield the targets of the groups of which this node has any data, including those that it has just left."""
        replicas = self._node.replicas
        for group, target in targets.items():
            if replicas.applied_index(group) or replicas.status(group).is_installing:
                yield group, target

    async def _catch_up(self, targets: Mapping[int, LogTrimTarget]) -> None:
        loop, replicas = asyncio.get_running_loop(), self._node.replicas
        until_s = loop.time() + CATCH_UP_S
        while loop.time() < until_s and any(replicas.applied_index(group) < target.commit for group, target in self._held(targets)):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    async def _trim_logs(self, targets: Mapping[int, LogTrimTarget]) -> list[KeptData]:
        """Drop what can be dropped of each group's log, and return the reasons for keeping the rest."""
        replicas = self._node.replicas
        backed_up = await self._node.continuous_backups.catch_up({group: target.commit for group, target in targets.items()})
        groups_by_code = defaultdict[str, int](int)
        lagging: set[str] = set()
        for group, target in self._held(targets):
            dropped = replicas.trim_log(group, min(target.commit, target.replicated, backed_up[group]))
            if not target.commit:
                groups_by_code["no-leader"] += 1
            elif replicas.applied_index(group) < target.commit or replicas.status(group).is_installing:
                groups_by_code["replica-behind"] += 1
            elif dropped < target.commit:
                lagging.update(target.lagging)
                needed_by = {"peer-behind": bool(target.lagging), "backup-behind": backed_up[group] < target.commit}
                for code in [code for code, is_needed in needed_by.items() if is_needed] or ["copy-in-progress"]:
                    groups_by_code[code] += 1
            await pace()
        nodes = ", ".join(sorted(lagging))
        return [
            KeptData(code=code, detail=_LOG_REASONS[code].format(groups=f"{count} group{'s' * (count != 1)}", nodes=nodes))
            for code, count in groups_by_code.items()
        ]
