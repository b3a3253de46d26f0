"""Lets jobs be loaded ahead of the scan that restores a group, so that they do not wait behind its sleepers.

That scan goes by `fire_at`, which says nothing about when a retry or a sleeper is due next. A small queue can be read whole through its own
index instead, and a job that gets a new due time is known from the command's effect.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from wheelsched.model import keys
from wheelsched.model.rows import JobState, decode_counts, decode_index
from wheelsched.model.states import Status
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows

_UNFINISHED_CELLS: Final = slice(3 * (Status.CANCEL_REQUESTED + 1))


def _queues_with_jobs(store: Store, group: int) -> Iterator[tuple[str, str]]:
    for key, row in scan_rows(store, keys.COUNTS, keys.group_prefix(group), size=100):
        if any(decode_counts(row).cells[_UNFINISHED_CELLS]):
            yield keys.parse_counts_key(key)


class EarlyLoads:
    """The queues and jobs of one group that are already in memory, and that the scan must therefore skip.

    Args:
        before_ms: The scan covers the jobs whose `fire_at` is before this time.
    """

    def __init__(self, store: Store, group: int, before_ms: int) -> None:
        self._store = store
        self._group = group
        self._before_ms = before_ms
        self.queues: set[tuple[int, str, str]] = set()  # (lane, tenant, queue)
        self.job_ids: set[bytes] = set()
        self.untried_queues = _queues_with_jobs(store, group)

    def __contains__(self, state: JobState) -> bool:
        return state.job_id in self.job_ids or (state.lane, state.tenant, state.queue) in self.queues

    def job_keys_of(self, tenant: str, queue: str, count_max: int) -> list[bytes] | None:
        """Return the keys of a queue's job rows that the scan covers, or None if there are more than `count_max`."""
        prefix = keys.queue_prefix(self._group, tenant, queue)
        rows = self._store.scan(keys.INDEX, prefix, prefix + keys.time_prefix(self._before_ms), count_max + 1)
        if len(rows) > count_max:
            return None
        return [keys.job_key(self._group, decode_index(row)[0], *keys.parse_place(key[len(prefix) :])) for key, row in rows]
