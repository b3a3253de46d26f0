"""Compares the rows that list and count each parent's children with the stored jobs."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping

from msgspec.structs import asdict

from wheelsched.core.ids import group_of, partition_of
from wheelsched.model import fan_out
from wheelsched.model.fan_out import link_of
from wheelsched.model.rows import JobState, is_final
from wheelsched.model.states import Status

FAN_OUT_LETTERS = (b"m", b"p", b"y", b"z")


def check_fan_out_index(
    states: Iterable[JobState], schedule_rows: Mapping[bytes, bytes], group_count: int, redriven: Container[bytes]
) -> None:
    """Assert that no row is missing or orphaned, that the counts are right, and that no parent waits for nothing."""
    jobs = [state for state in states if state.status != Status.DISCARDED]
    children: defaultdict[bytes, list[JobState]] = defaultdict(list)
    entries = {}
    for job in jobs:
        if parent_id := link_of(job).parent:
            assert partition_of(parent_id) == partition_of(job.job_id), job
            children[parent_id].append(job)
            entries[fan_out.child_key(group_of(parent_id, group_count), parent_id, job.serial)] = fan_out.encode(job.job_id)
    assert {key: row for key, row in schedule_rows.items() if key[2:3] == b"m"} == entries
    assert {key[3:] for key in schedule_rows if key[2:3] == b"z"} <= children.keys(), "a cancelled parent outlived its last child"
    parents = {fan_out.parent_key(group_of(job.job_id, group_count), job.job_id): job for job in jobs if link_of(job).stage}
    assert {key for key in schedule_rows if key[2:3] == b"p"} == parents.keys()
    for key, parent in parents.items():
        counts = asdict(fan_out.decode_parent_row(schedule_rows[key]).counts)
        own = [child for child in children[parent.job_id] if child.serial > parent.serial]
        found = Counter(Status(child.status).name.lower() if is_final(child) else "unfinished" for child in own)
        assert counts.pop("total") == sum(counts.values()) and counts["unfinished"] == found["unfinished"], (parent, counts, found)
        # Children may be deleted once their parent has finished, which a redriven parent did before.
        may_lack_children = is_final(parent) or parent.job_id in redriven
        assert found <= Counter(counts) if may_lack_children else found == Counter(counts), (parent, counts, found)
        is_redriving = fan_out.redrive_key(group_of(parent.job_id, group_count), parent.job_id) in schedule_rows
        assert not fan_out.is_closed_parent(parent) or counts["unfinished"] or is_redriving, f"a closed parent waits for no child: {parent}"
        assert not fan_out.is_waiting_parent(parent) or parent.held, parent
