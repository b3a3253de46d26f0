"""Reads a crontab with the importer's parser, and separates what the nodes store from what stays on this machine."""

from __future__ import annotations

import stat
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from msgspec import structs

from wheelsched.client import NewSchedule
from wheelsched.commands.crontab_advice import reworded
from wheelsched.commands.crontab_entry import CrontabEntry
from wheelsched.core.schemas.enums import OverlapPolicy
from wheelsched.core.text_files import MIB, TextFileReadError, read_text
from wheelsched.cron import ZoneData
from wheelsched.cron.importers import ImportPlan, ImportProblem, ImportSettings, ScheduleToImport, read_crontab
from wheelsched.cron.importers.crontab import EVERY_FROM_IMPORT, SET_ON_WORKER, read_variable
from wheelsched.cron.long_steps import without_long_steps
from wheelsched.cron.schedule_warnings import AT_MINUTE_0
from wheelsched.worker.attempt.retry_rules import DEFAULT_ATTEMPTS
from wheelsched.worker.options import UsageError
from wheelsched.worker.tasks.schedules import DEFINITION_LABEL, _marked

FILE_BYTES_MAX: Final = MIB
# Stored digests were made with this timeout. With another, every line would count as edited, and lose what `schedules set` has changed.
DIGEST_TIMEOUT_S: Final = 43_200


@dataclass(frozen=True, slots=True, repr=False)
class CrontabLine:
    """A usable line. Its `schedule` has the importer's name, which `crontab_identity.py` may replace."""

    place: str
    entry: CrontabEntry
    schedule: NewSchedule

    def definition(self, name: str) -> str:
        """Return the digest that its schedule's definition has under `name`."""
        return (_marked(structs.replace(self.schedule, name=name, timeout_s=DIGEST_TIMEOUT_S), None).labels or {})[DEFINITION_LABEL]


@dataclass(frozen=True, slots=True, repr=False)
class CrontabVersion:
    """The contents of a crontab at one time. `entries` is keyed by the importer's names, and `plan` is for showing to the user."""

    text: str
    plan: ImportPlan
    entries: Mapping[str, CrontabEntry]
    schedules: Sequence[NewSchedule]
    has_bad_lines: bool
    without_account: Sequence[CrontabEntry]

    @property
    def is_unusable(self) -> bool:
        """Whether the file has a bad line, or is empty, which is probably an accident. Commenting out every line is not."""
        return self.has_bad_lines or not self.text.strip()

    def differs_in_format(self, other: CrontabVersion) -> bool:
        """Return whether one version's entries were read with a user column, and the other's without."""
        return len({entry.user is None for version in (self, other) for entry in version.entries.values()}) > 1

    @property
    def lines(self) -> list[CrontabLine]:
        pairs = zip(self.plan.schedules, self.schedules, strict=True)
        return [CrontabLine(planned.place, self.entries[planned.name], schedule) for planned, schedule in pairs]

    def has_gained_account(self) -> bool:
        """Return whether a line that was bad because of its user could run now. This may block."""
        for entry in self.without_account:
            with suppress(LookupError):
                entry.account()
                return True
        return False


@dataclass(frozen=True, slots=True, kw_only=True)
class CrontabFile:
    """A crontab's path, and the options with which it is read."""

    path: Path
    queue: str
    zone: str
    prefix: str = ""
    system: bool | None = None
    overlap: OverlapPolicy | None = None
    shadow: bool = False

    def read(self) -> str:
        """Return the file's text, or raise `UsageError`."""
        try:
            if not stat.S_ISREG(self.path.stat().st_mode):
                raise UsageError(f"{self.path} is not a regular file; save the crontab in one, as with crontab -l > FILE")
            return read_text(self.path, bytes_max=FILE_BYTES_MAX)
        except TextFileReadError as error:
            raise UsageError(f"{self.path}: {error}") from None
        except OSError as error:
            raise UsageError(f"cannot read {self.path}: {error.strerror}") from None

    def parse(self, text: str) -> CrontabVersion:
        settings = ImportSettings(ZoneData.of_package(), time.time_ns() // 1_000_000, self.queue, self.prefix, self.zone)
        plan = read_crontab(text, settings, system=self.system, path=str(self.path.absolute()))
        lines = {f"line {number}": line.strip() for number, line in enumerate(text.split("\n"), 1)}
        planned_at = {planned.place: planned for planned in plan.schedules}
        entries, usable, problems = {}, [], [replace(problem, remedy=reworded(problem.remedy)) for problem in plan.problems]
        variables: dict[str, str] = {}
        without_account = []
        for place, line in lines.items():
            if variable := read_variable(line):
                variables[variable[0]] = variable[1]
            elif planned := planned_at.get(place):
                payload = planned.job_template["payload"]
                entry = CrontabEntry(planned.source_name, payload.get("stdin", ""), payload.get("user"), dict(variables))
                try:
                    entry.account()
                except LookupError as error:
                    problems.append(ImportProblem(place, str(error)))
                    without_account.append(entry)
                else:
                    entries[planned.name] = entry
                    usable.append(_as_stored(planned))
        notes = tuple(replace(note, remedy=reworded(note.remedy)) for note in plan.notes if note.remedy != SET_ON_WORKER)
        plan = replace(plan, schedules=tuple(usable), problems=tuple(problems), notes=notes)
        has_bad_lines = plan.has_bad_lines or bool(without_account)
        return CrontabVersion(text, plan, entries, [self._schedule(planned) for planned in usable], has_bad_lines, without_account)

    def _schedule(self, planned: ScheduleToImport) -> NewSchedule:
        assert planned.missed_runs is not None
        return NewSchedule(
            planned.name,
            self.queue,
            planned.job_template["payload"],
            cron=planned.cron and without_long_steps(planned.cron),
            time_zone=None if planned.cron is None else planned.time_zone,
            every_s=planned.every_s,
            jitter_s=planned.jitter_s,
            missed_runs=planned.missed_runs["policy"],
            starting_deadline_s=planned.missed_runs["starting_deadline_s"],
            timeout_s=planned.job_template["timeout_s"],
            # A claim that never reaches a worker uses an attempt, so with a single one, a failover could lose a run. The worker does not
            # retry a failed command whose job has this default.
            retry={"max_attempts": DEFAULT_ATTEMPTS},
            overlap=self.overlap if planned.overlap is None else "forbid",
            shadow=self.shadow,
        )


def _as_stored(planned: ScheduleToImport) -> ScheduleToImport:
    """Leave only the command and the user in the payload, where they tell people what the job is."""
    payload = {"command": planned.source_name}
    if user := planned.job_template["payload"].get("user"):
        payload["user"] = user
    warnings = tuple(reworded(warning) for warning in planned.warnings if warning not in (EVERY_FROM_IMPORT, AT_MINUTE_0))
    return replace(planned, job_template={**planned.job_template, "payload": payload}, warnings=warnings)
