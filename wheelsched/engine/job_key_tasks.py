"""Keeps a job key's lists by task (`model/job_key_tasks.py`) in step with its jobs, while one log entry is applied."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import islice
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from wheelsched.engine.transaction import Transaction
from wheelsched.model import keys
from wheelsched.model.job_key_tasks import TaskLinks, TaskListReader, encode, task_digest, task_links_key, task_list_key
from wheelsched.model.rows import JobState, decode_spec, job_key_of, split_job, task_of

# A redriven job is reinserted in creation order, but the search for its position passes at most this many newer jobs.
PASSED_MAX: Final = 8


class TaskListUpdater:
    """Reads and changes the lists. A job's task is in its job row, which may not be written yet, so a new job is linked in `flush`."""

    def __init__(self, txn: Transaction) -> None:
        self._txn = txn
        self._reader = TaskListReader(txn.get, txn.group)
        self._unlinked: dict[bytes, bytes] = {}  # each job's key digest, by job id

    def add(self, digest: bytes, job_id: bytes) -> None:
        self._unlinked[job_id] = digest

    def remove(self, digest: bytes, job_id: bytes) -> None:
        if self._unlinked.pop(job_id, None) is None:
            own = self._reader.links(job_id)
            self._txn.delete(keys.SCHEDULES, task_links_key(self._txn.group, job_id))
            self._join(digest, own, after_older=own.newer, before_newer=own.older, count_change=-1)

    def conflicting(self, digest: bytes, task: str) -> tuple[int, Iterator[JobState]]:
        """Return how many of a key's jobs have this task or none, and those jobs, newest first."""
        self.flush()
        heads = self._reader.conflicting(digest, task)
        lists = [map(self._state, self._reader.newest_first(head)) for head in heads]
        return sum(head.job_count for head in heads), heapq.merge(*lists, key=attrgetter("serial"), reverse=True)

    def flush(self) -> None:
        """Link the jobs that have been added. Call this only between two changes of jobs."""
        for job_id, digest in self._unlinked.items():
            self._link(digest, self._state(job_id))
        self._unlinked.clear()

    def _link(self, digest: bytes, job: JobState) -> None:
        row = self._txn.get(keys.JOBS, job_key_of(self._txn.group, job))
        assert row is not None
        task = task_digest(task_of(decode_spec(split_job(row)[0])))
        head = self._reader.head(digest, task)
        own = TaskLinks(head.newest, b"", task)
        for other_id in islice(self._reader.newest_first(head), PASSED_MAX if job.version > 1 else 0):
            if self._state(other_id).serial < job.serial:
                break
            own = TaskLinks(self._reader.links(other_id).older, other_id, task)
        self._put_links(job.job_id, own)
        self._join(digest, own, after_older=job.job_id, before_newer=job.job_id, count_change=1)

    def _join(self, digest: bytes, neighbours: TaskLinks, *, after_older: bytes, before_newer: bytes, count_change: int) -> None:
        """Point a job's older neighbour to `after_older` and its newer one to `before_newer`, and update the head of their list."""
        head = self._reader.head(digest, neighbours.task)
        head.job_count += count_change
        if neighbours.older:
            self._put_links(neighbours.older, replace(self._reader.links(neighbours.older), newer=after_older))
        if neighbours.newer:
            self._put_links(neighbours.newer, replace(self._reader.links(neighbours.newer), older=before_newer))
        else:
            head.newest = before_newer
        self._txn.put(keys.SCHEDULES, task_list_key(self._txn.group, digest, neighbours.task), encode(head) if head.job_count else None)

    def _put_links(self, job_id: bytes, links: TaskLinks) -> None:
        self._txn.put(keys.SCHEDULES, task_links_key(self._txn.group, job_id), encode(links))

    def _state(self, job_id: bytes) -> JobState:
        state = self._txn.state(job_id)
        assert state is not None
        return state
