"""Runs a node's part of the continuous backup, and reports the state of the whole cluster's.

Every node polls the others for how far their groups are backed up. A follower uses that to keep the log entries that it would have to
upload as the next leader, and any node can tell that a group is backed up by nobody.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, Literal

import msgspec
import structlog
from msgspec.structs import replace

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import NotLeader, Unavailable, WheelschedError
from wheelsched.core.settings import Settings
from wheelsched.model.keys import META_GROUP
from wheelsched.raft import Entry, is_sound
from wheelsched.runtime.error_boundary import LogAndSuppressErrors
from wheelsched.runtime.metrics import Samples
from wheelsched.services.backup.continuous import layout
from wheelsched.services.backup.continuous.base_copies import BaseCopyUploader
from wheelsched.services.backup.continuous.blob_mirror import BlobMirror
from wheelsched.services.backup.continuous.group_writer import READ_BYTES, BackupContext, ForeignHistory, GroupBackupWriter
from wheelsched.services.backup.format import BackupUnusable, group_name
from wheelsched.services.blobs.service import BlobService
from wheelsched.store import Store
from wheelsched.store.object_store import ObjectStore
from wheelsched.store.object_store_errors import ObjectStoreError
from wheelsched.store.views import ViewFailed

# Uploads start at this fraction of `backups.lag_max_s`, which leaves the rest for the upload itself.
_INTERVAL_SHARE: Final = 0.75
_RETRY_S: Final = 5.0
_REVIEW_S: Final = 1.0
_BASE_RETRY_S: Final = 60.0
_POLL_S_MAX: Final = 30.0
# How long a stopping node waits for its last uploads.
_FLUSH_S: Final = 2.0

log = structlog.get_logger()


class GroupBackupReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one group's backup, according to its leader. A time of 0 means that there is none yet."""

    group: int
    node: str = ""  # empty if no node has reported on the group in the last poll
    timeline: str = ""
    index: int = 0  # the last entry in the backup
    from_ms: int = 0  # the group can be restored to any time from this one to `until_ms`
    until_ms: int = 0
    base_ms: int = 0
    base_progress: float | None = None
    base_remaining_s: float | None = None
    error: str = ""


REPORTS: Final[Rpc[list[GroupBackupReport]]] = Rpc("backup_reports", tuple[()], list[GroupBackupReport], is_safe=True)
READ_LOG: Final[Rpc[list[Entry]]] = Rpc("backup_read_log", tuple[int, int], list[Entry], is_safe=True)


