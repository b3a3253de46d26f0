"""Asks a running cluster for a backup, and finds out the result even if a proxy stops waiting for it."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import Any, Final

from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.node_client import NodeConnection
from wheelsched.core.errors import OutcomeUnknown, WheelschedError

# The response comes only when the backup has finished, which can take days for terabytes of data.
_TAKE_S: Final = 7 * 86_400.0
_POLL_S: Final = 1.0
# After a lost response, the command gives up when this many polls in a row have not found the backup.
_MISSES_MAX: Final = 30


class BackupThread(threading.Thread):
    """A thread that sends the backup request on its own connection, so that the command can poll for progress."""

    def __init__(self, remote: NodeConnection, path: str) -> None:
        super().__init__(daemon=True, name="backup")
        self._remote = remote
        self._path = path
        self._done: dict[str, Any] = {}
        self._error: Exception | None = None

    def run(self) -> None:
        try:
            self._done = self._take()
        except Exception as error:  # re-raised in the waiting thread
            self._error = error

    def wait(self, timeout_s: float) -> bool:
        self.join(timeout_s)
        return not self.is_alive()

    def result(self) -> dict[str, Any]:
        if self._error is not None:
            raise self._error
        return self._done

    def _take(self) -> dict[str, Any]:
        polling = self._remote.with_timeout(timeout_s=10, retries=1)
        earlier = backups_to(polling, self._path)  # none of these may pass for the new one
        try:
            return dict(self._remote.with_timeout(timeout_s=_TAKE_S).post("/v1/backups", {"path": self._path}))
        except OutcomeUnknown:
            if earlier is None or (ended := self._wait_for_end(polling, {each["id"] for each in earlier})) is None:
                raise
        if ended["state"] == "failed":
            raise CommandFailed(f"the backup to {self._path} failed: {ended['error']}")
        return ended

    def _wait_for_end(self, remote: NodeConnection, ignored_ids: set[str]) -> dict[str, Any] | None:
        """Return the final status of the backup, or None if no node knows it."""
        miss_count = 0
        while miss_count < _MISSES_MAX:
            found = [each for each in backups_to(remote, self._path) or () if each["id"] not in ignored_ids]
            # A request that was retried may have failed on one node before another accepted it.
            found.sort(key=lambda each: each["state"] == "failed")
            if found and found[0]["state"] != "running":
                return found[0]
            ignored_ids.update(each["id"] for each in found[1:])
            miss_count = 0 if found else miss_count + 1
            time.sleep(_POLL_S)
        return None


def backups_to(remote: NodeConnection, path: str) -> list[dict[str, Any]] | None:
    """Return the status of each recent backup to `path`, newest first, or None if the request fails."""
    with suppress(CommandFailed, WheelschedError):
        return list(remote.get("/v1/backups", {"path": path})["backups"])
    return None
