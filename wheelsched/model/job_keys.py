"""The index of job keys: which unfinished jobs have a key, and in what order they may run.

All jobs of a key are in one partition, so one command can decide a conflict. The key's text is in the job's state row (`JobState.job_key`);
the index refers to it by `ids.key_digest`. Its rows are in the family `schedules`, behind the group:

j digest                    JobKeySummary, as long as the key has an unfinished job or a `last_start`
i digest section position   empty: a job's entry in one of the key's sections
l job id                    Links to the key's next older and newer job, unless the job is alone or a child

A busy key leaves many deleted entries behind, which a range scan has to skip one by one. So conflicts are decided by point reads along the
links, and `JobKeySummary` records where each section starts and how long it is.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple

import msgspec

from wheelsched.model import keys
from wheelsched.model.appended_fields import used_fields
from wheelsched.model.rows import FORMAT, JobState, place_of, row_body
from wheelsched.model.schedules import NO_RUN, Run
from wheelsched.model.states import Status


class OnConflict(IntEnum):
    """What creating a job does if an unfinished job of its task already has the same job key."""

    ALLOW = 0
    KEEP = 1
    REPLACE = 2
    REPLACE_PAYLOAD = 3


# The sections of a key. UNFINISHED has every job, by `fire_at` and creation. A job that waits for a claim is also in FRESH + priority, in
# the same order, or in RETRIES + priority, by the time of its next attempt. Either way the due jobs of a section come first.
UNFINISHED, FRESH, RETRIES = 0, 1, 4
SECTION_COUNT: Final = 7
# Looked up once, because access to an enum member is slow.
_SCHEDULED, _RETRYING, _UNFINISHED_MAX = int(Status.SCHEDULED), int(Status.RETRYING), int(Status.CANCEL_REQUESTED)


class KeyTail(NamedTuple):
    """When the last of a key's jobs with one priority, timing class and given time is due. See `engine/key_order.py`."""

    priority: int
    lane: int
    run_at_ms: int  # 0 for none
    delay_ms: int
    fire_at_ms: int
    held: bool

    @property
    def kind(self) -> tuple[int, int, int, int]:
        return self.priority, self.lane, self.run_at_ms, self.delay_ms


class KeySpread(NamedTuple):
    """The time in which a key may be busy with jobs that were to be spread over at most `period_ms`, but came due together."""

    from_ms: int
    until_ms: int
    period_ms: int


class ReplacedJob(NamedTuple):
    """An unfinished job that had already started when another replaced it. See `engine/replaced_jobs.py`."""

    job_id: bytes
    successor_id: bytes
    has_successor_started: bool = False


class JobKeySummary(msgspec.Struct, array_like=True, gc=False):
    """A summary of the unfinished jobs that share one job key.

    `newest`: the id of the newest job.
    `leased`: how many of the jobs are leased.
    `counts`, `firsts`: the length and the first sort key of each "section". A section is one of the sorted lists in which the index keeps
    the key's jobs, such as the jobs of one priority that wait for a retry.
    `debounce`: the newest job that was created with `max_delay_s`, and the time of the first request that it stands for (format 3).
    `last_start`: the job that last started under a rate per key, and when. It is cleared when that job is deleted (format 3).
    `holder`: a job that has been claimed and now waits for another attempt. Under `ordered_keys`, no other may start (format 5).
    `tails`: what a new job may have to wait for, or None if no job of the key was stored under `ordered_keys` (format 6).
    `spread`: the time that does not count towards a new job's start deadline (format 6).
    `debounces`: takes the place of `debounce`, with an item for each unfinished job, because each task is debounced apart (format 8).
    `replaced`: the jobs that were replaced after they had started (format 8).
    `has_task_lists`: each of the jobs is also in its task's list (`job_key_tasks.py`, format 9).
    `child_count`: how many of the jobs are children, which are in the sections but in no linked list (format 9).
    """

    newest: bytes = b""  # job id
    leased: int = 0
    counts: list[int] = msgspec.field(default_factory=([0] * SECTION_COUNT).copy)
    firsts: list[bytes] = msgspec.field(default_factory=([b""] * SECTION_COUNT).copy)  # the position of each section's first entry
    debounce: tuple[bytes, int] | None = None
    last_start: tuple[bytes, int] | None = None
    holder: bytes = b""  # job id
    tails: tuple[KeyTail, ...] | None = None
    spread: KeySpread | None = None
    debounces: tuple[tuple[bytes, int], ...] = ()
    replaced: tuple[ReplacedJob, ...] = ()
    has_task_lists: bool = False
    child_count: int = 0

    @property
    def waiting_holder(self) -> bytes:
        """The id of the waiting job that holds the key under `ordered_keys`, or empty bytes.

        Several jobs may have started before the setting was turned on. Those that wait for a retry then hold the key one after another.
        """
        return self.holder or min(filter(None, self.firsts[RETRIES:]), default=b"")[-16:]

    @property
    def job_count(self) -> int:
        return self.counts[UNFINISHED]

    @property
    def linked_count(self) -> int:
        """How many of the jobs are in the linked lists, and so can conflict with a new job."""
        return self.counts[UNFINISHED] - self.child_count

    @property
    def held_count(self) -> int:
        """How many of the jobs are marked `held`, and so are neither leased nor in a section of waiting jobs."""
        return self.counts[UNFINISHED] - self.leased - sum(self.counts[FRESH:])


