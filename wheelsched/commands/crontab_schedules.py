"""Keeps the stored schedules in step with a crontab. They carry the same labels of ownership as the schedules that an app declares."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import structlog
from msgspec.structs import replace

from wheelsched.client import AsyncClient, NewSchedule, Schedule
from wheelsched.commands.crontab_file import CrontabFile, CrontabVersion
from wheelsched.core.errors import NameTaken, NotFound, WheelschedError
from wheelsched.worker.tasks.schedules import APP_LABEL, _has_definition, _marked, _store

log = structlog.get_logger("wheelsched.worker")

FILE_LABEL: Final = "wheelsched.crontab"
_PAGE_SIZE: Final = 500
_POLICY_WAIT_S: Final = 1.0
# An edited command gets a new schedule. That swap waits for a run that is due this soon, which could otherwise fall between the two.
_SWAP_MARGIN_S: Final = 5.0


@dataclass(slots=True)
class _Changes:
    """What must be stored and deleted. `taken` schedules belong to another queue, and `live` ones are left alone in a shadow trial."""

    to_store: list[NewSchedule] = field(default_factory=list)
    to_delete: list[Schedule] = field(default_factory=list)
    taken: list[Schedule] = field(default_factory=list)
    live: list[str] = field(default_factory=list)


class CrontabSchedules:
    """The schedules of one crontab. Its queue and prefix identify it, because its path may differ between machines."""

    def __init__(self, client: AsyncClient, file: CrontabFile) -> None:
        self._client = client
        self._file = file
        self._owner = f"crontab {file.queue} {file.prefix}".rstrip()
        self._file_name = file.path.name.encode(errors="replace").decode()
        self._stored: dict[str, Schedule] = {}
        self._differences: set[tuple[str, int]] = set()

    async def store(self, crontab: CrontabVersion, *, is_first: bool = False) -> None:
        """Store the file's schedules, and delete those that it has lost. With `is_first`, raise `NameTaken` if it clashes with another."""
        changes = await self._compare(crontab)
        if is_first:
            self._reject_clashes(crontab, changes)
        if changes.to_store and (wait_s := _time_to_imminent_runs_s(changes.to_delete)):
            await asyncio.sleep(wait_s)
            changes = await self._compare(crontab)
        for schedule in changes.taken:
            log.warning("crontab_problem", problem=_describe_taken(schedule))
        if changes.live:
            log.warning("crontab_already_live", schedules=changes.live)
        # Deleting comes first, so that the old and the new form of a command never both run.
        await self._delete(changes.to_delete)
        if changes.to_store:
            for _, error in await _store(self._client, changes.to_store, keep_edits=True):
                raise error
            # Another machine may have stored another version meanwhile.
            await self._delete((await self._compare(crontab)).to_delete)
        self._differences = set()
        log.info("crontab_stored", schedules=len(crontab.schedules), changed=len(changes.to_store))

    async def keeps_differing(self, crontab: CrontabVersion) -> bool:
        """Return whether a schedule differs from the file just as it did at the previous call, and warn if so."""
        changes = await self._compare(crontab)
        names = [schedule.name for schedule in changes.to_store] + [schedule.name for schedule in changes.to_delete]
        versions = {name: schedule.version for name, schedule in self._stored.items()}
        before, self._differences = self._differences, {(name, versions.get(name, 0)) for name in names}
        if lasting := sorted(name for name, _ in before & self._differences):
            log.warning("crontab_differs", schedules=lasting, remedy="give every machine of this queue the same file, zone and options")
        return bool(lasting)

    async def allows_overlap(self, name: str) -> bool:
        """Return whether a schedule's runs may overlap. This asks the node, because `schedules set` may have changed the policy."""
        stored = self._stored.get(name)
        with suppress(WheelschedError, TimeoutError):
            async with asyncio.timeout(_POLICY_WAIT_S):
                stored = await self._client.schedules.get(name)
        if stored is None:
            return self._file.overlap in (None, "allow")
        return stored.overlap == "allow" and stored.max_concurrency is None

    async def _compare(self, crontab: CrontabVersion) -> _Changes:
        self._stored, changes = await self._read(crontab), _Changes()
        for schedule in crontab.schedules:
            wanted, stored = self._labelled(schedule), self._stored.get(schedule.name)
            if stored is None:
                changes.to_store.append(wanted)
            elif stored.queue != self._file.queue and not self._owns(stored):
                changes.taken.append(stored)
            elif not self._may_change(stored):
                changes.live.append(stored.name)
            elif not _has_definition(stored, wanted):
                changes.to_store.append(wanted)
        for stored in self._stored.values():
            if self._owns(stored) and self._may_change(stored) and crontab.has_lost(stored.name, _command_of(stored)):
                changes.to_delete.append(stored)
        return changes

    async def _read(self, crontab: CrontabVersion) -> dict[str, Schedule]:
        """Return the queue's schedules, and any others that have one of the file's names."""
        found: dict[str, Schedule] = {}
        cursor = None
        while True:
            page = await self._client.schedules.list(queue=self._file.queue, prefix=self._file.prefix, limit=_PAGE_SIZE, cursor=cursor)
            found |= {schedule.name: schedule for schedule in page.items}
            if (cursor := page.next_cursor) is None:
                break
        for name in crontab.entries.keys() - found.keys():
            with suppress(NotFound):
                found[name] = await self._client.schedules.get(name)
        return found

    async def _delete(self, schedules: list[Schedule]) -> None:
        for schedule in schedules:
            with suppress(NotFound):
                await self._client.schedules.delete(schedule.name)
                log.info("schedule_deleted", schedule=schedule.name, was_paused=schedule.paused)

    def _reject_clashes(self, crontab: CrontabVersion, changes: _Changes) -> None:
        if changes.taken:
            raise NameTaken(_describe_taken(changes.taken[0]))
        # A file that shares neither its name nor an entry with the stored one is no new version of it, and must not delete its schedules.
        file_names = {schedule.labels.get(FILE_LABEL, self._file_name) for schedule in changes.to_delete}
        if file_names and self._file_name not in file_names and self._stored.keys().isdisjoint(crontab.entries):
            raise NameTaken(
                f"the queue {self._file.queue} already runs the crontab {min(file_names)}; "
                "give each crontab its own queue, or delete the other one's schedules"
            )

    def _labelled(self, schedule: NewSchedule) -> NewSchedule:
        marked = _marked(schedule, self._owner)
        return replace(marked, labels={**(marked.labels or {}), FILE_LABEL: self._file_name})

    def _owns(self, stored: Schedule) -> bool:
        return stored.labels.get(APP_LABEL) == self._owner

    def _may_change(self, stored: Schedule) -> bool:
        return stored.shadow or not self._file.shadow


def _describe_taken(stored: Schedule) -> str:
    return f"the schedule {stored.name} belongs to the queue {stored.queue}; use that queue, or give this crontab a --prefix"


def _command_of(stored: Schedule) -> str:
    """Return the command that a schedule shows, or "" if someone has replaced its payload."""
    with suppress(LookupError, TypeError):
        return str(stored.payload["command"])
    return ""


def _time_to_imminent_runs_s(schedules: list[Schedule]) -> float:
    waits_s = [schedule.next_runs[0].timestamp() - time.time() for schedule in schedules if schedule.next_runs]
    return max((wait_s for wait_s in waits_s if 0 < wait_s < _SWAP_MARGIN_S), default=0.0)
