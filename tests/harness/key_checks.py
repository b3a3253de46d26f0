"""Rebuilds the index of job keys from the state rows, and compares it with the stored one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import islice

from wheelsched.core.ids import group_of, key_digest, partition_of
from wheelsched.model import job_keys
from wheelsched.model.fan_out import link_of
from wheelsched.model.job_key_tasks import TaskListReader, task_links_key, task_list_key
from wheelsched.model.job_keys import SECTION_COUNT, entries_of
from wheelsched.model.rows import JobState
from wheelsched.model.states import LEASED, Status

KEY_LETTERS = (b"i", b"j", b"l")


def check_key_index(states: Iterable[JobState], rows: Mapping[bytes, bytes], group_count: int) -> None:
    """Raise AssertionError unless the index in `rows`, the family `schedules`, has exactly the unfinished jobs that have a key."""
    by_digest: dict[bytes, dict[bytes, JobState]] = defaultdict(dict)
    states = list(states)
    for state in states:
        if state.job_key and state.status <= Status.CANCEL_REQUESTED:
            by_digest[key_digest(state.tenant, state.queue, state.job_key)][state.job_id] = state
    wanted = set()
    for state in states:  # a key without unfinished jobs keeps its row for as long as the job of its last start or its tombstone exists
        if state.job_key:
            key = job_keys.key_row_key(group_of(state.job_id, group_count), key_digest(state.tenant, state.queue, state.job_key))
            if (last_start := job_keys.decode_key_row(rows.get(key)).last_start) and last_start[0] == state.job_id:
                wanted.add(key)
    for digest, jobs in by_digest.items():
        assert {partition_of(job_id) for job_id in jobs} == {partition_of(digest)}
        group = group_of(digest, group_count)
        row = job_keys.decode_key_row(rows.get(job_keys.key_row_key(group, digest)))
        wanted.add(job_keys.key_row_key(group, digest))
        assert row.leased == sum(state.status in LEASED for state in jobs.values())
        assert not row.holder or (jobs[row.holder].status not in LEASED and jobs[row.holder].fencing)
        for section in range(SECTION_COUNT):
            positions = [entries[section] for entries in map(entries_of, jobs.values()) if section in entries]
            assert (row.counts[section], row.firsts[section]) == (len(positions), min(positions, default=b"")), (section, row)
            wanted.update(job_keys.section_prefix(group, digest, section) + position for position in positions)
        linked = {job_id for job_id, state in jobs.items() if not link_of(state).parent}
        assert row.linked_count == len(linked)
        chain, job_id = [b""], row.newest
        while job_id and len(chain) <= len(jobs):
            links = job_keys.decode_links(rows.get(job_keys.links_key(group, job_id)))
            assert links.newer == chain[-1]
            chain.append(job_id)
            job_id = links.older
        assert not job_id and set(chain[1:]) == linked
        wanted.update(job_keys.links_key(group, job_id) for job_id in linked if len(linked) > 1)
        if row.has_task_lists:
            wanted.update(_task_list_keys(rows, group, digest, linked))
    assert {key for key in rows if key[2:3] in KEY_LETTERS} == wanted


def _task_list_keys(rows: Mapping[bytes, bytes], group: int, digest: bytes, job_ids: Iterable[bytes]) -> Iterable[bytes]:
    """Check that a key's lists by task have exactly its jobs, and yield the keys of their rows."""
    lists, by_task = TaskListReader(lambda _family, key: rows.get(key), group), defaultdict(set)
    for job_id in job_ids:
        by_task[lists.links(job_id).task].add(job_id)
        yield task_links_key(group, job_id)
    for task, members in by_task.items():
        head = lists.head(digest, task)
        chain = list(islice(lists.newest_first(head), len(members) + 1))
        assert (sorted(chain), head.job_count) == (sorted(members), len(members))
        assert [lists.links(job_id).newer for job_id in chain] == [b"", *chain[:-1]]
        yield task_list_key(group, digest, task)
