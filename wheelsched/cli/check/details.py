"""Fetches the error, command and log of a group's latest job. This happens just before sending, so that the state file needs none."""

from __future__ import annotations

from typing import Final

from wheelsched.cli.check.findings import FailureDetails, FailureKey
from wheelsched.cli.check.news import CheckNews
from wheelsched.cli.check.tenant_api import Document, TenantApi
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.node_client import NodeConnection
from wheelsched.core import exact_json
from wheelsched.core.error_line import error_line
from wheelsched.core.errors import Forbidden, NotFound, WheelschedError

LOG_LINES: Final = 10
DETAILED_GROUPS_MAX: Final = 100
# `commands/crontab_schedules.py` sets this label. Importing it from there would load the whole worker.
_CRONTAB_LABEL: Final = "wheelsched.crontab"


class FailureDetailReader:
    """Reads each job once for all destinations. If a job cannot be read, its group still has a count and a link."""

    def __init__(self, remote: NodeConnection, console_url: str, *, with_logs: bool, is_available: bool) -> None:
        self._remote, self._with_logs, self._is_available = remote, with_logs, is_available
        self._console_url = console_url.rstrip("/").removesuffix("/ui")
        self._known: dict[str, FailureDetails] = {}

    def read(self, news: CheckNews) -> dict[FailureKey, FailureDetails]:
        found = {}
        for index, (key, tally) in enumerate(news.failures.items()):
            link = f"{self._console_url}/ui/#/jobs/{tally.job_id}?tenant={key.tenant}"
            if link not in self._known and index < DETAILED_GROUPS_MAX and self._is_available:
                try:
                    self._known[link] = self._read_job(key, tally.job_id, link)
                except (NotFound, Forbidden):
                    pass
                except (WheelschedError, CommandFailed):
                    self._is_available = False
            found[key] = self._known.get(link, FailureDetails(link))
        return found

    def _read_job(self, key: FailureKey, job_id: str, link: str) -> FailureDetails:
        api = TenantApi(self._remote, key.tenant)
        # The token may be allowed to read a private queue, but the message's readers are not.
        if api.get(f"/v1/queues/{key.queue}")["settings"]["private"]:
            return FailureDetails(link, "not shown, because the queue is private")
        job = api.get(f"/v1/jobs/{job_id}")
        if not self._with_logs or "tasks" in job:
            return FailureDetails(link, _error_of(job))
        payload, command = job.get("payload"), ""
        if _CRONTAB_LABEL in job["labels"] and isinstance(payload, dict):
            command = str(payload.get("command", ""))
        attempts = api.get(f"/v1/jobs/{job_id}/logs")["attempts"]
        lines = [text for attempt in attempts[-1:] for line in attempt["lines"] for text in line["message"].splitlines()]
        return FailureDetails(link, _error_of(job), command, tuple(lines[-LOG_LINES:]))


def _error_of(job: Document) -> str:
    if "tasks" in job and job["status"] != "SKIPPED":  # A flow's error may quote a task of a private queue.
        failed = {name: task["status"] for name, task in job["tasks"].items() if task["status"] in ("DEAD", "CANCELLED")}
        return ", ".join(f"flow task {name} is {status}" for name, status in failed.items())
    error = job.get("last_error")
    return "" if error is None else error_line(exact_json.encode(error))