class JobKeyLinkedListNode(msgspec.Struct, array_like=True, gc=False):
    """A job's links in the doubly linked list of unfinished jobs with its job key, in creation order. Each is a job id, or empty."""

    older: bytes = b""
    newer: bytes = b""


def run_of_key(job_key: str) -> Run:
    """Return the `JobState.run` of a new job with this job key."""
    return msgspec.structs.replace(NO_RUN, flow_task=job_key)


def entries_of(state: JobState | None) -> dict[int, bytes]:
    """Return the entries that a job should have in its job key's index, as {section: sort key}.

    A section is a sorted list of jobs with the same job key. Every unfinished job is in the section `UNFINISHED`. A waiting job is also in
    a section for its priority: `FRESH + priority` before its first attempt, or `RETRIES + priority` before a retry. The exception is a job
    marked `held`, which the watermark does not fire.

    The result is empty if the job has finished or `state` is None.
    """
    if state is None or state.status > _UNFINISHED_MAX:
        return {}
    place = place_of(state)
    if state.held or state.status not in (_SCHEDULED, _RETRYING):
        return {UNFINISHED: place}
    if state.status == _SCHEDULED:
        return {UNFINISHED: place, FRESH + state.priority: place}
    return {UNFINISHED: place, RETRIES + state.priority: keys.time_prefix(state.next_attempt_at_ms) + place}


def key_row_key(group: int, digest: bytes) -> bytes:
    return keys.group_prefix(group) + b"j" + digest


def section_prefix(group: int, digest: bytes, section: int) -> bytes:
    return b"%bi%b%c" % (keys.group_prefix(group), digest, section)


def links_key(group: int, job_id: bytes) -> bytes:
    return keys.group_prefix(group) + b"l" + job_id


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_key_row: Final = msgspec.msgpack.Decoder(JobKeySummary).decode
_decode_links: Final = msgspec.msgpack.Decoder(JobKeyLinkedListNode).decode


def encode(row: JobKeySummary | JobKeyLinkedListNode) -> bytes:
    return FORMAT + _encode(used_fields(row, "firsts") if type(row) is JobKeySummary else row)


def decode_key_row(row: bytes | None) -> JobKeySummary:
    """Decode the summary row of a job key. If `row` is None, return the summary of a key without jobs."""
    return JobKeySummary() if row is None else _decode_key_row(row_body(row))


def decode_links(row: bytes | None) -> JobKeyLinkedListNode:
    """Decode a job's links to the next older and newer jobs with its job key. If `row` is None, the job has no such neighbours."""
    return JobKeyLinkedListNode() if row is None else _decode_links(row_body(row))