class ContinuousBackupService:
    """Backs up the groups that this node leads to `backups.url`. It does nothing if that is empty.

    Args:
        timeline_id: Returns a random id that all nodes share. It must change in a restore and a forced promotion, because the logs
            start again or fork there.
        is_held: Returns whether the cluster is on hold after a restore. It may only be a trial, so it writes no backup.
    """

    def __init__(
        self,
        settings: Settings,
        store: Store,
        replicas: MultiRaft,
        leaders: LeaderRouter,
        clock: Clock,
        rng: Rng,
        blobs: BlobService,
        *,
        timeline_id: Callable[[], Awaitable[bytes]],
        is_held: Callable[[], bool],
    ) -> None:
        self._settings = settings
        self._replicas = replicas
        self._leaders = leaders
        self._clock = clock
        self._rng = rng
        self._blobs = blobs
        self._timeline_id = timeline_id
        self.is_held = is_held
        self.is_on = bool(settings.backups.url)
        self._groups = (*range(settings.cluster.group_count), META_GROUP)
        self._interval_s = settings.backups.lag_max_s * _INTERVAL_SHARE
        self._bases = BaseCopyUploader(store)
        self._context: BackupContext | None = None
        self._mirror: BlobMirror | None = None
        self._writers: dict[int, tuple[GroupBackupWriter, asyncio.Task[None]]] = {}
        self._reports = {group: GroupBackupReport(group=group) for group in self._groups}
        self._errors: dict[int | None, str] = {}  # by group; None stands for base copies
        self._conflict = ""  # stops all writers, because an idle group's log cannot tell two copies of a cluster apart
        self._began_ms = clock.wall_ms()
        self._stored_bytes = 0
        self._base_due = asyncio.Event()
        leaders.serve(READ_LOG, lambda group, index: replicas.read_applied(group, index, READ_BYTES))
        if self.is_on:
            leaders.serve(REPORTS, self._own_reports)
            replicas.keep_log_after(lambda group: self._reports[group].index)

    @property
    def timeline(self) -> str:
        return "" if self._context is None else self._context.timeline

    async def run(self) -> None:
        if not self.is_on:
            return
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._copy_bases(), name="backup base copies")
            tasks.create_task(self._poll(), name="backup reports")
            while True:
                is_loaded = False
                with LogAndSuppressErrors("backup"), suppress(WheelschedError):  # the meta group may have no leader
                    is_loaded = await self._review(tasks)
                await asyncio.sleep(min(_REVIEW_S if is_loaded else _RETRY_S, self._interval_s / 4))

    async def flush(self) -> None:
        """Upload what is left before the node stops, unless that fails or takes long."""
        if writers := [writer for writer, _ in self._writers.values() if writer.group not in self._errors]:
            with suppress(TimeoutError):
                async with asyncio.timeout(_FLUSH_S):
                    await asyncio.gather(*map(self._upload, writers))

    # Writers.

    async def _review(self, tasks: asyncio.TaskGroup) -> bool:
        """Start and stop writers as leaderships change. Return False if one could not be started."""
        if self.is_held():
            self._began_ms = self._clock.wall_ms()
            return True
        led = [group for group in self._groups if self._replicas.leads(group)]
        if led and (timeline := (await self._timeline_id()).hex()) != self.timeline:
            self._open(timeline)
        for writer, task in list(self._writers.values()):
            if not self._is_current(writer):
                task.cancel()
                del self._writers[writer.group]
        self._errors = {group: text for group, text in self._errors.items() if group is None or self._is_leader(group)}
        if self._context is None or self._conflict:
            return True
        # All are loaded before any writes, so that a conflict in one group protects the others.
        new = [GroupBackupWriter(self._context, group) for group in led if group not in self._writers]
        loaded = await asyncio.gather(*map(self._load, new))
        for writer, is_loaded in zip(new, loaded, strict=True):
            if is_loaded and not self._conflict:
                self._writers[writer.group] = writer, tasks.create_task(self._write(writer), name=f"backup of group {writer.group}")
        return all(loaded)

    def _open(self, timeline: str) -> None:
        for _, task in self._writers.values():
            task.cancel()
        self._writers, self._errors, self._conflict = {}, {}, ""
        if self._context is not None:
            self._reports = {group: GroupBackupReport(group=group) for group in self._groups}
        settings = self._settings.backups
        if self._blobs.is_local:
            copies = partial(open_bucket, f"{settings.url.rstrip('/')}/{layout.blobs_folder(timeline)}")
            self._mirror = BlobMirror(
                self._blobs,
                copies,
                self._clock,
                settings.keep_s * 1_000,
                self._count_stored,
                has_siblings=self._settings.cluster.processes > 1,
            )
        self._context = BackupContext(
            self._settings,
            timeline,
            open_bucket(settings.url),
            self._replicas,
            self._clock,
            self._rng,
            fetch_entries=self._fetch_entries,
            blobs=self._mirror,
            on_stored=self._count_stored,
            on_change=self._base_due.set,
        )

    def _count_stored(self, size: int) -> None:
        self._stored_bytes += size

    def _is_current(self, writer: GroupBackupWriter) -> bool:
        return not self._conflict and writer.term == self._replicas.term_of(writer.group)

    async def _load(self, writer: GroupBackupWriter) -> bool:
        is_loaded = False
        with self._noting_errors(writer.group):
            try:
                await writer.load()
            except layout.DamagedFile:
                await writer.confirm_leadership()  # a successor may have replaced the head meanwhile
                raise
            is_loaded = True
        return is_loaded

    async def _write(self, writer: GroupBackupWriter) -> None:
        loop = asyncio.get_running_loop()
        while True:
            writer.wake.clear()
            next_s = loop.time() + self._interval_s
            if not await self._upload(writer):
                next_s = loop.time() + min(_RETRY_S, self._interval_s)
            with suppress(TimeoutError):
                async with asyncio.timeout_at(next_s):
                    await writer.wake.wait()

    async def _upload(self, writer: GroupBackupWriter) -> bool:
        is_done = False
        if self._is_current(writer):
            with self._noting_errors(writer.group):
                await writer.upload()
                is_done = True
            self._reports[writer.group] = self._report_on(writer.group)
        return is_done

    async def _copy_bases(self) -> None:
        while True:
            await self._base_due.wait()
            await asyncio.sleep(min(_REVIEW_S, self._interval_s / 4))  # groups that become due together share one view
            self._base_due.clear()
            if due := [writer for writer, _ in self._writers.values() if self._is_current(writer) and writer.needs_base]:
                assert self._context is not None
                with self._noting_errors(None):
                    await self._bases.upload(self._context, due, self._is_running)
                if None in self._errors:
                    await asyncio.sleep(min(_BASE_RETRY_S, self._interval_s * 4))
            else:
                self._errors.pop(None, None)
            if self._mirror is not None and META_GROUP in self._writers:
                await self._mirror.sweep_if_due()

    def _is_running(self, writer: GroupBackupWriter) -> bool:
        return self._is_current(writer) and any(writer is running for running, _ in self._writers.values())

    @contextmanager
    def _noting_errors(self, group: int | None) -> Iterator[None]:
        """Suppress the block's error, and keep its text for the status until a later block for the same group succeeds."""
        text = "an unexpected error; see work_failed in the node's log"
        with LogAndSuppressErrors("backup"):
            try:
                yield
                text = ""
            except NotLeader:
                text = ""
            except (WheelschedError, BackupUnusable, ViewFailed) as error:
                text = str(error.__cause__ if isinstance(error.__cause__, ObjectStoreError) else error)
                if isinstance(error, ForeignHistory):
                    self._conflict = text
        if not text:
            self._errors.pop(group, None)
            return
        if not self._errors or text == self._conflict:
            log.warning("backup_upload_failed", group=None if group is None else group_name(group), error=text)
        self._errors[group] = text

    async def _fetch_entries(self, group: int, index: int) -> list[Entry]:
        """Return applied entries from `index` on from any node that has them, or none if all reachable nodes have dropped them."""
        members = self._replicas.configuration(group).members()
        # A node that has just left the group keeps its log for a while.
        for node in sorted({*members, *self._leaders.peers()} - {self._leaders.own_id}, key=lambda node: (node not in members, node)):
            with suppress(WheelschedError):
                entries = await self._leaders.ask_node(node, READ_LOG, group, index)
                if entries and all(entry.index == index + offset and is_sound(group, entry) for offset, entry in enumerate(entries)):
                    return entries
        if not self._replicas.leads(group):
            raise Unavailable(f"this node cannot reach the other members of group {group_name(group)}", retry_after_s=1)
        return []

    # Status.

    def _is_leader(self, group: int) -> bool:
        return self._replicas.leader_of(group) == self._leaders.own_id

    def _report_on(self, group: int) -> GroupBackupReport:
        error = self._conflict or self._errors.get(group, "")
        report = replace(self._reports[group], node=self._settings.node.id, error=error, base_progress=None, base_remaining_s=None)
        if group not in self._writers or (head := (writer := self._writers[group][0]).published) is None:
            return report
        report = replace(report, timeline=self.timeline, index=head.chains[-1].index, from_ms=0, until_ms=0, base_ms=0)
        if head.restorable:
            chain = head.restorable[-1]
            report = replace(report, from_ms=chain.bases[0].time_ms, until_ms=chain.until_ms, base_ms=chain.bases[-1].time_ms)
        if (progress := self._bases.progress.get(group)) is not None:
            return replace(report, base_progress=progress.fraction, base_remaining_s=progress.remaining_s)
        return replace(report, error=self._errors.get(None, "")) if writer.needs_base and not error else report

    def _own_reports(self) -> list[GroupBackupReport]:
        return [self._report_on(group) for group in self._groups if self._is_leader(group)]

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(min(self._interval_s, _POLL_S_MAX))
            await self.reports()

    async def reports(self) -> list[GroupBackupReport]:
        """Ask all nodes, and return a report for every group. For a group that no node reports on, it has the last known times."""
        answers = [report for reports in (await self._leaders.ask_everyone(REPORTS)).values() for report in reports]
        found = {report.group: report for report in sorted(answers, key=lambda report: (report.index, report.until_ms))}
        for group, known in self._reports.items():
            report = found.get(group) or replace(known, node="", error="", base_progress=None, base_remaining_s=None)
            # A leader that has never reached the bucket does not know how far its predecessor got.
            self._reports[group] = report if report.index else replace(known, node=report.node, error=report.error)
        return list(self._reports.values())

    def lag_s(self, report: GroupBackupReport) -> float:
        """Return how many seconds of a group's changes a restore would lose. Before the first base copy, count from this node's start."""
        return max(self._clock.wall_ms() - (report.until_ms or self._began_ms), 0) / 1_000

    def error_of(self, reports: Sequence[GroupBackupReport]) -> str:
        """Return why the backup is failing, or an empty string if it is not."""
        errors = [f"{report.node}: {report.error}" for report in reports if report.error]
        errors += [
            f"no node backs up group {group_name(report.group)}; it has no leader, or its leader has no backups.url"
            for report in reports
            if not report.node and self.lag_s(report) > self._settings.backups.lag_max_s
        ]
        return errors[0] if errors else ""

    def state_of(self, reports: Sequence[GroupBackupReport]) -> Literal["off", "held", "starting", "current", "behind"]:
        if not self.is_on:
            return "off"
        if self.is_held():
            return "held"
        if not all(report.until_ms for report in reports):
            return "behind" if self.error_of(reports) else "starting"
        return "behind" if max(map(self.lag_s, reports)) > self._settings.backups.lag_max_s else "current"

    def samples(self) -> Samples:
        own = self._own_reports() if self.is_on else []
        unattended = [report for report in self._reports.values() if not report.node and not self._is_leader(report.group)]
        is_active = self.is_on and not self.is_held()
        yield "backup_lag_seconds", (), max(map(self.lag_s, (*own, *unattended)), default=0) if is_active else 0
        yield "backup_lag_max_seconds", (), self._settings.backups.lag_max_s if self.is_on else 0
        yield "backup_groups_failing", (), sum(bool(report.error) for report in own)
        yield "backup_uploaded_bytes_total", (), self._stored_bytes


def open_bucket(url: str) -> ObjectStore:
    """Return a store that reports failures quickly, because the writers retry by themselves."""
    return ObjectStore(url, "backups.url", is_patient=False)
