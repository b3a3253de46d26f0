"""Follows the edits of a crontab, and decides when its schedules are stored."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Final

import structlog

from wheelsched.client import AsyncClient
from wheelsched.commands.crontab_entry import CrontabEntry
from wheelsched.commands.crontab_file import CrontabFile, CrontabVersion
from wheelsched.commands.crontab_identity import LineBinding, family_of, is_line_gone
from wheelsched.commands.crontab_schedules import CrontabSchedules
from wheelsched.commands.reload_signals import ReloadRequest
from wheelsched.core.errors import OutcomeUnknown, QuotaExceeded, Unavailable, WheelschedError
from wheelsched.worker.options import UsageError
from wheelsched.worker.tasks.schedules import CHECK_INTERVAL_S

log = structlog.get_logger("wheelsched.worker")

POLL_S: Final = 1.0
# A file may be half written until this many polls in a row have found the same text.
SETTLED_POLLS: Final = 3
# A removed entry still serves the runs that came due before its schedule was deleted.
REMOVED_ENTRY_S: Final = 60.0
# How often to look for changes outside the file: a missing user may have appeared, or a removed line's schedule been resumed.
RECHECK_S: Final = 30.0


class LineGone(Exception):
    """A run must not be repeated on any machine, because its line has been edited or removed."""


class CrontabKeeper:
    """Holds the latest usable version of a crontab."""

    def __init__(self, file: CrontabFile, crontab: CrontabVersion, reload: ReloadRequest | None = None) -> None:
        self._reload = reload or ReloadRequest()
        self._file = file
        self._crontab = crontab
        self._last_parsed = crontab  # even if it was ignored
        self._schedules: CrontabSchedules | None = None
        self._removed: list[tuple[Mapping[str, LineBinding], float]] = []  # earlier versions, and until when each is served
        self._text = crontab.text
        self._unchanged_polls = SETTLED_POLLS
        # A machine whose own file is broken must not insist on an earlier version.
        self._is_current = self._must_store = not crontab.is_unusable
        self._has_stored = False
        self._checked_at_s = self._rechecked_at_s = self._accounts_at_s = self._refresh_at_s = self._retry_at_s = time.monotonic()

    async def find_entry(self, name: str, labels: Mapping[str, str], *, is_repeat: bool = False) -> CrontabEntry | None:
        """Return what this machine runs for a run of the schedule `name`, if anything. Raise `LineGone`, or the error of a request."""
        assert self._schedules is not None, "the worker starts `run` before it claims"
        if self._file.shadow:
            return None
        # A redrive often follows a correction, which this machine may not have loaded or received yet.
        if is_repeat and is_line_gone(await self._schedules.get(name), labels):
            raise LineGone
        if is_repeat and await self._is_being_edited():
            return None
        if entry := _entry_in(await self._schedules.bindings(self._crontab), name, labels):
            return entry
        now_s = time.monotonic()
        for bindings, until_s in [] if is_repeat else reversed(self._removed):
            if now_s < until_s and (entry := _entry_in(bindings, name, labels)):
                return entry
        if now_s < self._refresh_at_s or family_of(name) not in map(family_of, self._crontab.entries):
            return None
        # Another machine may have given the line a new schedule.
        self._refresh_at_s = now_s + POLL_S
        return _entry_in(await self._schedules.bindings(self._crontab, refresh=True), name, labels)

    @property
    def schedules(self) -> CrontabSchedules:
        assert self._schedules is not None, "the worker starts `run` before it claims"
        return self._schedules

    async def run(self, client: AsyncClient) -> None:
        """Keep the schedules in step with the file until cancelled. Raise the server's error if it rejects the first version for good."""
        schedules = CrontabSchedules(client, self._file)
        if not self._is_current:
            self._ignore("it is empty")
        while True:
            await self.update_schedules(schedules)
            await asyncio.sleep(POLL_S)
            await self.poll_file()

    async def update_schedules(self, schedules: CrontabSchedules) -> None:
        """Store a new version. As with schedules in code, also restore one that another machine replaced a whole interval ago."""
        self._schedules = schedules
        if time.monotonic() < self._retry_at_s:
            return
        try:
            if self._is_current and not self._must_store and time.monotonic() - self._checked_at_s >= CHECK_INTERVAL_S:
                self._checked_at_s = time.monotonic()
                self._must_store = await schedules.keeps_differing(self._crontab)
            if self._must_store:
                await schedules.store(self._crontab, is_first=not self._has_stored)
                self._must_store, self._has_stored = False, True
            elif self._is_current and time.monotonic() - self._rechecked_at_s >= RECHECK_S:
                self._rechecked_at_s = time.monotonic()
                await schedules.delete_resumed(self._crontab)
        except WheelschedError as error:
            if not self._has_stored and not isinstance(error, Unavailable | OutcomeUnknown | QuotaExceeded):
                raise
            if self._must_store:
                log.warning("crontab_not_stored", error=str(error), code=error.code)
            else:
                log.warning("crontab_not_checked", error=str(error), code=error.code)
            if not isinstance(error, Unavailable | OutcomeUnknown):
                self._retry_at_s = time.monotonic() + min(error.retry_after_s or RECHECK_S, RECHECK_S)

    async def poll_file(self) -> None:
        """Read the file. Once it has settled, load it if it has changed, a signal has asked for that, or a bad line has become usable."""
        text, why_unusable = await self._read()
        if text != self._text:
            self._text, self._unchanged_polls = text, 0
        self._unchanged_polls += 1
        if self._unchanged_polls < SETTLED_POLLS:
            return
        if self._unchanged_polls > SETTLED_POLLS and not self._reload.is_pending and not await self._has_gained_account():
            return
        self._reload.is_pending = False
        crontab = self._last_parsed = await asyncio.to_thread(self._file.parse, text)
        for problem in crontab.plan.problems:
            log.warning("crontab_problem", problem=str(problem))
        if crontab.is_unusable:
            self._ignore("it has a bad line" if crontab.has_bad_lines else why_unusable)
        elif crontab.differs_in_format(self._crontab):
            self._ignore("it seems to have gained or lost a user column; correct the edit, or restart with --system or --user-format")
        else:
            self._load(crontab)

    async def _read(self) -> tuple[str, str]:
        """Return the file's text, and the reason to give if that is unusable."""
        try:
            return await asyncio.to_thread(self._file.read), "it is empty"
        except UsageError as error:
            return "", str(error)

    async def _has_gained_account(self) -> bool:
        if time.monotonic() - self._accounts_at_s < RECHECK_S:
            return False
        self._accounts_at_s = time.monotonic()
        return await asyncio.to_thread(self._last_parsed.has_gained_account)

    async def _is_being_edited(self) -> bool:
        text, _ = await self._read()
        return text != self._last_parsed.text

    def _ignore(self, why: str) -> None:
        self._is_current = False
        log.warning("crontab_ignored", file=str(self._file.path), why=why)

    def _load(self, crontab: CrontabVersion) -> None:
        now_s = self._retry_at_s = time.monotonic()
        self._removed = [(bindings, until_s) for bindings, until_s in self._removed if now_s < until_s]
        if self._schedules is not None:
            self._removed.append((self._schedules.last_bindings, now_s + REMOVED_ENTRY_S))
        self._crontab = crontab
        self._is_current = self._must_store = True
        log.info("crontab_reloaded", file=str(self._file.path), entries=len(crontab.entries))


def _entry_in(bindings: Mapping[str, LineBinding], name: str, labels: Mapping[str, str]) -> CrontabEntry | None:
    binding = bindings.get(name)
    return binding.line.entry if binding is not None and binding.owns_run(labels) else None
