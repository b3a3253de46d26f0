"""Remembers the place that each node has named for new jobs. See `core/placed_keys.py` for what a place is."""

from __future__ import annotations

import time
from typing import Final

from wheelsched.core.placed_keys import read_place

# A node names places only in groups that it leads. So that one busy producer does not fill just those, it moves to its next address once
# it has created this many jobs and stayed this long. Moving more often would make it stall too often on a node that is down.
STAY_JOBS: Final = 10_000
STAY_S: Final = 600.0
# A place is used for this long. The tenant may get `max_due_per_minute` meanwhile, and its jobs must then spread over all groups.
PLACE_KEPT_S: Final = 60.0

_CREATE_PATHS: Final = frozenset({"/v1/jobs", "/v1/jobs:batch"})


class Places:
    """The latest place from each of a client's addresses. Threads can share it, because an outdated place does no harm."""

    def __init__(self) -> None:
        self._by_url: dict[str, tuple[str, float]] = {}  # each place with the time at which it expires
        self._job_count = 0
        self._since_s = time.monotonic()

    def of(self, url: str) -> str:
        """Return the node's place, or an empty string if it has named none recently."""
        place, expires_at_s = self._by_url.get(url, ("", 0.0))
        return place if time.monotonic() < expires_at_s else ""

    def note(self, url: str, method: str, path: str, header: str | None) -> None:
        """Take note of a successful response. One to a create that has no `Wheelsched-Place` header withdraws the node's place."""
        if path in _CREATE_PATHS and method == "POST":
            self._by_url[url] = (read_place(header), time.monotonic() + PLACE_KEPT_S)

    def is_time_to_move(self, job_count: int) -> bool:
        """Count new jobs, and return True if the client should create them at its next address."""
        self._job_count += job_count
        if self._job_count < STAY_JOBS or time.monotonic() - self._since_s < STAY_S:
            return False
        self._job_count, self._since_s = 0, time.monotonic()
        return any(place for place, _ in self._by_url.copy().values())
