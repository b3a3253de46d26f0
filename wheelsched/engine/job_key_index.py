"""Keeps the index of job keys (`model/job_keys.py`) in step with the jobs, while one log entry is applied."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from wheelsched.core.ids import key_digest
from wheelsched.engine.job_key_tasks import PASSED_MAX, TaskListUpdater
from wheelsched.engine.transaction import Transaction
from wheelsched.model import job_keys, keys
from wheelsched.model.fan_out import is_waiting_parent, link_of
from wheelsched.model.idempotency import kept_at_least_until
from wheelsched.model.job_keys import UNFINISHED, JobKeyLinkedListNode, JobKeySummary, ReplacedJob, entries_of
from wheelsched.model.rows import GroupState, JobState
from wheelsched.model.states import LEASED

# A key with at most this many jobs is quick to search, and saves the rows of its lists by task.
_UNLISTED_JOBS_MAX: Final = 8


class JobKeyIndexUpdater:
    """Reads and updates the index from job keys to their unfinished jobs, while one log entry is applied.

    Each job key has a summary row (`JobKeySummary`). Changes to these rows stay in memory until `finish` writes them.
    """

    def __init__(self, txn: Transaction, group_state: GroupState) -> None:
        self._txn = txn
        self._group_state = group_state
        self._rows: dict[bytes, JobKeySummary] = {}
        self._task_lists = TaskListUpdater(txn)
        self._changed: dict[bytes, None] = {}
        # The (digest, section) pairs whose first entry was removed, so that `firsts` is only a lower bound.
        self._lost_first: dict[tuple[bytes, int], None] = {}

    def row(self, digest: bytes) -> JobKeySummary:
        row = self._rows.get(digest)
        if row is None:
            stored = self._txn.get(keys.SCHEDULES, job_keys.key_row_key(self._txn.group, digest))
            row = self._rows[digest] = job_keys.decode_key_row(stored)
        return row

    def newest_first(self, digest: bytes) -> Iterator[JobState]:
        """Yield the unfinished jobs of the job key with this digest, except children, newest first. Change none while iterating."""
        for job_id in self._job_ids(digest):
            state = self._txn.state(job_id)
            assert state is not None
            yield state

    def _job_ids(self, digest: bytes) -> Iterator[bytes]:
        job_id = self.row(digest).newest
        while job_id:
            yield job_id
            job_id = self._links(job_id).older

    def candidates(self, digest: bytes, task: str) -> tuple[int, Iterator[JobState]]:
        """Return how many jobs to examine for a conflict with a new job of this task, and those jobs, newest first.

        They include the jobs of other tasks if the key has no lists by task.
        """
        row = self.row(digest)
        if task and row.has_task_lists:
            return self._task_lists.conflicting(digest, task)
        return row.linked_count, self.newest_first(digest)

    def list_by_task(self, digest: bytes, job_count: int) -> None:
        """Give a key with `job_count` jobs its lists by task, if it needs them. This reads every one of its jobs."""
        if job_count > _UNLISTED_JOBS_MAX and not self.row(digest).has_task_lists and self._group_state.format >= 9:
            self.row_to_change(digest).has_task_lists = True
            for job_id in reversed(list(self._job_ids(digest))):
                self._task_lists.add(digest, job_id)

    def on_task_change(self, job: JobState) -> None:
        """Move an unfinished job to the list of the task that its labels now name."""
        digest = key_digest(job.tenant, job.queue, job.job_key)
        if self.row(digest).has_task_lists and not link_of(job).parent:
            self._task_lists.remove(digest, job.job_id)
            self._task_lists.add(digest, job.job_id)

    def on_change(self, before: JobState | None, after: JobState | None) -> None:
        """Record the change of a job that has a key. `before` is None for a new job, and `after` for a deleted one."""
        old, new = entries_of(before), entries_of(after)
        if after is None and before is not None and before.keep_until_ms:  # `note_start` sets that on every job that it records
            self.forget_start(before)
        if not old and not new:
            return
        state = after or before
        assert state is not None
        digest = key_digest(state.tenant, state.queue, state.job_key)
        row = self.row(digest)
        self._changed[digest] = None
        is_leased, was_leased = after is not None and after.status in LEASED, before is not None and before.status in LEASED
        row.leased += is_leased - was_leased
        if row.holder:
            if row.holder == state.job_id and (is_leased or not new or is_waiting_parent(state)):
                row.holder = b""
        elif was_leased and new and not is_leased and self._group_state.format >= 5:
            row.holder = state.job_id
        if link_of(state).parent:
            row.child_count += bool(new) - bool(old)
        elif not old:
            self._link(digest, state)
            if row.has_task_lists:
                self._task_lists.add(digest, state.job_id)
            elif row.linked_count == _UNLISTED_JOBS_MAX:  # the count does not include this job yet
                self.list_by_task(digest, row.linked_count + 1)
        elif not new:
            self._unlink(row, state.job_id)
            if row.has_task_lists:
                self._task_lists.remove(digest, state.job_id)
                row.has_task_lists = row.linked_count > 1
            if row.debounces or row.replaced:
                _forget_finished(row, state.job_id)
        for section, position in old.items():
            if new.get(section) != position:
                self._remove(digest, section, position)
        for section, position in new.items():
            if old.get(section) != position:
                self._add(digest, section, position)

    def note_debounce(self, job: JobState, first_request_ms: int) -> None:
        """Record when the first of the requests was made that a new, debounced job stands for."""
        row = self._row_to_change(job)
        if self._group_state.format < 8:
            row.debounce = job.job_id, first_request_ms
        else:
            row.debounces += ((job.job_id, first_request_ms),)

    def note_replaced(self, started: list[JobState], successor: JobState) -> None:
        """Record that the new job `successor` replaces jobs that have started.

        A job that names no task can have a waiting successor for each task. The first of them to start is the one that counts.
        """
        row = self._row_to_change(successor)
        superseded = {entry.job_id for entry in row.replaced if entry.has_successor_started}
        row.replaced += tuple(ReplacedJob(job.job_id, successor.job_id) for job in started if job.job_id not in superseded)

    def note_successor_start(self, job: JobState) -> list[bytes]:
        """Record that a job starts, and return the ids of the unfinished jobs that it has replaced."""
        row = self._row_of(job)
        replaced_ids = [entry.job_id for entry in row.replaced if entry.successor_id == job.job_id]
        if replaced_ids:
            superseded = set(replaced_ids)
            others = (entry for entry in row.replaced if entry.job_id not in superseded)
            self._row_to_change(job).replaced = (*others, *(ReplacedJob(job_id, job.job_id, True) for job_id in replaced_ids))
        return replaced_ids

    def started_successor(self, job: JobState) -> bytes:
        """Return the id of the job that has replaced this one and has started, or empty bytes."""
        entries = (entry for entry in self._row_of(job).replaced if entry.job_id == job.job_id and entry.has_successor_started)
        return next((entry.successor_id for entry in entries), b"")

    def note_start(self, job: JobState, at_ms: int, interval_ms: int) -> JobState:
        """Record that a job starts under a rate per key, and return its state.

        The record is deleted with the job, so the returned state keeps the job until the key may start another.
        """
        self._row_to_change(job).last_start = job.job_id, at_ms
        return kept_at_least_until(job, at_ms + interval_ms)

    def forget_start(self, job: JobState) -> None:
        """Clear the record of the last start of a job's key, if it is this job's."""
        last_start = self._row_of(job).last_start
        if last_start is not None and last_start[0] == job.job_id:
            self._row_to_change(job).last_start = None

    @contextmanager
    def keeping_last_start(self, job: JobState) -> Iterator[None]:
        """Let the record of a key's last start survive the deletion of `job`, which leaves a tombstone."""
        row = self._row_of(job) if job.job_key else JobKeySummary()
        last_start = row.last_start
        yield
        row.last_start = last_start

    def row_to_change(self, digest: bytes) -> JobKeySummary:
        self._changed[digest] = None
        return self.row(digest)

    def _row_of(self, job: JobState) -> JobKeySummary:
        return self.row(key_digest(job.tenant, job.queue, job.job_key))

    def _row_to_change(self, job: JobState) -> JobKeySummary:
        return self.row_to_change(key_digest(job.tenant, job.queue, job.job_key))

    def finish(self) -> None:
        """Write the summary rows of the job keys that changed. Call this once, at the end of the log entry."""
        txn = self._txn
        self._task_lists.flush()
        for digest, section in self._lost_first:
            row, prefix = self._rows[digest], job_keys.section_prefix(txn.group, digest, section)
            if row.counts[section]:
                ((key, _),) = txn.scan(keys.SCHEDULES, prefix + row.firsts[section], keys.prefix_end(prefix), 1)
                row.firsts[section] = key[len(prefix) :]
        for digest in self._changed:
            row = self._rows[digest]
            is_needed = row.job_count or row.last_start
            txn.put(keys.SCHEDULES, job_keys.key_row_key(txn.group, digest), job_keys.encode(row) if is_needed else None)

    def _add(self, digest: bytes, section: int, position: bytes) -> None:
        row = self._rows[digest]
        self._txn.put(keys.SCHEDULES, job_keys.section_prefix(self._txn.group, digest, section) + position, b"")
        if not row.counts[section] or position <= row.firsts[section]:
            row.firsts[section] = position
            self._lost_first.pop((digest, section), None)
        row.counts[section] += 1

    def _remove(self, digest: bytes, section: int, position: bytes) -> None:
        row = self._rows[digest]
        self._txn.delete(keys.SCHEDULES, job_keys.section_prefix(self._txn.group, digest, section) + position)
        row.counts[section] -= 1
        if not row.counts[section]:
            row.firsts[section] = b""
        elif position == row.firsts[section]:
            self._lost_first[digest, section] = None

    def _link(self, digest: bytes, state: JobState) -> None:
        row = self._rows[digest]
        if not row.newest:
            row.newest = state.job_id  # a job that is alone has no links
            return
        own = JobKeyLinkedListNode(older=row.newest)
        if state.version > 1:
            for _, other in zip(range(PASSED_MAX), self.newest_first(digest), strict=False):
                if other.serial < state.serial:
                    break
                own = JobKeyLinkedListNode(self._links(other.job_id).older, other.job_id)
        if row.counts[UNFINISHED]:
            self._put_links(state.job_id, own)
        self._join(row, own, after_older=state.job_id, before_newer=state.job_id)

    def _unlink(self, row: JobKeySummary, job_id: bytes) -> None:
        if row.linked_count > 1:
            own = self._links(job_id)
            self._put_links(job_id, JobKeyLinkedListNode())
            self._join(row, own, after_older=own.newer, before_newer=own.older)
        else:
            row.newest = b""

    def _join(self, row: JobKeySummary, neighbours: JobKeyLinkedListNode, *, after_older: bytes, before_newer: bytes) -> None:
        """Relink a job's two neighbours after the job is inserted into, or removed from, its job key's doubly linked list.

        `after_older`: the job id that the older neighbour must now point to.
        `before_newer`: the job id that the newer neighbour must now point to.
        """
        if neighbours.older:
            self._put_links(neighbours.older, JobKeyLinkedListNode(self._links(neighbours.older).older, after_older))
        if neighbours.newer:
            self._put_links(neighbours.newer, JobKeyLinkedListNode(before_newer, self._links(neighbours.newer).newer))
        else:
            row.newest = before_newer

    def _links(self, job_id: bytes) -> JobKeyLinkedListNode:
        return job_keys.decode_links(self._txn.get(keys.SCHEDULES, job_keys.links_key(self._txn.group, job_id)))

    def _put_links(self, job_id: bytes, links: JobKeyLinkedListNode) -> None:
        row = job_keys.encode(links) if links.older or links.newer else None
        self._txn.put(keys.SCHEDULES, job_keys.links_key(self._txn.group, job_id), row)


def _forget_finished(row: JobKeySummary, job_id: bytes) -> None:
    """Remove a finished job from its key's summary row. If it never started, the jobs that it was to replace keep their retries."""
    row.debounces = tuple(entry for entry in row.debounces if entry[0] != job_id)
    row.replaced = tuple(
        entry for entry in row.replaced if entry.job_id != job_id and (entry.has_successor_started or entry.successor_id != job_id)
    )
