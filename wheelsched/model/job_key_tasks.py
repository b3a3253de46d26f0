"""The lists of a job key's unfinished jobs by task, with which `on_conflict` passes over the jobs of other tasks. Since format 9.

Only a key that has had more than a few jobs at once has them (`JobKeySummary.has_task_lists`). The jobs that name no task are in the list
of the empty name. The rows extend the index of job keys (`job_keys.py`):

i digest SECTION_COUNT task digest   TaskList, as long as the list has a job
l job id t                           TaskLinks
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from wheelsched.model import keys
from wheelsched.model.job_keys import SECTION_COUNT, links_key, section_prefix
from wheelsched.model.rows import FORMAT, row_body


class TaskList(msgspec.Struct, array_like=True, gc=False):
    """The head of a doubly linked list, in creation order. `newest` is a job id."""

    newest: bytes = b""
    job_count: int = 0


class TaskLinks(msgspec.Struct, array_like=True, gc=False):
    """A job's neighbours in its list, each a job id or empty, and the list's `task_digest`."""

    older: bytes
    newer: bytes
    task: bytes


def task_digest(task: str) -> bytes:
    return hashlib.blake2b(task.encode(errors="surrogatepass"), digest_size=16, person=b"ws-task").digest()


def task_list_key(group: int, digest: bytes, task: bytes) -> bytes:
    return section_prefix(group, digest, SECTION_COUNT) + task


def task_links_key(group: int, job_id: bytes) -> bytes:
    return links_key(group, job_id) + b"t"


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_list: Final = msgspec.msgpack.Decoder(TaskList).decode
_decode_links: Final = msgspec.msgpack.Decoder(TaskLinks).decode


def encode(row: TaskList | TaskLinks) -> bytes:
    return FORMAT + _encode(row)


class TaskListReader:
    """Reads one group's lists with point reads. `get(family, key)` is a method of a store or a transaction."""

    def __init__(self, get: Callable[[str, bytes], bytes | None], group: int) -> None:
        self._get = get
        self._group = group

    def head(self, digest: bytes, task: bytes) -> TaskList:
        row = self._get(keys.SCHEDULES, task_list_key(self._group, digest, task))
        return TaskList() if row is None else _decode_list(row_body(row))

    def links(self, job_id: bytes) -> TaskLinks:
        row = self._get(keys.SCHEDULES, task_links_key(self._group, job_id))
        assert row is not None
        return _decode_links(row_body(row))

    def conflicting(self, digest: bytes, task: str) -> list[TaskList]:
        """Return the lists of the jobs with which a new job of a named task conflicts."""
        return [self.head(digest, task_digest(name)) for name in (task, "")]

    def newest_first(self, head: TaskList) -> Iterator[bytes]:
        """Yield the ids in a list. Do not change it while iterating."""
        job_id = head.newest
        while job_id:
            yield job_id
            job_id = self.links(job_id).older
