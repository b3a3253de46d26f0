"""Follows the edits of a crontab, and decides when its schedules are stored."""

from __future__ import annotations

import asyncio
import time
from typing import Final

import structlog

from wheelsched.client import AsyncClient
from wheelsched.commands.crontab_entry import CrontabEntry
from wheelsched.commands.crontab_file import CrontabFile, CrontabVersion
from wheelsched.commands.crontab_schedules import CrontabSchedules
from wheelsched.core.errors import OutcomeUnknown, QuotaExceeded, Unavailable, WheelschedError
from wheelsched.worker.options import UsageError
from wheelsched.worker.tasks.schedules import CHECK_INTERVAL_S

log = structlog.get_logger("wheelsched.worker")

POLL_S: Final = 1.0
# A file may be half written until this many polls in a row have found the same text.
SETTLED_POLLS: Final = 3
# A removed entry still serves the runs that came due before its schedule was deleted.
REMOVED_ENTRY_S: Final = 60.0


class CrontabKeeper:
    """Holds the latest usable version of a crontab."""

    def __init__(self, file: CrontabFile, crontab: CrontabVersion) -> None:
        self._file = file
        self._crontab = crontab
        self._schedules: CrontabSchedules | None = None
        self._removed: dict[str, tuple[CrontabEntry, float]] = {}  # each with the time until which it is served
        self._text = crontab.text
        self._unchanged_polls = SETTLED_POLLS
        # A machine whose own file is broken must not insist on an earlier version.
        self._is_current = self._must_store = not crontab.is_unusable
        self._has_stored = False
        self._checked_at_s = time.monotonic()

    def entry(self, name: str) -> CrontabEntry | None:
        """Return what this machine runs for a schedule, if anything."""
        if self._file.shadow:
            return None
        if name in self._crontab.entries:
            return self._crontab.entries[name]
        entry, until_s = self._removed.get(name, (None, 0.0))
        return entry if time.monotonic() < until_s else None

    async def allows_overlap(self, name: str) -> bool:
        assert self._schedules is not None, "the worker starts `run` before it claims"
        return await self._schedules.allows_overlap(name)

    async def run(self, client: AsyncClient) -> None:
        """Keep the schedules in step with the file until cancelled. Raise the server's error if it rejects the first version for good."""
        self._schedules = CrontabSchedules(client, self._file)
        if not self._is_current:
            self._ignore("it has no usable entries")
        while True:
            await self.update_schedules(self._schedules)
            await asyncio.sleep(POLL_S)
            await self.poll_file()

    async def update_schedules(self, schedules: CrontabSchedules) -> None:
        """Store a new version. As with schedules in code, also restore one that another machine replaced a whole interval ago."""
        try:
            if self._is_current and not self._must_store and time.monotonic() - self._checked_at_s >= CHECK_INTERVAL_S:
                self._checked_at_s = time.monotonic()
                self._must_store = await schedules.keeps_differing(self._crontab)
            if self._must_store:
                await schedules.store(self._crontab, is_first=not self._has_stored)
                self._must_store, self._has_stored = False, True
        except WheelschedError as error:
            if not self._has_stored and not isinstance(error, Unavailable | OutcomeUnknown | QuotaExceeded):
                raise
            log.warning("crontab_not_stored", error=str(error), code=error.code)

    async def poll_file(self) -> None:
        """Read the file, and load it if it has changed and then settled."""
        try:
            text, why_unusable = await asyncio.to_thread(self._file.read), "it has no usable entries"
        except UsageError as error:
            text, why_unusable = "", str(error)
        if text != self._text:
            self._text, self._unchanged_polls = text, 0
        self._unchanged_polls += 1
        if self._unchanged_polls != SETTLED_POLLS:
            return
        crontab = await asyncio.to_thread(self._file.parse, text)
        for problem in crontab.plan.problems:
            log.warning("crontab_problem", problem=str(problem))
        if crontab.is_unusable:
            self._ignore(why_unusable)
        elif crontab.differs_in_format(self._crontab):
            self._ignore("it seems to have gained or lost a user column; correct the edit, or restart with --system or --user-format")
        elif self._file.strict and crontab.plan.problems:
            self._ignore("it has problems, and --strict is set")
        else:
            self._load(crontab)

    def _ignore(self, why: str) -> None:
        self._is_current = False
        log.warning("crontab_ignored", file=str(self._file.path), why=why)

    def _load(self, crontab: CrontabVersion) -> None:
        now_s = time.monotonic()
        known = self._removed | {name: (entry, now_s + REMOVED_ENTRY_S) for name, entry in self._crontab.entries.items()}
        self._removed = {
            name: (entry, until_s) for name, (entry, until_s) in known.items() if now_s < until_s and crontab.has_lost(name, entry.command)
        }
        self._crontab = crontab
        self._is_current = self._must_store = True
        log.info("crontab_reloaded", file=str(self._file.path), entries=len(crontab.entries))
