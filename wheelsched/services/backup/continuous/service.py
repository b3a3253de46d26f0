"""Runs a node's part of the continuous backup, and reports the state of the whole cluster's.

Every node polls the others for how far their groups are backed up. A follower uses that to keep the log entries that it would have to
upload as the next leader, and any node can tell that a group is backed up by nobody.
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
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
from wheelsched.core.instants import format_instant
from wheelsched.core.limits import CLOCK_STEP_BACK_MS_MAX
from wheelsched.core.schemas.enums import TroubleCode
from wheelsched.core.settings import Settings
from wheelsched.model.backups import TIMELINE_KEY, timeline_id
from wheelsched.model.commands import SwitchBackupTimeline
from wheelsched.model.events import FEED_ID_KEY
from wheelsched.model.keys import META, META_GROUP
from wheelsched.raft import Entry, EntryKind, is_sound
from wheelsched.runtime.error_boundary import LogAndSuppressErrors
from wheelsched.runtime.metrics import Samples
from wheelsched.runtime.trusted_time import TrustedTime
from wheelsched.services.backup.continuous import layout
from wheelsched.services.backup.continuous.base_copies import BaseCopyUploader
from wheelsched.services.backup.continuous.blob_mirror import BlobMirror
from wheelsched.services.backup.continuous.group_writer import READ_BYTES, BackupContext, GroupBackupWriter, TimelineEnded
from wheelsched.services.backup.continuous.stopped_nodes import StoppedNodes
from wheelsched.services.backup.continuous.timelines import read_heads
from wheelsched.services.backup.format import BackupUnusable, group_name
from wheelsched.services.blobs.service import BlobService
from wheelsched.services.blobs.storage_owner import DataIdentity, LocationOwnership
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
# How long a stopping node waits for the last uploads, and then for the heads if it has to find out what they lack. Both must fit
# well within the 15 seconds that it has to stop.
_FLUSH_S, _READ_HEADS_S = 7.0, 1.5
_FLUSH_FIRST_S: Final = 2.0  # uploads go best while the leaders stay where they are
_FLUSH_TRIES, _FLUSH_RETRY_S = 4, 0.2
# How often the files are compared with the heads. A failed pruning is retried at least as often.
_CHECK_EVERY_MS: Final = 50 * 60_000
_UPKEEP_S_MAX: Final = 60.0
# Uploads have stalled if they fail and the backup is this much later than it should be.
_STALLED_S: Final = 45
_LOOK_UP_S: Final = 1.0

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
    warning: str = ""  # a problem that does not keep the present from being restored
    head: str = ""  # the name of the newest head


REPORTS: Final[Rpc[list[GroupBackupReport]]] = Rpc("backup_reports", tuple[()], list[GroupBackupReport], is_safe=True)
UPLOAD: Final[Rpc[list[int]]] = Rpc("backup_upload", tuple[list[int]], list[int], is_safe=True)
READ_LOG: Final[Rpc[list[Entry]]] = Rpc("backup_read_log", tuple[int, int], list[Entry], is_safe=True)


class ContinuousBackupService:
    """Backs up the groups that this node leads to `backups.url`. It does nothing if that is empty.

    Args:
        feed_id: Returns a random id that all nodes share. It must change in a restore and a forced promotion, because the logs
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
        trusted_time: TrustedTime,
        rng: Rng,
        blobs: BlobService,
        identity: DataIdentity,
        *,
        feed_id: Callable[[], Awaitable[bytes]],
        is_held: Callable[[], bool],
        is_standby: Callable[[], bool],
    ) -> None:
        self._settings = settings
        self._replicas = replicas
        self._leaders = leaders
        self._clock = clock
        self._trusted_time = trusted_time
        self._clock_offset_ms = clock.wall_ms() - clock.mono_ms()  # at the last review
        self._rng = rng
        self._blobs = blobs
        self._store = store
        self._feed_id = feed_id
        self._is_standby = is_standby
        self.is_held = is_held
        self.is_on = bool(settings.backups.url)
        self._groups = (*range(settings.cluster.group_count), META_GROUP)
        self._interval_s = settings.backups.lag_max_s * _INTERVAL_SHARE
        self._stopped = StoppedNodes(replicas, leaders)
        self._bases = BaseCopyUploader(store)
        self._context: BackupContext | None = None
        self._mirror: BlobMirror | None = None
        self.ownership = LocationOwnership(open_bucket(settings.backups.url), "backups.url", identity) if self.is_on else None
        self._owned_until_ms = 0
        self._writers: dict[int, tuple[GroupBackupWriter, asyncio.Task[None]]] = {}
        self._reports = {group: GroupBackupReport(group=group) for group in self._groups}
        self._errors: dict[int | None, str] = {}  # by group; None stands for base copies
        self._conflict = ""  # stops all writers, because an idle group's log cannot tell two copies of a cluster apart
        self._conflict_reason = ""
        self._pruning_error = ""
        self._prune_at_ms = 0
        self._pruning_failures = 0
        self._shared_with: set[str] = set()  # the nodes whose files this one has found in its own `backups.url`
        self._tasks: asyncio.TaskGroup | None = None
        self._reviewing = asyncio.Lock()
        self._began_ms = clock.wall_ms()
        self._stored_bytes = 0
        self._base_due = asyncio.Event()
        leaders.serve(READ_LOG, lambda group, index: replicas.read_applied(group, index, READ_BYTES))
        if self.is_on:
            leaders.serve(REPORTS, self._own_reports)
            leaders.serve(UPLOAD, self._upload_now)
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
            tasks.create_task(self._keep_up(), name="backup checks and pruning")
            self._tasks = tasks
            try:
                while True:
                    await self._stopped.forget_restarted()
                    is_loaded = await self._review()
                    await asyncio.sleep(min(_REVIEW_S if is_loaded else _RETRY_S, self._interval_s / 4))
            finally:
                self._tasks = None

    async def copy_blobs(self) -> bool:
        """Copy the local blobs that the backup lacks, so that the originals can be deleted. Return False if that is not possible now."""
        if self._mirror is None:
            return not (self.is_on and self._blobs.is_local)
        with suppress(Unavailable):
            await self._mirror.copy_new()
            return True
        return False

    async def catch_up(self, wanted: Mapping[int, int]) -> Mapping[int, int]:
        """Try to back up each group's log up to the wanted index now. Return the index up to which the backup no longer needs each log."""
        if not self.is_on or self.is_held():  # the backup of a held cluster begins with base copies, after its release
            return wanted
        if behind := [report.group for report in await self.reports() if report.index < wanted.get(report.group, 0)]:
            await self._upload_everywhere(behind)
            await self.reports()
        return {group: self._reports[group].index for group in wanted}

    # Stopping.

    @asynccontextmanager
    async def flushing(self) -> AsyncIterator[None]:
        """Complete the backup around a block that transfers this node's leaderships. A slow bucket delays the block only briefly."""
        if self._tasks is None or self.is_held() or self._is_standby() or self._leaders.is_removed:
            yield
            return
        async with asyncio.TaskGroup() as tasks:
            await asyncio.wait([tasks.create_task(self._flush(), name="backup flush")], timeout=_FLUSH_FIRST_S)
            yield

    async def _flush(self) -> None:
        """Have all leaders upload before this node stops, which may end the majority. Log a warning if the backup stays incomplete."""
        left = set(self._groups)
        with suppress(TimeoutError):
            async with asyncio.timeout(_FLUSH_S):
                await self._stopped.announce()
                for _ in range(_FLUSH_TRIES):
                    left -= await self._upload_everywhere(sorted(left))
                    if not left:
                        return
                    await asyncio.sleep(min(_FLUSH_RETRY_S, self._interval_s))
        until_ms = min(report.until_ms for report in self._reports.values())
        with suppress(TimeoutError, WheelschedError):
            async with asyncio.timeout(_READ_HEADS_S):
                # The last node of a cluster has no majority, but the one before it has usually completed the backup.
                if self._context is not None and (timeline := await read_heads(self._context.objects, self.timeline)).ranges:
                    until_ms = timeline.latest_ms()
                    if not any(self._has_commands_after(group, timeline.heads[group].restorable[-1].index) for group in left):
                        return
        log.warning(
            "backup_incomplete",
            groups=len(left),
            restorable_until=format_instant(until_ms) if until_ms else None,
            remedy="if the whole cluster is stopping, keep its data directories, because the backup may lack the last changes",
        )

    def _has_commands_after(self, group: int, index: int) -> bool:
        count = self._replicas.applied_index(group) - index
        return (
            count > 0
            and sum(entry.kind != EntryKind.COMMANDS for entry in self._replicas.read_applied(group, index + 1, READ_BYTES)) < count
        )

    async def _upload_everywhere(self, groups: list[int]) -> set[int]:
        """Ask the leaders of these groups to upload now, and return the groups that can then be restored up to the present."""
        leaders = sorted({self._leaders.leader_of(group) or self._leaders.own_id for group in groups})
        answers = await self._leaders.ask_everyone(UPLOAD, groups, nodes=leaders, timeout_ms=int(_FLUSH_S * 1_000))
        return {group for done in answers.values() for group in done}

    async def _upload_now(self, groups: list[int]) -> list[int]:
        await self._review()
        writers = [writer for group, (writer, _) in self._writers.items() if group in groups and not self.is_held()]
        began_ms = self._clock.wall_ms()
        results = await asyncio.gather(*map(self._upload, writers))
        done = (writer.group for writer, is_done in zip(writers, results, strict=True) if is_done)
        return [group for group in done if self._reports[group].until_ms >= began_ms]

    # Writers.

    async def _review(self) -> bool:
        """Start and stop writers as leaderships change. Return False if one could not be started."""
        async with self._reviewing:
            with LogAndSuppressErrors("backup"), suppress(WheelschedError):  # the meta group may have no leader
                return await self._update_writers()
        return False

    def _check_clock(self) -> None:
        """Notice a step back that may be undone before the next upload. The entries in between would be restored to earlier times."""
        earlier_ms, self._clock_offset_ms = self._clock_offset_ms, self._clock.wall_ms() - self._clock.mono_ms()
        if self._context is not None and self._writers and earlier_ms - self._clock_offset_ms > CLOCK_STEP_BACK_MS_MAX:
            with self._noting_errors(META_GROUP):
                self._context.check_step_back(earlier_ms - self._clock_offset_ms)

    async def _update_writers(self) -> bool:
        self._check_clock()
        if self.is_held() or self._is_standby():
            self._began_ms = self._clock.wall_ms()
        if self.is_held():
            return True
        led = [group for group in self._groups if self._replicas.leads(group)]
        if self._conflict:
            await self._leaders.propose([(META_GROUP, SwitchBackupTimeline(bytes.fromhex(self.timeline), secrets.token_bytes(8)))])
            await self._leaders.catch_up()
        feed_id = await self._feed_id() if led else self._store.get(META, FEED_ID_KEY)
        if feed_id and (timeline := timeline_id(feed_id, self._store.get(META, TIMELINE_KEY)).hex()) != self.timeline:
            if self._conflict:
                log.warning("backup_timeline_switched", old=self.timeline, new=timeline, reason=self._conflict_reason)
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
            if is_loaded and not self._conflict and (tasks := self._tasks) is not None:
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
                self._trusted_time,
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
            self._trusted_time,
            self._rng,
            fetch_entries=self._fetch_entries,
            blobs=self._mirror,
            on_stored=self._count_stored,
            on_change=self._base_due.set,
            is_stopping=self._stopped.end_majority,
        )

    def _count_stored(self, size: int) -> None:
        self._stored_bytes += size

    def _is_current(self, writer: GroupBackupWriter) -> bool:
        return not self._conflict and writer.term == self._replicas.term_of(writer.group)

    async def _load(self, writer: GroupBackupWriter) -> bool:
        is_loaded = False
        with self._noting_errors(writer.group):
            await writer.load()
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
        if self._is_running(writer):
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
                has_gap = any(writer.lacks_base for writer in due)
                with self._noting_errors(None):
                    await self._bases.upload(self._context, due, self._is_running)
                if None in self._errors:
                    await asyncio.sleep(min(_BASE_RETRY_S, self._interval_s * 4))
                elif has_gap:  # no time can be restored until all other groups have passed these base copies
                    await self._upload_everywhere(list(self._groups))
            else:
                self._errors.pop(None, None)
            if self._mirror is not None and self.ownership is not None and META_GROUP in self._writers:
                await self._mirror.sweep_if_due(self.ownership)

    # Checking and pruning.

    async def _keep_up(self) -> None:
        """Check one group's heads in each round, and all files now and then. Prune what has expired.

        One group is enough to notice a copy of the cluster or a deleted folder, because either affects them all.
        """
        check_at_ms = self._clock.mono_ms() + _CHECK_EVERY_MS
        for number in itertools.count():
            await asyncio.sleep(min(self._interval_s, _UPKEEP_S_MAX))
            writers = [writer for writer, _ in self._writers.values() if self._is_current(writer) and not self.is_held()]
            if not writers:
                continue
            with self._skipping_failed_checks():
                if not await writers[number % len(writers)].check_heads():
                    check_at_ms = 0
                if (now_ms := self._clock.mono_ms()) >= check_at_ms:
                    self._shared_with.clear()
                    if self._mirror is not None:
                        self._mirror.reset()
                    for writer in writers:
                        with suppress(NotLeader):
                            if check_at_ms or await writer.check_heads():
                                await writer.check_files()
                    check_at_ms = now_ms + _CHECK_EVERY_MS
                await self._prune(writers)

    @contextmanager
    def _skipping_failed_checks(self) -> Iterator[None]:
        """Suppress the block's error. The next round repeats the check, and the uploads report an outage."""
        timeline = self.timeline
        with LogAndSuppressErrors("backup"), suppress(WheelschedError):
            try:
                yield
            except TimelineEnded as error:
                if timeline == self.timeline:
                    self._conflict, self._conflict_reason = str(error), error.reason
                    log.warning("backup_upload_failed", group=None, error=self._conflict)

    async def _prune(self, writers: Sequence[GroupBackupWriter]) -> None:
        if self._clock.mono_ms() < self._prune_at_ms:
            return
        try:
            await self._check_ownership()
            for writer in writers:
                is_late = self.lag_s(self._reports[writer.group]) > self._interval_s + _STALLED_S
                with suppress(NotLeader):
                    if self._is_running(writer):
                        await writer.prune(is_stalled=is_late and writer.group in self._errors)
        except Unavailable as error:
            if not self._pruning_error:
                log.warning("backup_pruning_failed", error=_describe(error))
            self._pruning_error = f"old files cannot be deleted: {_describe(error)}"
            self._prune_at_ms = self._clock.mono_ms() + min(int(self._interval_s * 500) << self._pruning_failures, _CHECK_EVERY_MS)
            self._pruning_failures += 1
        else:
            self._pruning_error, self._pruning_failures = "", 0

    async def _check_ownership(self) -> None:
        """Raise `Unavailable` if the location is another cluster's. A good result is kept for a while, to save an idle node's requests."""
        if self.ownership is not None and self._clock.mono_ms() >= self._owned_until_ms:
            if not await self.ownership.may_delete():
                raise Unavailable(self.ownership.problem)
            self._owned_until_ms = self._clock.mono_ms() + _CHECK_EVERY_MS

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
                text = _describe(error)
                if isinstance(error, TimelineEnded):
                    self._conflict, self._conflict_reason = text, error.reason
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
        lost = f"{writer.missing[0]} is missing" if writer.missing else ""
        if len(writer.missing) > 1:
            lost += f", and so are {len(writer.missing) - 1:,} more files"
        report = replace(report, head=writer.head_name, warning=lost or self._pruning_error)
        if (usable := writer.usable) is not None:
            chain, bases = usable
            report = replace(report, from_ms=bases[0].time_ms, until_ms=chain.until_ms, base_ms=bases[-1].time_ms)
        elif lost and not error:
            report = replace(report, error=(error := f"{lost}; a new base copy is being written"))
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
        # A standby node has no peers, but needs the reports too, or it would keep its whole log.
        nodes = {self._leaders.own_id, *self._leaders.peers(), *filter(None, map(self._leaders.leader_of, self._groups))}
        by_node = await self._leaders.ask_everyone(REPORTS, nodes=sorted(nodes))
        # A node that has not yet noticed a switch of timelines says nothing about the new one.
        by_node = {
            node: [each for each in reports if not self.timeline or each.timeline in ("", self.timeline)]
            for node, reports in by_node.items()
        }
        answers = [report for reports in await asyncio.gather(*map(self._check_shared, by_node.values())) for report in reports]
        found = {report.group: report for report in sorted(answers, key=lambda report: (report.index, report.until_ms))}
        for group, known in self._reports.items():
            report = found.get(group) or replace(known, node="", error="", base_progress=None, base_remaining_s=None)
            # A leader that has never reached the bucket does not know how far its predecessor got.
            self._reports[group] = report if report.index else replace(known, node=report.node, error=report.error)
        return list(self._reports.values())

    async def _check_shared(self, reports: list[GroupBackupReport]) -> list[GroupBackupReport]:
        """Return a node's reports, as failures if this node cannot see that node's files. A restore could then not find them all."""
        own, sample = self._settings.node.id, next((report for report in reports if report.head), None)
        if sample is None or sample.node == own or sample.node in self._shared_with or self._context is None or self._is_standby():
            return reports
        with suppress(TimeoutError, Unavailable):
            async with asyncio.timeout(_LOOK_UP_S):
                if await self._context.objects.get(sample.head) is None:
                    error = f"{own} cannot see the files of {sample.node}; backups.url must be the same storage on all nodes"
                    return [replace(report, from_ms=0, until_ms=0, error=error) for report in reports]
            self._shared_with.add(sample.node)
        return reports

    def lag_s(self, report: GroupBackupReport) -> float:
        """Return how many seconds of a group's changes a restore would lose. Before the first base copy, count from this node's start."""
        lag_ms = self._clock.wall_ms() - (report.until_ms or self._began_ms)
        if report.error and -lag_ms > CLOCK_STEP_BACK_MS_MAX:  # Uploads fail, and a clock that went back would hide for how long.
            return -lag_ms / 1_000
        return max(lag_ms, 0) / 1_000

    def error_of(self, reports: Sequence[GroupBackupReport]) -> str:
        """Return why the backup is failing, or an empty string if it is not."""
        errors = [f"{report.node}: {report.error}" for report in reports if report.error]
        errors += [
            f"no node backs up group {group_name(report.group)}; it has no leader, or its leader has no backups.url"
            for report in reports
            if not report.node and self.lag_s(report) > self._settings.backups.lag_max_s
        ]
        return errors[0] if errors else ""

    def warning_of(self, reports: Sequence[GroupBackupReport]) -> str:
        """Return a problem that affects only earlier times or the backup's size, or an empty string if there is none."""
        warnings = (f"{report.node}: {report.warning}" for report in reports if report.node and report.warning)
        return next(warnings, "")

    def last_error(self) -> str:
        """Return why the backup was failing at the last poll, or an empty string."""
        return self.error_of(self._known_reports())

    def _known_reports(self) -> list[GroupBackupReport]:
        return [self._report_on(group) if self._is_leader(group) else known for group, known in self._reports.items()]

    def trouble(self) -> Iterator[tuple[TroubleCode, int, str]]:
        """Yield the problems as of the last poll, each with its number of groups and a message that names no bucket or path."""
        if not self.is_on or self.is_held() or self._is_standby():
            return
        reports = self._known_reports()
        limit_s = 2 * self._settings.backups.lag_max_s
        late = [report for report in reports if self.lag_s(report) > limit_s and (report.until_ms or report.error or not report.node)]
        if late:
            yield "backup-behind", len(late), f"the backup of {len(late)} groups is behind; `wheelsched backups status` shows why"

    def state_of(self, reports: Sequence[GroupBackupReport]) -> Literal["off", "held", "starting", "current", "behind"]:
        if not self.is_on:
            return "off"
        if self.is_held():
            return "held"
        if not all(report.until_ms for report in reports):
            return "behind" if self.error_of(reports) else "starting"
        if max(map(self.lag_s, reports)) > self._settings.backups.lag_max_s:
            return "behind"
        return "current" if max(report.from_ms for report in reports) <= min(report.until_ms for report in reports) else "starting"

    def samples(self) -> Samples:
        own = self._own_reports() if self.is_on else []
        others = (report for report in self._reports.values() if not self._is_leader(report.group))
        unattended = [report for report in others if not report.node or (report.error and not report.until_ms)]
        is_active = self.is_on and not self.is_held() and not self._is_standby()
        yield "backup_lag_seconds", (), max(map(self.lag_s, (*own, *unattended)), default=0) if is_active else 0
        yield "backup_lag_max_seconds", (), self._settings.backups.lag_max_s if self.is_on else 0
        yield "backup_groups_failing", (), sum(bool(report.error) for report in own)
        yield "backup_uploaded_bytes_total", (), self._stored_bytes


def _describe(error: Exception) -> str:
    return str(error.__cause__ if isinstance(error.__cause__, ObjectStoreError) else error)


def open_bucket(url: str) -> ObjectStore:
    """Return a store that reports failures quickly, because the writers retry by themselves."""
    return ObjectStore(url, "backups.url", is_patient=False)
