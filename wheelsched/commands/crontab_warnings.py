"""Explains the surprises in storing a crontab: paused lines, lost settings, and rejected lines."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import structlog

from wheelsched.client import Schedule
from wheelsched.commands.crontab_file import DIGEST_TIMEOUT_S, CrontabFile, CrontabLine
from wheelsched.commands.crontab_upgrade import UNLIMITED_LABEL
from wheelsched.core.errors import CredentialInPayload, Forbidden, WheelschedError
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.worker.attempt.retry_rules import DEFAULT_ATTEMPTS

log = structlog.get_logger("wheelsched.worker")

_MANUAL_SETTINGS: Final = (
    "timeout_s",
    "overlap",
    "max_concurrency",
    "priority",
    "missed_runs",
    "start_at",
    "end_at",
    "skip_dates",
    "window_s",
    "start_deadline_s",
    "retention_s",
    "dead_retention_s",
)


def warn_of_pauses(paused: Mapping[str, CrontabLine]) -> None:
    for name, line in paused.items():
        log.warning("crontab_line_paused", line=line.place, schedule=name, remedy=f"to let it run: wheelsched schedules resume {name}")


def warn_of_lost_settings(deleted: Schedule, file: CrontabFile) -> None:
    if settings := _manual_settings(deleted, file):
        remedy = "if its command was only edited, repeat wheelsched schedules set for the new schedule"
        log.warning("crontab_settings_lost", schedule=deleted.name, settings=settings, remedy=remedy)


def _manual_settings(stored: Schedule, file: CrontabFile) -> dict[str, str]:
    """Return the settings of a schedule that no line of this crontab could have given it."""
    usual = Schedule(
        name=stored.name, queue=file.queue, version=0, overlap=file.overlap or "allow", timeout_s=TIMEOUT_S_LONG, missed_runs="run_latest"
    )
    settings = {name: str(getattr(stored, name)) for name in _MANUAL_SETTINGS if getattr(stored, name) != getattr(usual, name)}
    if UNLIMITED_LABEL not in stored.labels and stored.timeout_s == DIGEST_TIMEOUT_S:
        del settings["timeout_s"]
    if (attempts := stored.retry.get("max_attempts", DEFAULT_ATTEMPTS)) != DEFAULT_ATTEMPTS:
        settings["max_attempts"] = str(attempts)
    return settings


def describe_rejection(error: WheelschedError) -> str:
    if isinstance(error, CredentialInPayload):
        return "the nodes reject the command, because it seems to contain a credential; move that into a variable above the line"
    if isinstance(error, Forbidden):
        cause = error.detail.partition(";")[0]
        return f"{cause}; use a token with the scope operate, and if the name is taken, give this crontab a --prefix"
    return error.detail
