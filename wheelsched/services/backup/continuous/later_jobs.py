"""Lists the jobs that ran or were created after the time of a restore, by replaying the rest of the backup's log."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import aclosing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from wheelsched.core.ids import format_job_id
from wheelsched.model import keys
from wheelsched.model.commands import Acknowledge
from wheelsched.model.effects import JobsChanged
from wheelsched.model.rows import JobState, decode_state, is_final
from wheelsched.model.states import Status
from wheelsched.model.tenants import SYSTEM
from wheelsched.services.backup.continuous.layout import DamagedFile
from wheelsched.services.backup.continuous.rebuild import ReplayedEntry, TimelineReader
from wheelsched.store import Store

_ENDINGS: Final[dict[int, str]] = {
    Status.SUCCEEDED: "succeeded",
    Status.DEAD: "dead",
    Status.CANCELLED: "cancelled",
    Status.SKIPPED: "cancelled",
}


@dataclass(slots=True)
class LaterJobs:
    """How many jobs each list has. The lists are complete up to `until_ms`, and go further for some groups.

    `is_cut_short` says that a gap or a lost file ended a group's list before the end of its backup.
    """

    until_ms: int
    is_cut_short: bool = False
    counts: Counter[str] = field(default_factory=Counter)

    def describe_outcome(self) -> str:
        """Say what the restore means for the listed jobs."""
        are_created = [kind.startswith("created-") for kind in self.counts]
        if not any(are_created):
            return "they will run again"
        return "they are lost" if all(are_created) else "the created ones are lost, and the others will run again"


class _GroupChanges:
    """What has happened to one group's jobs since the time of the restore."""

    def __init__(self) -> None:
        self._fates: dict[tuple[str, str], dict[bytes, str]] = defaultdict(dict)  # by tenant and queue, and then by job
        self._created: set[bytes] = set()

    def note_entry(self, store: Store, group: int, entry: ReplayedEntry) -> None:
        for effect in entry.effects:
            if isinstance(effect, JobsChanged):
                for before, after in effect.pairs():
                    self._note(store, group, before, after)
        for command in entry.commands:
            if isinstance(command, Acknowledge):  # it has no effect
                state = _state(store, group, command.job_id)
                self._note(store, group, state, state)

    def _note(self, store: Store, group: int, before: JobState | None, after: JobState | None) -> None:
        if after is None or after.tenant == SYSTEM or after.status == Status.DISCARDED:
            return
        fates = self._fates[after.tenant, after.queue]
        if before is None:
            self._created.add(after.job_id)
            fates[after.job_id] = ""
        if is_final(after):
            if before is None or not is_final(before):
                fates[after.job_id] = _ENDINGS[after.status]
        elif after.status == Status.RUNNING:
            fates[after.job_id] = "started"
            # A task may not exist yet in the restored cluster, so its flow is what an operator can act on.
            if after.run is not None and after.run.flow_run and (flow := _state(store, group, after.run.flow_run)):
                self._fates[flow.tenant, flow.queue].setdefault(flow.job_id, "started")
        elif before is not None and is_final(before) and after.job_id in fates:  # a redrive
            fates[after.job_id] = "started"

    def lists(self) -> Iterator[tuple[str, str, list[bytes]]]:
        """Yield the kind, the file name and the jobs of each list."""
        for (tenant, queue), fates in self._fates.items():
            by_kind = defaultdict(list)
            for job_id, fate in fates.items():
                is_finished = fate not in ("", "started")
                by_kind[fate if job_id not in self._created else "created-finished" if is_finished else "created-unfinished"].append(job_id)
            for kind, job_ids in by_kind.items():
                yield kind, f"{tenant}/{queue}.txt", job_ids


async def write_later_jobs(reader: TimelineReader, at_ms: int, folder: Path) -> LaterJobs:
    """Write the files `KIND/TENANT/QUEUE.txt` below `folder`, with one job id on each line. A gap or a lost file ends a group's list."""
    later = LaterJobs(1 << 62)
    for group in range(reader.timeline.about.group_count):
        while True:
            try:
                changes = await _read_changes(reader, group, at_ms, folder.parent)
                break
            except DamagedFile as error:
                await reader.do_without(error, at_ms)
        until_ms = reader.timeline.start_of(group, at_ms)[0].until_ms
        later.until_ms = min(later.until_ms, until_ms)
        later.is_cut_short |= until_ms < reader.timeline.recorded[group].restorable[-1].until_ms
        for kind, name, job_ids in changes.lists():
            later.counts[kind] += len(job_ids)
            _append(folder / kind / name, job_ids)
    return later


async def _read_changes(reader: TimelineReader, group: int, at_ms: int, scratch: Path) -> _GroupChanges:
    changes, (chain, base) = _GroupChanges(), reader.timeline.start_of(group, at_ms)
    if chain.until_ms > at_ms:
        with reader.scratch_store(chain.bytes_from(base), scratch) as store:
            replayed = await reader.load_base(store, group, base)
            async with aclosing(reader.apply_log(replayed, chain, base, at_ms, to_end=True)) as entries:
                async for entry in entries:
                    if entry.is_later:
                        changes.note_entry(store, group, entry)
    return changes


def _state(store: Store, group: int, job_id: bytes) -> JobState | None:
    row = store.get(keys.STATE, keys.state_key(group, job_id))
    return None if row is None else decode_state(row)


def _append(path: Path, job_ids: list[bytes]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.writelines(f"{format_job_id(job_id)}\n" for job_id in job_ids)
